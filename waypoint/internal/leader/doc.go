// Package leader implements the leader of a shard. The leader collects publishes, outcomes and requests into a batch,
// replicates the batch as one shard.Command, and only then acknowledges them and dispatches the new messages to the
// subscribers' routers.
//
// A Leader exists on every replica. While its replica leads, it has a leaderState, which package loop creates for each
// epoch of leadership and drives from a single goroutine. leaderState (state.go) only wires the components together and
// fixes the order in which they run. Each component owns its fields and calls only components above it in this list:
//
//	session.go      sessionTable: the sessions with routers
//	topic.go        topicTable: topic heads and the cache of recent messages
//	dispatcher.go   dispatcher: drives one dispatch.Cursor per subscription; with cursor*.go, backlog.go, readahead.go,
//	                marks.go, gap.go, budget.go, status.go and stalls.go
//	outcomes.go     outcomeQueue: committing the consumers' outcomes
//	links.go        linkManager: attaching and detaching; with reconcile.go, and holders.go for shared cursors
//	deadletter*.go  deadLetters: max-deliveries, moving messages to a dead-letter address and back
//	alarm*.go       alarms: events about limits, dropped messages and stalls
//	pressure.go     backpressure: when publishers are refused
//	disk_limits.go  diskLimits: which backlogs stop growing while the disks are short
//	limiter*.go     limiter: limits, TTL and suspension
//	trim.go         trimmer: deleting unneeded messages
//	transactions.go transactions: prepared parts and decisions; locks.go has their outcomes and locks
//	ingest*.go      ingest: publish streams, admission, uploads and deduplication
//	control.go      control: requests from meta and operators that change subscriptions
//	seek*.go        seeker: moving cursors for replay; backfill: extending topics with retained messages
//	inspect*.go     inspector: statistics, peek, diagnosis, dry runs, forecasts and history
//
// All reads of payloads go through payload.go.
//
// # Invariants
//
//   - At most one command is in flight. Every decision that depends on totals, floors or limits is made between two
//     commands, on the applied state.
//   - Nothing is acknowledged or dispatched on the basis of a command that is not yet applied.
//   - Ages and expiry use the Raft group's clock. The local clock only schedules checks.
//   - The loop reads from disk only what a decision needs. Messages for dispatch are read on other goroutines.
package leader
