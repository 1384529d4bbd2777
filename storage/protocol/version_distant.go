//go:build posthouse_distant_protocol

package protocol

// This build stands for the release after the next, which a normal build must refuse.
const extraVersions = 2
