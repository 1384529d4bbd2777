// Package dispatch decides which consumer of a subscription gets which message, and when.
//
// A [Cursor] is the state machine of one subscription. It has no goroutine, clock, disk or network. The shard's leader
// tells it what has happened (a consumer has joined, an outcome has arrived, time has passed), and then calls
// [Cursor.Step] until the cursor has to wait. Each call returns one [Action], such as "send this message".
//
// # The guarantee
//
// A consumer with credit and room in its window gets any message that it may take (G14). It may take a message that
//
//   - is due: neither its delivery delay nor its redelivery delay is running;
//   - has not expired, even by a clock that may be wrong (such a message is delayed until that is known);
//   - it selects, and has not refused;
//   - is the next one of its message group; and
//   - belongs to no group that is with another consumer.
//
// An exclusive subscription, or one with a single active consumer, is ordered: all its messages form one group.
//
// The window is max-in-flight. For a bounded time it is 1, if the consumer's next message is suspected of crashing
// consumers (isolation.go).
//
// # The mechanism
//
// The cursor scans the backlog once, in order. It has an [Entry] for each unsettled message that the scan has passed, and
// keeps nothing for the settled ones.
//
//	floor                             next                         head
//	  │                                 │                            │
//	  ├──W──W────S────W──S──S───W───S───┼─────── not scanned ────────┤
//
//	  S: out. It is with a consumer, or the leader is deciding whether to drop it.
//	  W: waiting. It was passed over, or has come back.
//
// Usually the scan hands each message straight to a consumer, and nothing waits. That path touches no tree and allocates
// nothing. A message that cannot go out at once is filed in one list of the index, and the scan continues:
//
//	                 ┌─────────┐ due
//	scan ──────────> │ delayed │ ─────┐
//	  │              └─────────┘      v
//	  │                          ┌────────┐ first of   ┌───────┐
//	  ├── in a group ──────────> │ behind │ ─────────> │ ready │ ──> consumer
//	  │                          └────────┘ its group  └───────┘       │
//	  └── in no group ─────────────────────────────────────^           │ failed
//	                                                                   v
//	                                         ┌───────┐      due   ┌─────────┐
//	                           consumer <─── │ retry │ <───────── │ backoff │
//	                                         └───────┘            └─────────┘
//
// A consumer takes the first entry of ready or retry that mayTake allows. If there is none, it advances the scan. It
// remembers how far it has looked in each list, so a message that it cannot take costs it one check, however long that
// message waits.
//
// # The parts
//
// Each part of a cursor's state has a type, which does not refer to the Cursor:
//
//	table         the entries by seq, and the position of the scan
//	scanMarks     which messages ahead of the scan may have a history
//	lanes         how far the search for each priority is ahead of the scan
//	index         the lists of waiting entries
//	groupTable    the message groups, and whose turn it is in each
//	bucketTable   which consumer owns which groups
//	consumerSet   the consumers, their deliveries, and whose turn it is
//	searchSet     how far the consumers have looked through the lists
//	readQueue     the consumers that wait for a payload
//	outcomeQueue  the outcomes that are not committed yet
//
// Cursor has the rules that span several parts: the transitions of an entry (filing.go), who may take a message
// (maytake.go), the roles of consumers (roles.go), suspects (isolation.go), priorities (priority.go), and what to do next (step.go).
//
// Beside each Cursor the leader has a [GapReports], which decides which delivery reports which drop.
//
// # Invariants
//
//   - Each unsettled message up to next has an entry. A message after next has an entry only if an earlier
//     leader has sent it, it is withheld, a lane has found it, or the scan has started again.
//   - A message is with at most one consumer, and so is a group.
//   - Only the first waiting message of a group is in ready, retry or backoff.
//   - No message is sent before the high-water mark covers it (G4).
//   - No message of a group is sent before all routers have reported what they hold (G3).
//   - With max-deliveries, a lost link counts a failure only if it had one unsettled delivery.
//
// # The design that was rejected
//
// One window for the whole subscription, as in Kafka's share groups, would bound the memory by a constant. But every
// message that waits uses up that window, so a few thousand failing, delayed or unselected messages stop all the others.
// Here the window belongs to the consumer, as in RabbitMQ's quorum queues, and the leader bounds the memory of all cursors
// together (see [Conditions.MayGrow]).
//
// The scripts in testdata show each rule at work.
package dispatch
