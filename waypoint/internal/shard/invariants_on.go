//go:build posthouse_invariants

package shard

const checksInvariants = true
