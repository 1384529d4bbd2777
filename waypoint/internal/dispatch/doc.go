// Package dispatch decides which consumer of a subscription gets which message, and when.
//
// A [Cursor] is the state machine of one subscription, and has no goroutine, clock, disk or network. The caller, which is the
// shard's leader, reports each event (a consumer has joined, an outcome has arrived, time has passed), and then calls
// [Cursor.Step] until the cursor has to wait. Each call returns an [Action], such as "send this message".
//
// # Terms
//
// The backlog:
//
//   - seq: a message's sequence number in the shard.
//   - cursor ([Cursor]): here, the leader's in-memory dispatch state of a subscription. The replicated position is shard.Cursor.
//   - step ([Cursor.Step]): a bounded amount of the cursor's work, which results in one [Action].
//   - settled: a message is settled once it is acknowledged or dropped, whereas a delivery is settled once it has an outcome.
//     Every message up to the floor is settled.
//   - scan: the cursor's pass through the backlog, in order of seq. A lane is an additional scan for one priority, which runs
//     ahead so that urgent messages can overtake.
//   - entry ([Entry]): the cursor's state for one unsettled message. An entry is either [Waiting] or out, which means that a
//     consumer holds the message, a transaction may settle it ([Locked]), or it is about to be dropped or moved ([Withheld]).
//   - file: to add a waiting entry to one of the lists of the index. A search is a consumer's pass through these lists.
//   - high-water mark, or mark (Conditions.Mark): the committed seq up to which messages may be sent. The mark tells a new leader
//     which messages to flag as redelivered.
//   - history ([History]): what happened to a message before the cursor had an entry for it. This is not the glossary's history
//     for replay.
//   - reconciled ([Cursor.Reconciled]): all routers have told this leader which deliveries they hold. Until then, a provisional
//     scan sends only ungrouped messages that no earlier leader can have sent.
//
// Consumers and message groups:
//
//   - consumer ([Consumer]): one receiving link, from [Cursor.Join] to [Cursor.Leave]. A consumer is active unless it is a
//     standby.
//   - demoted ([Cursor.Demote]): the consumer has exceeded the ack-timeout and may be hung. For a while, the other consumers are
//     preferred, both as active consumers and for grouped messages.
//   - stalled: the consumer's router has no memory for another delivery. [Backlog.HasWindow] reports on that memory, not on the
//     glossary's window.
//   - drain: AMQP's request to use up a link's credit now (AMQP 2.6.7). It is unrelated to the glossary's drained member.
//   - group: a message group, not a Raft group. In an ordered cursor, all messages form one group.
//   - bucket ([Buckets]): the groups whose hashes map to the same number. The bucket's owner is the consumer that has precedence
//     for these groups, not a user.
//   - refuse: a consumer refuses a message by answering undeliverable-here, and does not get that message again. A message that
//     is too large for the link counts as refused.
//   - parked: a grouped message that no active consumer wants is taken out of its group, so that the group can continue.
//
// Failures:
//
//   - attempt, failure: every unsuccessful delivery is an attempt (Entry.Attempts). A counted failure is an attempt that counts
//     toward max-deliveries (Entry.Failures).
//   - strike (Entry.strikes): a counted failure, or the third or a later consecutive return of a message without such a failure.
//     From the second strike on, a grouped message is a blocker, which holds up its group for a bounded time while in flight.
//   - isolation: a period in which a consumer gets suspects one at a time, so that a crash identifies the poison message.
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
