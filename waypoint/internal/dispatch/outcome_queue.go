package dispatch

import (
	"cmp"
	"slices"
)

// outcomeQueue holds the Settling entries until their outcomes are committed. Each entry passes through add, propose and commit.
// For example, outcomes arrive for messages 7, 5 and 6, and the next command has room for two. propose moves 5 and 6 to proposed,
// and 7 stays queued for a later command.
//
//   - Each Settling entry appears exactly once, in either queued or proposed.
//   - If a message leaves the backlog, the entry stays in the queue in the state removed, so that a drop needs no search. Such an
//     entry must never return to the Pool, or the queue would mistake the reused entry for the dropped message.
//   - An entry that stops Settling in any other way before the commit must be withdrawn.
type outcomeQueue struct {
	queued   []*Entry // not yet proposed
	proposed []*Entry
	awaited  int // the number of entries with isAwaited, which are due for an immediate retry
}

// add queues an entry that has become Settling. If isAwaited is true, no other message may be sent before e.
func (q *outcomeQueue) add(e *Entry, isAwaited bool) {
	q.queued = append(q.queued, e)
	if isAwaited {
		e.isAwaited = true
		q.awaited++
	}
}

// stopAwaiting must be called when e.State changes.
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

// propose passes the queued entries to accept, in order of seq. The first refused entry and all later entries stay queued.
func (q *outcomeQueue) propose(accept func(*Entry) bool) {
	slices.SortFunc(q.queued, func(a, b *Entry) int { return cmp.Compare(a.Seq, b.Seq) })
	done := 0
	for _, e := range q.queued {
		// An entry in any other state was removed after being queued.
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

// commit passes each proposed entry to apply, which must take the entry out of the state Settling, and then empties proposed.
func (q *outcomeQueue) commit(apply func(*Entry)) {
	for _, e := range q.proposed {
		// An entry in any other state was removed after being proposed.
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
