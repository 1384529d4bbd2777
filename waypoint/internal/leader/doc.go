// Package leader implements the leader of a shard. The leader collects publishes, outcomes and requests into a batch, and
// replicates the batch as one shard.Command. Only when the command has been applied does the leader send the acknowledgements and
// dispatch the new messages to the subscribers' routers.
//
// A Leader exists on every replica. While the replica leads, the Leader has a leaderState. Package loop creates a leaderState for
// each epoch (an uninterrupted period of leadership), and drives the state from a single goroutine, "the loop". leaderState
// (state.go) only wires the components together and fixes the order in which the components run.
//
// The components that need no access to cursors and links are subpackages, such as ingest and limiter; see DESIGN.md. This
// package has the remaining components. Each component owns its fields, and calls only subpackages and components that come
// earlier in this list:
//
//	feed.go         feedTable: the heads of the feeds, and their recent messages
//	dispatcher.go   dispatcher: drives one dispatch.Cursor (a "core") per subscription; with cursor.go, cursor_changes.go,
//	                backlog.go, readahead.go, marks.go, timers.go, status.go and stalls.go
//	outcomes.go     outcomeQueue: committing the consumers' outcomes
//	links.go        linkManager: attaching and detaching; with reconcile.go, and holders.go for shared cursors
//	deadletter*.go  deadLetters: max-deliveries, moving messages to a dead-letter address and back
//	locks.go        settlements: the outcomes and locks of transactions
//	cursor_port.go  cursorPort: the interface to all of the above for ingest and the limiter
//	control*.go     control: requests from meta and operators that change subscriptions
//	idle_queues.go  idleQueues: finding the queues that expire
//	seek.go         seeker: moving cursors for replay
//	rebind.go       rebinder: changing the address or selector of a cursor
//	inspector.go    inspector: statistics, peek, find, diagnosis and dry runs
//
// # Invariants
//
//   - At most one command is in flight. Every decision that depends on totals, floors or limits is made between two commands, on
//     the applied state.
//   - Nothing is acknowledged or dispatched on the basis of a command that is not yet applied.
//   - Ages and expiry use the Raft group's clock. The local clock only schedules checks.
//   - The loop reads from disk only what a decision needs. Messages for dispatch are read on other goroutines.
package leader
