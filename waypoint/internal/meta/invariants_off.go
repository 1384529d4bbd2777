//go:build !posthouse_invariants

package meta

// checksInvariants says whether Machine checks its invariants after each command. The build tag posthouse_invariants enables the
// checks. Each check reads the whole in-memory state, which is too slow except in tests.
const checksInvariants = false
