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
//	links.go        linkManager: attaching and detaching; with reconcile.go, and holders.go for absent routers
//	deadletter*.go  deadLetters: max-deliveries, moving messages to a dead-letter address and back
//	locks.go        settlements: the outcomes and locks of transactions
//	cursor_port.go  cursorPort: the interface to all of the above for ingest and the limiter
//	control*.go     control: requests from meta and operators that change subscriptions
//	idle_queues.go  idleQueues: finding the queues that expire
//	seek.go         seeker: moving cursors for replay
//	rebind.go       rebinder: changing the address or selector of a cursor
//	inspector.go    inspector: statistics, peek, find, diagnosis and dry runs
//	pending_drops.go  pendingDrops: applying postponed drops before a request or an attach
//
// # Terms
//
// The subpackages use these terms too.
//
//   - epoch: one uninterrupted period of leadership (loop.Epoch). It is not the glossary's version of the stored addresses.
//   - loop, step, tick: the loop is the goroutine that owns the epoch's state; "off the loop" means on another goroutine. A step
//     is one iteration (leaderState.Step), and a tick is the periodic work that runs every loop.TickInterval.
//   - batch: the command that is being built or is in flight (batch.Batch). A command is in flight from its proposal until the
//     state machine (shard.Machine) has applied it. A component's collect methods add operations to the batch.
//   - seq, record: a seq is a message's sequence number. A record is a stored message's metadata, without the payload.
//   - view, feed: a view is an address or pattern with an optional selector (shard.View). A feed is the ordered log of one view's
//     messages, and the feed's head is its newest position. A rebind gives a subscription another view.
//   - totals: a count of messages and bytes (shard.Totals). Each position in a feed has the running totals up to that position.
//   - head, tail: of a large message, the first bytes and the remainder. The tail is stored and read in chunks.
//   - settled, floor: a stored message is settled for a subscription once the message is acknowledged or dropped, which is
//     narrower than in AMQP. Every message up to the floor is settled.
//   - cursor, core: shard.Cursor is a subscription's replicated state. The type cursor is the leader's in-memory state, which
//     exists once the subscription is "opened" in this epoch. Its core (dispatch.Cursor) chooses a consumer for each message.
//   - scan, entry: the core scans the backlog in order, and keeps a dispatch.Entry for each unsettled message that it has passed.
//   - payer: the user who is charged for a subscription's memory and disk space: the owner, or the user who auto-created a queue.
//   - session: the connection between the leader and one router (peer.Session), not an AMQP session. The session's window
//     (pb.DeliveryWindow) bounds the deliveries to that router, separately from each consumer's window in the glossary.
//   - link, generation: a link is a consumer's attachment within one session, identified by the subscription and a number, the
//     generation. On an exclusive subscription, a link with a higher generation takes over.
//   - member: a consumer of a cursor, not a node of the cluster. A member outlives its link if only the session is lost.
//   - holder: a router that may have unsettled deliveries of a cursor. The state machine records holders, not links.
//   - reconcile: to compare the deliveries that a router reports in an attach with the core's entries (reconcile.go).
//   - high-water mark, or mark: the replicated seq up to which a cursor may send (markWriter). A new leader assumes that
//     consumers may have seen the messages up to the mark.
//   - in doubt: an earlier leader may have delivered the message to a holder that is not reconciled yet.
//   - interruption: a delivery attempt that is counted without an outcome, as when a holder dies or a link is taken over
//     (shard.Interrupt). It is not a failure.
//   - part, locked: a part is a transaction's publishes and outcomes in one shard. The messages that a part would settle are
//     locked until the transaction ends, which means that they are not sent or dropped (lockTable).
//   - move, withheld: a move publishes a message to another address, as a dead letter or for a requeue, and then drops the
//     original; it is not the glossary's move of a replica. A withheld message is not sent, because it awaits a move or a drop.
//   - out, free: a message is out if it is in flight, locked or withheld. A message is free if it is neither out nor in doubt.
//   - suspended, low mark: a suspended subscription is full, and new messages count as dropped instead of entering the backlog.
//     The low mark is 90% of a limit (shard.LowMark), and is unrelated to the high-water mark.
//   - fence: two separate mechanisms, neither of them the glossary's. control.checkLinks refuses old link generations, and
//     ingest.Transactions keeps a transaction from ever committing.
//   - stall: a reason, reported to operators, why a subscription's messages do not flow (pb.Stall).
//
// # The life of a link
//
//  1. linkPending: the router has sent Attach. A new generation of an exclusive cursor, or a new holder, must be committed first.
//  2. linkLoading: the link is bound to a member, and the leader reconciles the deliveries that the router has reported.
//  3. linkAttached: the link gets deliveries.
//  4. linkDetaching: the router has sent Detach, and the link waits until its outcomes are committed.
//  5. linkClosed: the link has ended. If only the session was lost, the router reattaches with a new link, from step 1.
//
// A link that is refused goes from step 1 to step 5. If it holds deliveries of a shared cursor, it first waits in linkRefused.
//
// # Invariants
//
//   - At most one command is in flight. Every decision that depends on totals, floors or limits is made between two commands, on
//     the applied state.
//   - Nothing is acknowledged or dispatched on the basis of a command that is not yet applied.
//   - Ages and expiry use the Raft group's clock. The local clock only schedules checks.
//   - The loop reads from disk only what a decision needs. Messages for dispatch are read on other goroutines.
package leader
