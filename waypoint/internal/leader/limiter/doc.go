// Package limiter keeps each subscription's backlog within its limits, on the shard's leader. The limiter chooses which messages
// to drop when a backlog is too large, when messages expire, or when an operator asks. It also suspends full subscriptions.
//
//   - If a new message takes a backlog over a size limit, the command that stores the message also drops the excess.
//     The drops of subscriptions without a consumer may be postponed instead (postpone.go).
//   - max-messages counts and drops only the messages that wait for a consumer (exempt.go).
//   - The other limits can also drop messages that are in flight to a consumer, but only after the waiting messages. Such a drop
//     has the cause model.CauseInFlight. No limit drops a message that a transaction has locked.
//   - If a disk read fails during a search for messages to drop, that search selects no messages.
//
// The limiter reaches dispatch only through the interfaces Cursors and DeadLetters. All methods must be called on the leader's
// loop.
//
// # Terms
//
// The Terms of package leader define epoch, loop, tick, batch, seq, feed, head, totals, settled, core, entry, locked and move.
//
//   - size limit: max-messages, max-bytes, or the disk limit that package disk sets while disk space is low.
//   - View: the leader's in-memory state of one backlog. It is unrelated to shard.View, which is an address and a selector.
//   - appended: the messages that the current batch stores (FeedAppend). They have predicted positions, and are not on disk yet.
//   - targeted: an appended message that only some of the feed's subscriptions get (TargetedMessage).
//   - out: a message whose dispatch.Entry is not in the state Waiting, for example because the message is in flight or locked.
//   - free: a message of the backlog that is not out, not locked, and not already dropped by the batch (freeRanges).
//   - in doubt: a free message that a router may hold nevertheless, because the router has not yet reported its deliveries to a
//     new leader (View.InDoubt).
//   - exempt: not counted toward max-messages, because the message is in flight or a consumer has credit for it.
//   - eviction: the choice of the messages that one subscription drops in one batch.
//   - pending drops: the messages that a postponed limit requires to be dropped. To catch up is to drop them.
//   - low mark: 90% of a size limit (shard.LowMark).
//   - suspended: the backlog is full and ends at a fixed seq, so later messages count as dropped. With drop-newest, the
//     subscription resumes at the low mark. With the overflow mode suspend, an operator must resume the subscription.
package limiter
