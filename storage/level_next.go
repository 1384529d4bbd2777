//go:build posthouse_next_level

package storage

// The build tag posthouse_next_level makes a build that supports one more feature level, for tests of rolling upgrades.
// Once its cluster has reached that level, it writes commands and records that a normal build refuses.
const extraFeatureLevels = 1
