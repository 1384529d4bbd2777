//go:build !posthouse_next_level

package storage

const extraFeatureLevels = 0
