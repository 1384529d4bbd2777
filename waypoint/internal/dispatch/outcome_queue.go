package dispatch

import (
	"cmp"
	"slices"
)

// outcomeQueue holds the messages for which a consumer has sent an outcome that Raft has not committed yet. Each such message has
// an Entry in the state Settling. An entry is first queued, then proposed, and then committed. For example, outcomes arrive for
// messages 7, 5 and 6, and the next Raft command has room for two. So 5 and 6 are proposed, and 7 stays queued.
//
//   - Each Settling entry appears exactly once, as either queued or proposed.
//   - If a message is dropped meanwhile, its entry is marked as removed but stays here, which saves a search. Such an entry must
//     never go back to the Pool for reuse, or the queue would mistake the reused entry for the dropped message.
//   - If an entry stops being Settling other than by a commit or a removal, call withdraw.
type outcomeQueue struct {
	queued   []*Entry // not yet proposed
	proposed []*Entry
	// awaited counts the entries with Entry.isAwaited: messages that a consumer has given back for an immediate retry. They must
	// be redelivered before any other message, so the Cursor sends nothing while the count is above 0.
	awaited int
}

// add queues an entry that has become Settling. If isAwaited is true, no other message may be sent before e.
func (q *outcomeQueue) add(e *Entry, isAwaited bool) {
	q.queued = append(q.queued, e)
	if isAwaited {
		e.isAwaited = true
		q.awaited++
	}
}

// stopAwaiting takes e out of the count q.awaited, if e is counted there. Call it whenever e leaves the state Settling.
func (q *outcomeQueue) stopAwaiting(e *Entry) {
	if e.isAwaited {
		e.isAwaited = false
		q.awaited--
	}
}

// withdraw takes e out of the queue, even if the outcome is already proposed.
func (q *outcomeQueue) withdraw(e *Entry) {
	isEntry := func(other *Entry) bool { return other == e }
	q.queued = slices.DeleteFunc(q.queued, isEntry)
	q.proposed = slices.DeleteFunc(q.proposed, isEntry)
}

// propose offers the queued entries to accept, in order of seq, and moves each accepted entry to q.proposed. It stops when accept
// returns false, for example because the Raft command is full. That entry and the later ones stay queued.
func (q *outcomeQueue) propose(accept func(*Entry) bool) {
	slices.SortFunc(q.queued, func(a, b *Entry) int { return cmp.Compare(a.Seq, b.Seq) })
	done := 0
	for _, e := range q.queued {
		// Skip an entry that is no longer Settling, because its message has left the backlog since the entry was queued.
		if e.State == Settling {
			if !accept(e) {
				break
			}
			q.proposed = append(q.proposed, e)
		}
		done++
	}
	q.queued = slices.Delete(q.queued, 0, done)
}

// commit passes each proposed entry to the callback, which must take the entry out of the state Settling.
func (q *outcomeQueue) commit(apply func(*Entry)) {
	for _, e := range q.proposed {
		// Skip an entry that is no longer Settling, because its message has left the backlog since the outcome was proposed.
		if e.State == Settling {
			apply(e)
		}
	}
	clear(q.proposed)
	q.proposed = q.proposed[:0]
}

// shrink frees the queue's memory. No entry may be Settling.
func (q *outcomeQueue) shrink() {
	q.queued = nil
	q.proposed = nil
}
