//go:build posthouse_next_level

package protocol

// This build stands for the next release in tests of rolling upgrades.
const extraVersions = 1
