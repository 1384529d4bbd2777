//go:build !posthouse_invariants

package shard

// checksInvariants says whether the state machine checks its invariants after each command. The build tag
// posthouse_invariants turns that on. Each check reads the whole state in memory, so it suits only tests.
const checksInvariants = false
