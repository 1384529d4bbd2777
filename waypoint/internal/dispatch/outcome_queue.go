package dispatch

import (
	"cmp"
	"slices"
)

// outcomeQueue holds the Settling entries on their way through a commit: add, propose, commit.
//
//   - Each Settling entry is in queued or in proposed, once.
//   - An entry that leaves the backlog stays where it is, in the state removed, so that a drop needs no search. Such an
//     entry must never return to the Pool, or the queue would take its next message for this one.
//   - An entry that stops Settling in any other way before its commit must be withdrawn.
type outcomeQueue struct {
	queued   []*Entry // not yet proposed
	proposed []*Entry
	awaited  int // the entries with isAwaited, which a lone consumer has to get next
}

// add queues an entry that has become Settling. If isAwaited, no other message may be sent before it.
func (q *outcomeQueue) add(e *Entry, isAwaited bool) {
	q.queued = append(q.queued, e)
	if isAwaited {
		e.isAwaited = true
		q.awaited++
	}
}

// stopAwaiting must be called when e changes its state.
func (q *outcomeQueue) stopAwaiting(e *Entry) {
	if e.isAwaited {
		e.isAwaited = false
		q.awaited--
	}
}

// withdraw takes e out of the queue, whether its outcome is proposed or not.
func (q *outcomeQueue) withdraw(e *Entry) {
	isEntry := func(other *Entry) bool { return other == e }
	q.queued = slices.DeleteFunc(q.queued, isEntry)
	q.proposed = slices.DeleteFunc(q.proposed, isEntry)
}

// propose offers the queued entries to accept, in order of seq. The one that it refuses and the later ones stay queued.
func (q *outcomeQueue) propose(accept func(*Entry) bool) {
	slices.SortFunc(q.queued, func(a, b *Entry) int { return cmp.Compare(a.Seq, b.Seq) })
	done := 0
	for _, e := range q.queued {
		// An entry in any other state was removed after it was queued.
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

// commit passes the proposed entries to apply, which must end their Settling, and forgets them.
func (q *outcomeQueue) commit(apply func(*Entry)) {
	for _, e := range q.proposed {
		// An entry in any other state was removed after it was proposed.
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
