//go:build posthouse_invariants

package meta

const checksInvariants = true
