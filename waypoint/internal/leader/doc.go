// Package leader implements the leader of a shard. The leader collects publishes, outcomes and requests into a batch,
// replicates the batch as one shard.Command, and only then acknowledges them and dispatches the new messages to the
// subscribers' routers.
//
// A Leader exists on every replica. While its replica leads, it has a leaderState, which package loop creates for each
// epoch of leadership and drives from a single goroutine. leaderState (state.go) only wires the components together and
// fixes the order in which they run.
//
// The components that need no access to cursors and links are subpackages, such as ingest and limiter; DESIGN.md lists them.
// This package has the others. Each owns its fields, and calls only subpackages and the components above it in this list:
//
//	feed.go        feedTable: topic heads and their recent messages
//	dispatcher.go   dispatcher: drives one dispatch.Cursor per subscription; with cursor.go, cursor_changes.go, backlog.go,
//	                readahead.go, marks.go, timers.go, status.go and stalls.go
//	outcomes.go     outcomeQueue: committing the consumers' outcomes
//	links.go        linkManager: attaching and detaching; with reconcile.go, and holders.go for shared cursors
//	deadletter*.go  deadLetters: max-deliveries, moving messages to a dead-letter address and back
//	locks.go        settlements: the outcomes and locks of transactions
//	cursor_port.go  cursorPort: all of the above, as ingest and the limiter see it
//	control*.go     control: requests from meta and operators that change subscriptions
//	idle_queues.go  idleQueues: finding the queues that expire
//	seek.go         seeker: moving cursors for replay
//	rebind.go       rebinder: changing the address or selector of a cursor
//	inspector.go    inspector: statistics, peek, find, diagnosis and dry runs
//
// # Invariants
//
//   - At most one command is in flight. Every decision that depends on totals, floors or limits is made between two
//     commands, on the applied state.
//   - Nothing is acknowledged or dispatched on the basis of a command that is not yet applied.
//   - Ages and expiry use the Raft group's clock. The local clock only schedules checks.
//   - The loop reads from disk only what a decision needs. Messages for dispatch are read on other goroutines.
package leader
