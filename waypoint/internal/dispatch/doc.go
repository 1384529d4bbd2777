// Package dispatch decides which consumer of a subscription gets which message, and when.
//
// A [Cursor] is the state machine of one subscription, and has no goroutine, clock, disk or network. The caller, which is the
// shard's leader, reports each event (a consumer has joined, an outcome has arrived, time has passed), and then calls
// [Cursor.Step] until the cursor has to wait. Each call returns an [Action], such as "send this message".
//
// # The guarantee
//
// A consumer that has credit and room in its window gets any message that it is eligible for (G14). A consumer is eligible if
//
//   - the message is due: no delivery delay or redelivery delay is running;
//   - the message has not expired, even by a clock that may be wrong (such a message is delayed until the doubt is resolved);
//   - the consumer's selector matches, and the consumer has not refused the message;
//   - the message is next in its message group; and
//   - no other consumer holds a message of that group.
//
// An exclusive subscription, or a subscription with a single active consumer, is ordered: all messages form one group.
//
// A consumer's window is max-in-flight. The window shrinks to 1 for a bounded time if the consumer's next message is suspected of
// crashing consumers (isolation.go).
//
// # The mechanism
//
// The cursor scans the backlog once, in order. The cursor keeps an [Entry] for each unsettled message that the scan has passed,
// and keeps nothing for settled messages.
//
//	floor                             next                         head
//	  │                                 │                            │
//	  ├──W──W────S────W──S──S───W───S───┼─────── not scanned ────────┤
//
//	  S: out. A consumer holds the message, or the leader is deciding whether to drop it.
//	  W: waiting. The scan could not send the message, or a consumer has returned it.
//
// Usually the scan sends each message straight to a consumer, and nothing waits. That path touches no tree and allocates nothing.
// A message that cannot be sent at once is filed, which means added to a list of the index, and the scan continues:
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
// The diagram leaves out the list parked, which holds the grouped messages that no active consumer wants.
//
// The entries in ready and retry are called available. A consumer takes the first available entry that mayTake allows, or else
// advances the scan. Each consumer remembers how far it has searched each list, so an ineligible message costs the consumer a
// single check, however long the message waits.
//
// For example, a backlog has the messages 1 to 4. Message 1 is delayed by a minute, and 2 and 3 form a group that belongs to
// consumer A, which has no credit. When consumer B grants credit, the scan files 1 in delayed, 2 in ready and 3 in behind, and
// sends 4 to B. When A grants credit, A takes 2, which moves 3 to ready.
//
// # The parts
//
// Each part of a cursor's state has a type, which does not refer to the Cursor:
//
//	table         the entries by seq, and the position of the scan
//	scanMarks     which messages ahead of the scan may have a history
//	lanes         how far the search for each priority is ahead of the scan
//	index         the lists of waiting entries
//	groupTable    the message groups, and the next message of each
//	bucketTable   which consumer owns which groups
//	consumerSet   the consumers, their deliveries, and which consumer is served next
//	searchSet     how far the consumers have searched the lists
//	readQueue     the consumers that wait for a payload
//	outcomeQueue  the outcomes that are not committed yet
//
// Cursor has the rules that span several parts: the transitions of an entry (filing.go), eligibility (maytake.go), the roles of
// consumers (roles.go), poison messages (isolation.go), priorities (priority.go), and what to do next (step.go).
//
// Beside each Cursor the leader has a [GapReports], which decides which delivery reports which drop.
//
// # Invariants
//
//   - Each unsettled message up to next has an entry. A message after next has an entry only if an earlier leader has sent the
//     message, the message is withheld, the search for higher priorities (a lane) has found the message, or the scan has moved
//     back.
//   - At most one consumer holds a message, and at most one consumer holds messages of a group.
//   - Only the first waiting message of a group is in ready, retry or backoff.
//   - A message is sent only when the high-water mark covers it (G4).
//   - No message of a group is sent before all routers have reported which deliveries they hold (G3).
//   - With max-deliveries, a lost link counts a failure only if the link had exactly one unsettled delivery, or if even the
//     longest isolation has not singled out the poison message (isolation.go).
//
// # The design that was rejected
//
// A single window for the whole subscription, as in Kafka's share groups, would bound the memory by a constant. But every waiting
// message uses up that window, so a few thousand failing, delayed or unselected messages stop all the others. Here the window
// belongs to the consumer, as in RabbitMQ's quorum queues, and the leader bounds the memory of all cursors together (see
// [Conditions.MayGrow]).
//
// The scripts in testdata show each rule at work.
package dispatch
