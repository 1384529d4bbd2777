package shard

import "container/list"

// changeList lets periodic work skip idle subscriptions, by ordering the feeds by their latest change. A feed is a log of
// messages, and each subscription that reads the feed has a cursor in it.
//
// A command moves a feed to the front, in constant time, when the command stores a message in the feed, or writes the records,
// drop log or annotations of any of the feed's cursors. Each reader keeps its own position (ChangeReader), so even a reader that
// polls rarely cannot miss a change. The list is not replicated, and never affects the outcome of Apply.
type changeList struct {
	feeds list.List // of *feed, the latest change first
	// Changes are numbered, and count is the number of the latest change. Machine.Restore does not reset count, so the positions
	// of readers stay valid.
	count uint64
}

// feedChange is a feed's entry in the changeList.
type feedChange struct {
	element *list.Element
	number  uint64
}

func (l *changeList) add(t *feed) {
	t.change.element = l.feeds.PushFront(t)
	l.record(t)
}

func (l *changeList) remove(t *feed) { l.feeds.Remove(t.change.element) }

func (l *changeList) record(t *feed) {
	l.count++
	t.change.number = l.count
	l.feeds.MoveToFront(t.change.element)
}

// ChangeReader remembers which changes one caller of Machine.Changed has seen. With the zero value, Changed returns all
// subscriptions.
type ChangeReader struct{ seen uint64 }

// Changed returns the subscriptions whose Cursor may have changed since the last call with r, in no particular order. Deleted
// subscriptions are omitted. The cost is proportional to the size of the result.
func (m *Machine) Changed(r *ChangeReader) (subs []uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for e := m.changes.feeds.Front(); e != nil; e = e.Next() {
		t := e.Value.(*feed)
		if t.change.number <= r.seen {
			break
		}
		for _, c := range t.cursors {
			subs = append(subs, c.sub)
		}
	}
	r.seen = m.changes.count
	return subs
}
