//go:build !posthouse_invariants

package shard

// checksInvariants says whether the state machine checks its invariants after each command. The build tag posthouse_invariants
// enables the checks. Each check reads the whole state in memory, which suits only tests.
const checksInvariants = false
