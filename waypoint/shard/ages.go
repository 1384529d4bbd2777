package shard

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/raft/clustertime"
)

// Ages. The time of a cursor's oldest message is on disk, and changes with every confirmation; so what is kept is only a
// time before which it can't have passed max-age, and that only needs a look when it has come: the oldest message gets
// younger with every confirmation, never older. A look is therefore needed about once in max-age for each cursor,
// whatever it confirms. A cursor without backlog is parked with its topic, whose next message wakes all that are parked there: at
// the next look at ages, not in Apply.
//
// Whose oldest message has passed max-age waits in a queue until it is given up. Who looks takes from its front, and what is still there
// afterwards goes to its end: so however many there are, each has its turn.
//
// All of this is the leader's own: it follows from the state, is not part of it, and nothing that Apply does depends on it.

// rankAge says that c has no message from before since.
func (m *Machine) rankAge(c *cursor, since int64) {
	m.unrankAge(c)
	if c.limits.MaxAge() > 0 {
		m.setAge(c, since)
	}
}

func (m *Machine) setAge(c *cursor, since int64) {
	c.since = since
	m.ages.set(c, m.deadline(c, since))
}

// since is a time before which c has no message, as far as is known.
func (m *Machine) since(c *cursor) int64 {
	switch {
	case c.parked && c.topic.awake:
		return c.topic.awakened
	case c.parked:
		return m.time
	case c.limits.MaxAge() > 0:
		return c.since
	}
	return 0
}

// OldestTimeBound is a time before which a subscription's backlog has no message, as far as is known without reading storage, in elapsed milliseconds. It is only known for those
// with a max-age, and the less near that is the more the oldest message may be younger.
func (m *Machine) OldestTimeBound(sub uint64) int64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if c := m.cursors[sub]; c != nil {
		return m.since(c)
	}
	return 0
}

// noteOldest notes when a cursor's oldest message was kept, which somebody has read. Who is being looked at is left to that look.
func (m *Machine) noteOldest(c *cursor, time int64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.cursors[c.sub] == c && c.heapIndex[byAge] != 0 && time > c.since {
		m.setAge(c, time)
	}
}

func (m *Machine) unrankAge(c *cursor) {
	m.ages.remove(c)
	c.due = 0
	if c.parked {
		c.parked = false
		i := slices.Index(c.topic.parked, c)
		c.topic.parked = slices.Delete(c.topic.parked, i, i+1)
	}
}

// deadline is when a message of that time has passed max-age.
func (m *Machine) deadline(c *cursor, time int64) uint64 {
	return uint64(m.timeline.Deadline(time, max(c.limits.MaxAge().Milliseconds(), 1)))
}

// Reschedule recomputes the max-age deadlines and forgets the expiry times reported through Looked. A leader calls it
// when its term begins and when the timeline changes. The timeline set here has no effect on the replicated state.
func (m *Machine) Reschedule(timeline *clustertime.Timeline) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.timeline = timeline
	for _, c := range m.cursors {
		if c.heapIndex[byAge] != 0 {
			m.setAge(c, c.since)
		}
	}
	m.lookAgain()
}

func (m *Machine) park(c *cursor) {
	c.parked = true
	c.topic.parked = append(c.topic.parked, c)
}

// wake notes the time of the first message to a topic with parked cursors. It looks at none of them.
func (m *Machine) wake(t *topic) {
	if !t.awake {
		t.awake, t.awakened = true, m.time
		m.awake = append(m.awake, t)
	}
}

// unparkLocked puts the cursors of topics that were awakened back among the ages.
func (m *Machine) unparkLocked() {
	for i, t := range m.awake {
		m.awake[i] = nil
		t.awake = false
		for j, c := range t.parked {
			t.parked[j] = nil
			c.parked = false
			m.setAge(c, t.awakened)
		}
		t.parked = t.parked[:0]
	}
	m.awake = m.awake[:0]
}

// NextAgeDeadline is the earliest time at which a message may have passed the max-age of a cursor, in Unix
// milliseconds; false if there is none that could. Too early is possible, too late is not.
func (m *Machine) NextAgeDeadline() (int64, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.unparkLocked()
	if c, _ := m.overdue.front(); c != nil {
		return 0, true
	}
	if c := m.ages.top(); c != nil {
		return int64(c.heapKey[byAge]), true
	}
	return 0, false
}

// ScanMaxAge calls visit with the subscriptions whose oldest message has passed its max-age at now, not more than most at a time and each
// once, those first that have waited longest, and moves the deadlines of the others on. visit says how many of them it has dealt with, from the first on, and whether
// to go on; then it is called again, also with none, as long as there are more to be looked at. Those that it has not dealt with come
// first the next time, and the others last. Expired reads storage, at most once for each of most between two calls of visit.
func (m *Machine) ScanMaxAge(now int64, limit int, visit func(subs []uint64) (dealt int, more bool)) error {
	var look ageLook
	defer func() { m.endLook(&look, now) }()
	for {
		due, more := m.due(now, limit)
		if len(due) == 0 && !more {
			return nil
		}
		err := m.readOldest(&look, due)
		expired := m.moveOn(&look, due, now)
		if err != nil {
			look.first = append(look.first, expired...)
			return err
		}
		subs := make([]uint64, len(expired))
		for i, c := range expired {
			subs[i] = c.sub
		}
		n, again := visit(subs)
		look.last = append(look.last, expired[:n]...)
		look.first = append(look.first, expired[n:]...)
		if !again {
			return nil
		}
	}
}

// ageLook is one look at what is due. What it has taken out of the heap and the queue is put back at its end.
type ageLook struct {
	first, last []*cursor
	read        dueCursor // the latest
}

// dueCursor is a cursor whose oldest message has to be looked at.
type dueCursor struct {
	c      *cursor
	topic  uint64
	floor  uint64
	oldest int64
	found  bool
}

// due takes cursors whose deadline has come, those first that have waited longest since then or since they were looked at last, and parks
// those without backlog; more says that there may be more.
func (m *Machine) due(now int64, limit int) (due []dueCursor, more bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.unparkLocked()
	for n := 0; n < limit; n++ {
		c := m.ages.top()
		if c != nil && c.heapKey[byAge] > uint64(max(now, 0)) {
			c = nil
		}
		if waits, since := m.overdue.front(); waits != nil && (c == nil || since < c.heapKey[byAge]) {
			c = waits
			m.overdue.pop()
		}
		if c == nil {
			return due, n > 0
		}
		m.ages.remove(c)
		c.due = 0
		if c.backlog() == (Totals{}) {
			if c.suspension.cause == 0 {
				m.park(c)
			}
			continue
		}
		due = append(due, dueCursor{c: c, topic: c.topic.id, floor: c.floor.Seq})
	}
	return due, true
}

// readOldest reads when the oldest messages were kept. Cursors at the same place have the same one: it is read once.
func (m *Machine) readOldest(look *ageLook, due []dueCursor) error {
	byPlace := make([]*dueCursor, len(due))
	for i := range due {
		byPlace[i] = &due[i]
	}
	slices.SortFunc(byPlace, func(a, b *dueCursor) int {
		return cmp.Or(cmp.Compare(a.topic, b.topic), cmp.Compare(a.floor, b.floor))
	})
	for _, d := range byPlace {
		if before := &look.read; before.found && before.topic == d.topic && before.floor == d.floor {
			d.oldest, d.found = before.oldest, true
			continue
		}
		var err error
		if d.oldest, d.found, err = m.timeAfter(d.topic, d.floor); err != nil {
			return err
		}
		look.read = *d
	}
	return nil
}

// moveOn sets the cursors' deadlines by what their oldest messages were, and returns those whose message has passed max-age.
func (m *Machine) moveOn(look *ageLook, due []dueCursor, now int64) (expired []*cursor) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for i := range due {
		d := &due[i]
		c := d.c
		if !m.unranked(c) {
			continue // ended, or changed
		}
		switch {
		case !d.found: // its messages are not committed yet, or could not be read
			look.last = append(look.last, c)
		case m.deadline(c, d.oldest) > uint64(max(now, 0)):
			m.setAge(c, max(d.oldest, c.since))
		default:
			c.since = max(c.since, d.oldest)
			if c.floor.Seq == d.floor {
				expired = append(expired, c)
			} else {
				look.last = append(look.last, c)
			}
		}
	}
	return expired
}

// unranked says whether a cursor that was taken out is still nowhere.
func (m *Machine) unranked(c *cursor) bool {
	return m.cursors[c.sub] == c && !c.parked && c.limits.MaxAge() > 0 && c.heapIndex[byAge] == 0 && c.due == 0
}

func (m *Machine) endLook(look *ageLook, now int64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, c := range slices.Backward(look.first) {
		if m.unranked(c) {
			m.overdue.putFirst(c)
		}
	}
	for _, c := range look.last {
		if m.unranked(c) {
			m.overdue.put(c, uint64(max(now, 0)))
		}
	}
}

// overdue is a queue of cursors. One that is taken out in the middle leaves its place behind, which means nothing by its number.
type overdue struct {
	list  []overdueCursor
	start int
	last  uint64
}

type overdueCursor struct {
	c      *cursor
	number uint64 // c.due, if it is still here
	since  uint64 // when it was looked at, in elapsed milliseconds
}

// front is the first one and since when it has been here, nil if there is none.
func (q *overdue) front() (c *cursor, since uint64) {
	for q.start < len(q.list) {
		if x := &q.list[q.start]; x.c.due == x.number {
			return x.c, x.since
		}
		q.pop()
	}
	return nil, 0
}

// pop takes the front out.
func (q *overdue) pop() {
	q.list[q.start] = overdueCursor{}
	if q.start++; q.start == len(q.list) {
		q.list, q.start = q.list[:0], 0
	}
}

func (q *overdue) put(c *cursor, since uint64) {
	if q.start > 64 && q.start > len(q.list)/2 {
		n := copy(q.list, q.list[q.start:])
		clear(q.list[n:])
		q.list, q.start = q.list[:n], 0
	}
	q.list = append(q.list, q.number(c, since))
}

// putFirst puts one before all, in the heap as well.
func (q *overdue) putFirst(c *cursor) {
	if q.start == 0 {
		q.list = slices.Insert(q.list, 0, overdueCursor{})
		q.start = 1
	}
	q.start--
	q.list[q.start] = q.number(c, 0)
}

func (q *overdue) number(c *cursor, since uint64) overdueCursor {
	q.last++
	c.due = q.last
	return overdueCursor{c, q.last, since}
}
