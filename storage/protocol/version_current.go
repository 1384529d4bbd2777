//go:build !posthouse_next_level && !posthouse_distant_protocol

package protocol

const extraVersions = 0
