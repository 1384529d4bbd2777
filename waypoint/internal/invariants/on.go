//go:build posthouse_invariants

package invariants

// Enabled is set by the build tag.
const Enabled = true
