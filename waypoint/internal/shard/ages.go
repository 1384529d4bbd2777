package shard

import (
	"cmp"
	"container/list"
	"slices"

	"github.com/posthouse/posthouse/raft/clustertime"
)

// AgeTracker finds the subscriptions whose oldest message has exceeded max-age.
//
// The time of a cursor's oldest message is on disk and changes with every acknowledgement, but it only moves forward.
// So the tracker keeps a lower bound on it, and reads the real time only when the bound would violate max-age. That
// takes about one read per cursor and max-age period, however many messages are acknowledged. A cursor with a max-age
// is in one of three places:
//
//   - In the heap, ordered by the deadline that follows from its bound.
//   - Parked with its topic, because it has no backlog. The topic's next message marks the topic, and the next scan
//     moves its cursors to the heap. Apply therefore does no work per cursor.
//   - In the overdue queue, until its old messages are dropped. A scan takes cursors from the front and returns them to
//     the back, so that none starves.
//
// Only the leader uses the tracker. It is derived from the replicated state, and never affects the outcome of Apply.
type AgeTracker struct {
	m       *Machine
	heap    cursorHeap
	overdue list.List // of *cursor
	awake   []*topic  // topics that have received a message since their cursors were parked
}

// track starts tracking c if it has a max-age. Its backlog has no message older than since.
func (tr *AgeTracker) track(c *cursor, since int64) {
	tr.untrack(c)
	if c.limits.MaxAge() > 0 {
		tr.schedule(c, since)
	}
}

func (tr *AgeTracker) schedule(c *cursor, since int64) {
	c.oldestBound = since
	tr.heap.set(c, tr.deadline(c, since))
}

// bound returns a lower bound on the time of c's oldest message.
func (tr *AgeTracker) bound(c *cursor) int64 {
	switch {
	case c.parked && c.topic.awake:
		return c.topic.awakeSince
	case c.parked:
		return tr.m.time
	case c.limits.MaxAge() > 0:
		return c.oldestBound
	}
	return 0
}

// OldestTimeBound returns a lower bound on the elapsed time at which a subscription's oldest message was stored,
// without reading storage. It returns 0 for a subscription without a max-age. The bound can be loose while the deadline
// is far away.
func (tr *AgeTracker) OldestTimeBound(sub uint64) int64 {
	tr.m.mu.RLock()
	defer tr.m.mu.RUnlock()
	if c := tr.m.cursors[sub]; c != nil {
		return tr.bound(c)
	}
	return 0
}

// observeOldest tightens c's bound with a time that was read from storage. It ignores a cursor that a scan has taken.
func (tr *AgeTracker) observeOldest(c *cursor, time int64) {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	if tr.m.cursors[c.sub] == c && c.heapIndex[byAge] != 0 && time > c.oldestBound {
		tr.schedule(c, time)
	}
}

// dequeue removes c from the heap or the overdue queue.
func (tr *AgeTracker) dequeue(c *cursor) {
	tr.heap.remove(c)
	if c.overdue != nil {
		tr.overdue.Remove(c.overdue)
		c.overdue = nil
	}
}

func (tr *AgeTracker) untrack(c *cursor) {
	tr.dequeue(c)
	if c.parked {
		c.parked = false
		i := slices.Index(c.topic.parked, c)
		c.topic.parked = slices.Delete(c.topic.parked, i, i+1)
	}
}

// deadline returns when a message stored at the given time exceeds c's max-age.
func (tr *AgeTracker) deadline(c *cursor, time int64) uint64 {
	return uint64(tr.m.timeline.Deadline(time, max(c.limits.MaxAge().Milliseconds(), 1)))
}

// Reschedule recomputes the max-age deadlines and discards the times reported through ExpiryTracker.Checked. A leader
// calls it when its term begins and when the timeline changes. The timeline has no effect on the replicated state.
func (m *Machine) Reschedule(timeline *clustertime.Timeline) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.timeline = timeline
	for _, c := range m.cursors {
		if c.heapIndex[byAge] != 0 {
			m.Ages.schedule(c, c.oldestBound)
		}
	}
	m.Expiries.recheckAll()
}

func (tr *AgeTracker) park(c *cursor) {
	c.parked = true
	c.topic.parked = append(c.topic.parked, c)
}

// wake records the time of the first message since t's cursors were parked. It takes constant time.
func (tr *AgeTracker) wake(t *topic) {
	if !t.awake {
		t.awake, t.awakeSince = true, tr.m.time
		tr.awake = append(tr.awake, t)
	}
}

// unpark moves the parked cursors of awake topics to the heap.
func (tr *AgeTracker) unpark() {
	for i, t := range tr.awake {
		tr.awake[i] = nil
		t.awake = false
		for j, c := range t.parked {
			t.parked[j] = nil
			c.parked = false
			tr.schedule(c, t.awakeSince)
		}
		t.parked = t.parked[:0]
	}
	tr.awake = tr.awake[:0]
}

// NextDeadline returns the earliest elapsed time at which a message may exceed max-age, or false if none can. The
// result may be early, but is never late.
func (tr *AgeTracker) NextDeadline() (int64, bool) {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	tr.unpark()
	if tr.overdue.Len() > 0 {
		return 0, true
	}
	if c := tr.heap.top(); c != nil {
		return int64(c.heapKey[byAge]), true
	}
	return 0, false
}

// Scan finds the subscriptions whose oldest message exceeds max-age at now, and advances the deadlines of the others.
// It examines up to limit cursors at a time, longest waiting first, with at most one storage read each. After each
// group it calls visit with the overdue subscriptions, even if there are none. No subscription is reported twice.
//
// visit returns how many leading subscriptions it has handled, and whether to continue. In the next scan the unhandled
// ones come first and the handled ones last.
func (tr *AgeTracker) Scan(now int64, limit int, visit func(subs []uint64) (handled int, more bool)) error {
	var scan ageScan
	defer func() { tr.endScan(&scan, now) }()
	for {
		due, more := tr.takeDue(now, limit)
		if len(due) == 0 && !more {
			return nil
		}
		err := tr.readOldest(&scan, due)
		expired := tr.classify(&scan, due, now)
		if err != nil {
			scan.front = append(scan.front, expired...)
			return err
		}
		subs := make([]uint64, len(expired))
		for i, c := range expired {
			subs[i] = c.sub
		}
		n, again := visit(subs)
		scan.back = append(scan.back, expired[:n]...)
		scan.front = append(scan.front, expired[n:]...)
		if !again {
			return nil
		}
	}
}

// ageScan is the state of one Scan. Cursors that it takes from the heap or the queue are requeued when it ends, at the
// front or the back.
type ageScan struct {
	front, back []*cursor
	lastRead    dueCursor // cache of the last storage read
}

// dueCursor is a cursor whose oldest message must be read.
type dueCursor struct {
	c      *cursor
	topic  uint64
	floor  uint64
	oldest int64
	found  bool
}

// takeDue removes up to limit cursors whose deadline has passed, longest waiting first. It parks those without a
// backlog and returns the others. more reports whether further cursors may be due.
func (tr *AgeTracker) takeDue(now int64, limit int) (due []dueCursor, more bool) {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	tr.unpark()
	for n := 0; n < limit; n++ {
		c := tr.heap.top()
		if c != nil && c.heapKey[byAge] > uint64(max(now, 0)) {
			c = nil
		}
		if e := tr.overdue.Front(); e != nil && (c == nil || e.Value.(*cursor).overdueSince < c.heapKey[byAge]) {
			c = e.Value.(*cursor)
		}
		if c == nil {
			return due, n > 0
		}
		tr.dequeue(c)
		if c.backlog() == (Totals{}) {
			if c.suspension.cause == 0 {
				tr.park(c)
			}
			continue
		}
		due = append(due, dueCursor{c: c, topic: c.topic.id, floor: c.floor.Seq})
	}
	return due, true
}

// readOldest reads the time of each cursor's oldest message, once for all cursors with the same topic and floor.
func (tr *AgeTracker) readOldest(scan *ageScan, due []dueCursor) error {
	byFloor := make([]*dueCursor, len(due))
	for i := range due {
		byFloor[i] = &due[i]
	}
	slices.SortFunc(byFloor, func(a, b *dueCursor) int {
		return cmp.Or(cmp.Compare(a.topic, b.topic), cmp.Compare(a.floor, b.floor))
	})
	for _, d := range byFloor {
		if before := &scan.lastRead; before.found && before.topic == d.topic && before.floor == d.floor {
			d.oldest, d.found = before.oldest, true
			continue
		}
		first, found, err := tr.m.firstAfter(d.topic, d.floor)
		if err != nil {
			return err
		}
		d.oldest, d.found = first.Time, found
		scan.lastRead = *d
	}
	return nil
}

// classify returns the cursors whose oldest message exceeds max-age, and reschedules the others.
func (tr *AgeTracker) classify(scan *ageScan, due []dueCursor, now int64) (expired []*cursor) {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	for i := range due {
		d := &due[i]
		c := d.c
		if !tr.detached(c) {
			continue // deleted or rescheduled during the read
		}
		switch {
		case !d.found: // the message is not yet committed to storage, or the read failed
			scan.back = append(scan.back, c)
		case tr.deadline(c, d.oldest) > uint64(max(now, 0)):
			tr.schedule(c, max(d.oldest, c.oldestBound))
		default:
			c.oldestBound = max(c.oldestBound, d.oldest)
			if c.floor.Seq == d.floor {
				expired = append(expired, c)
			} else {
				scan.back = append(scan.back, c)
			}
		}
	}
	return expired
}

// detached reports whether a cursor that a scan has taken still needs to be put back.
func (tr *AgeTracker) detached(c *cursor) bool {
	return tr.m.cursors[c.sub] == c && !c.parked && c.limits.MaxAge() > 0 && c.heapIndex[byAge] == 0 && c.overdue == nil
}

func (tr *AgeTracker) endScan(scan *ageScan, now int64) {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	for _, c := range slices.Backward(scan.front) {
		if tr.detached(c) {
			c.overdue, c.overdueSince = tr.overdue.PushFront(c), 0 // also ahead of the cursors in the heap
		}
	}
	for _, c := range scan.back {
		if tr.detached(c) {
			c.overdue, c.overdueSince = tr.overdue.PushBack(c), uint64(max(now, 0))
		}
	}
}
