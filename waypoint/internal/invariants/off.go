//go:build !posthouse_invariants

// Package invariants says whether the state machines check their invariants after each command. The build tag
// posthouse_invariants turns that on. Each check reads the whole state in memory, so it suits only tests.
package invariants

// Enabled is set by the build tag.
const Enabled = false
