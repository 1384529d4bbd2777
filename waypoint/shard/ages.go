package shard

import (
	"cmp"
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
	overdue overdueQueue
	awake   []*topic // topics that have received a message since their cursors were parked
}

// track says that c has no message from before since.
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

// bound is a time before which c has no message, as far as is known.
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

// OldestTimeBound is a time before which a subscription's backlog has no message, as far as is known without reading storage, in elapsed milliseconds. It is only known for those
// with a max-age, and the less near that is the more the oldest message may be younger.
func (tr *AgeTracker) OldestTimeBound(sub uint64) int64 {
	tr.m.mu.RLock()
	defer tr.m.mu.RUnlock()
	if c := tr.m.cursors[sub]; c != nil {
		return tr.bound(c)
	}
	return 0
}

// observeOldest notes when a cursor's oldest message was kept, which somebody has read. Who is being looked at is left to that look.
func (tr *AgeTracker) observeOldest(c *cursor, time int64) {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	if tr.m.cursors[c.sub] == c && c.heapIndex[byAge] != 0 && time > c.oldestBound {
		tr.schedule(c, time)
	}
}

func (tr *AgeTracker) untrack(c *cursor) {
	tr.heap.remove(c)
	c.overdueTicket = 0
	if c.parked {
		c.parked = false
		i := slices.Index(c.topic.parked, c)
		c.topic.parked = slices.Delete(c.topic.parked, i, i+1)
	}
}

// deadline is when a message of that time has passed max-age.
func (tr *AgeTracker) deadline(c *cursor, time int64) uint64 {
	return uint64(tr.m.timeline.Deadline(time, max(c.limits.MaxAge().Milliseconds(), 1)))
}

// Reschedule recomputes the max-age deadlines and forgets the expiry times reported through Looked. A leader calls it
// when its term begins and when the timeline changes. The timeline set here has no effect on the replicated state.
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

// wake notes the time of the first message to a topic with parked cursors. It looks at none of them.
func (tr *AgeTracker) wake(t *topic) {
	if !t.awake {
		t.awake, t.awakeSince = true, tr.m.time
		tr.awake = append(tr.awake, t)
	}
}

// unpark puts the cursors of topics that were awakened back among the ages.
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

// NextDeadline is the earliest time at which a message may have passed the max-age of a cursor, in Unix
// milliseconds; false if there is none that could. Too early is possible, too late is not.
func (tr *AgeTracker) NextDeadline() (int64, bool) {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	tr.unpark()
	if c, _ := tr.overdue.front(); c != nil {
		return 0, true
	}
	if c := tr.heap.top(); c != nil {
		return int64(c.heapKey[byAge]), true
	}
	return 0, false
}

// Scan calls visit with the subscriptions whose oldest message has passed its max-age at now, not more than most at a time and each
// once, those first that have waited longest, and moves the deadlines of the others on. visit says how many of them it has dealt with, from the first on, and whether
// to go on; then it is called again, also with none, as long as there are more to be looked at. Those that it has not dealt with come
// first the next time, and the others last. Expired reads storage, at most once for each of most between two calls of visit.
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

// ageScan is one look at what is due. What it has taken out of the heap and the queue is put back at its end.
type ageScan struct {
	front, back []*cursor
	lastRead    dueCursor // the latest
}

// dueCursor is a cursor whose oldest message has to be looked at.
type dueCursor struct {
	c      *cursor
	topic  uint64
	floor  uint64
	oldest int64
	found  bool
}

// takeDue takes cursors whose deadline has come, those first that have waited longest since then or since they were looked at last, and parks
// those without backlog; more says that there may be more.
func (tr *AgeTracker) takeDue(now int64, limit int) (due []dueCursor, more bool) {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	tr.unpark()
	for n := 0; n < limit; n++ {
		c := tr.heap.top()
		if c != nil && c.heapKey[byAge] > uint64(max(now, 0)) {
			c = nil
		}
		if waiting, since := tr.overdue.front(); waiting != nil && (c == nil || since < c.heapKey[byAge]) {
			c = waiting
			tr.overdue.pop()
		}
		if c == nil {
			return due, n > 0
		}
		tr.heap.remove(c)
		c.overdueTicket = 0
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

// readOldest reads when the oldest messages were kept. Cursors at the same place have the same one: it is read once.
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
		var err error
		if d.oldest, d.found, err = tr.m.timeAfter(d.topic, d.floor); err != nil {
			return err
		}
		scan.lastRead = *d
	}
	return nil
}

// classify sets the cursors' deadlines by what their oldest messages were, and returns those whose message has passed max-age.
func (tr *AgeTracker) classify(scan *ageScan, due []dueCursor, now int64) (expired []*cursor) {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	for i := range due {
		d := &due[i]
		c := d.c
		if !tr.detached(c) {
			continue // ended, or changed
		}
		switch {
		case !d.found: // its messages are not committed yet, or could not be read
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

// detached says whether a cursor that was taken out is still nowhere.
func (tr *AgeTracker) detached(c *cursor) bool {
	return tr.m.cursors[c.sub] == c && !c.parked && c.limits.MaxAge() > 0 && c.heapIndex[byAge] == 0 && c.overdueTicket == 0
}

func (tr *AgeTracker) endScan(scan *ageScan, now int64) {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	for _, c := range slices.Backward(scan.front) {
		if tr.detached(c) {
			tr.overdue.pushFront(c)
		}
	}
	for _, c := range scan.back {
		if tr.detached(c) {
			tr.overdue.pushBack(c, uint64(max(now, 0)))
		}
	}
}

// overdueQueue is a queue of cursors. One that is taken out in the middle leaves its place behind, which means nothing by its number.
type overdueQueue struct {
	list       []overdueEntry
	start      int
	lastTicket uint64
}

type overdueEntry struct {
	c      *cursor
	ticket uint64 // c.due, if it is still here
	since  uint64 // when it was looked at, in elapsed milliseconds
}

// front is the first one and since when it has been here, nil if there is none.
func (q *overdueQueue) front() (c *cursor, since uint64) {
	for q.start < len(q.list) {
		if x := &q.list[q.start]; x.c.overdueTicket == x.ticket {
			return x.c, x.since
		}
		q.pop()
	}
	return nil, 0
}

// pop takes the front out.
func (q *overdueQueue) pop() {
	q.list[q.start] = overdueEntry{}
	if q.start++; q.start == len(q.list) {
		q.list, q.start = q.list[:0], 0
	}
}

func (q *overdueQueue) pushBack(c *cursor, since uint64) {
	if q.start > 64 && q.start > len(q.list)/2 {
		n := copy(q.list, q.list[q.start:])
		clear(q.list[n:])
		q.list, q.start = q.list[:n], 0
	}
	q.list = append(q.list, q.newEntry(c, since))
}

// pushFront puts one before all, in the heap as well.
func (q *overdueQueue) pushFront(c *cursor) {
	if q.start == 0 {
		q.list = slices.Insert(q.list, 0, overdueEntry{})
		q.start = 1
	}
	q.start--
	q.list[q.start] = q.newEntry(c, 0)
}

func (q *overdueQueue) newEntry(c *cursor, since uint64) overdueEntry {
	q.lastTicket++
	c.overdueTicket = q.lastTicket
	return overdueEntry{c, q.lastTicket, since}
}
