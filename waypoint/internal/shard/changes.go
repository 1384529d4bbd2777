package shard

import "container/list"

// changeList orders the topics by their latest change, so that periodic work can leave out idle subscriptions.
//
// A command moves a topic to the front, in constant time, when it stores a message there, or writes the records, the drop
// log or the annotations of one of its cursors. The list holds no state for its readers, so none of them can miss a change,
// however rarely it reads. It is not replicated, and never affects the outcome of Apply.
type changeList struct {
	feeds list.List // of *topic, the latest change first
	count uint64    // numbers the changes; Restore does not reset it
}

// feedChange is a topic's place in the changeList.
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

// ChangeReader is the position of one caller of Machine.Changed. To the zero value, all subscriptions have changed.
type ChangeReader struct{ seen uint64 }

// Changed returns the subscriptions whose Cursor may have changed since the last call with r, in no particular order. It
// omits deleted ones. Its cost is proportional to the result.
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
