package shard

import (
	"cmp"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/model"
)

// Index is the last index of Applied, Time that of the last command, Last the last seq that was given.
func (m *Machine) Index() uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.index
}

func (m *Machine) Time() int64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.time
}

func (m *Machine) LastSeq() uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.last.seq
}

// Topic finds a topic by its id, Find by what it has. Topics lists all, by address and selector, each as it is when it is its turn: a command may come in between.
func (m *Machine) Topic(id uint64) (Topic, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.topicsByID[id].describeIfExists()
}

func (m *Machine) FindTopic(view View) (Topic, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.topics[view].describeIfExists()
}

func (t *topic) describeIfExists() (Topic, bool) {
	if t == nil {
		return Topic{}, false
	}
	return t.describe(), true
}

func (m *Machine) Topics() []Topic {
	m.mu.RLock()
	views := slices.Collect(maps.Keys(m.topics))
	m.mu.RUnlock()
	slices.SortFunc(views, View.compare)
	list := make([]Topic, 0, len(views))
	m.inChunks(len(views), func(i int) {
		if t := m.topics[views[i]]; t != nil {
			list = append(list, t.describe())
		}
	}, nil)
	return list
}

// readChunkSize is how many topics or cursors are described at a time: Apply waits for no more.
const readChunkSize = 256

// inChunks calls one for each number below n with the lock held, and between with none, after every slice of them.
func (m *Machine) inChunks(n int, one func(i int), between func()) {
	for i := 0; i < n; {
		m.mu.RLock()
		for end := min(n, i+readChunkSize); i < end; i++ {
			one(i)
		}
		m.mu.RUnlock()
		if between != nil {
			between()
		}
	}
}

func (t *topic) describe() Topic {
	return Topic{ID: t.id, View: t.view, Head: t.head, Trimmed: t.trimmed, Floor: t.floor(), Stored: t.stored(),
		Cursors: len(t.cursors)}
}

// Cursor finds a subscription's cursor. Cursors lists all, by id, each as it is when it is its turn: a command may come in between.
func (m *Machine) Cursor(sub uint64) (Cursor, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil {
		return Cursor{}, false
	}
	return c.describe(), true
}

func (m *Machine) Cursors() []Cursor {
	subs := m.Subs()
	list := make([]Cursor, 0, len(subs))
	m.eachCursor(subs, func(some []Cursor) { list = append(list, some...) })
	return list
}

// TopicOf is the topic that a subscription is on. It is for what is asked with every message: a Cursor is much to copy.
func (m *Machine) TopicOf(sub uint64) (topic uint64, ok bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil {
		return 0, false
	}
	return c.topic.id, true
}

// Subs lists the subscriptions that have a cursor, by id.
func (m *Machine) Subs() []uint64 {
	m.mu.RLock()
	subs := slices.Collect(maps.Keys(m.cursors))
	m.mu.RUnlock()
	slices.Sort(subs)
	return subs
}

// eachCursor calls fn with the cursors that there still are, slice by slice, without the lock. What fn gets is good until it returns.
func (m *Machine) eachCursor(subs []uint64, fn func([]Cursor)) {
	var list []Cursor
	m.inChunks(len(subs), func(i int) {
		if c := m.cursors[subs[i]]; c != nil {
			list = append(list, c.describe())
		}
	}, func() {
		fn(list)
		list = list[:0]
	})
}

func (c *cursor) describe() Cursor {
	d := Cursor{Sub: c.sub, Topic: c.topic.id, View: c.topic.view, Owner: c.owner, Name: c.name, Limits: c.limits,
		Gen: c.gen, Shared: c.shared, Holders: slices.Clone(c.holders), HighWaterMark: c.highWaterMark, Start: c.start, Floor: c.floor, Ranges: len(c.ranges),
		Backlog: c.backlog(), Acked: c.acked, ByCause: c.dropped, Gap: c.gap.describe(), LostSince: c.lostSince, Status: c.status,
		Throughput: c.throughput(), End: c.end(), SuspendCause: c.suspension.cause, SuspendedAt: c.suspension.time, Missed: c.missed()}
	d.ByCause[d.SuspendCause] = d.ByCause[d.SuspendCause].Add(d.Missed)
	for _, t := range d.ByCause {
		d.Dropped = d.Dropped.Add(t)
	}
	return d
}

// IdleCursors calls fn with the shared cursors that have no backlog and no holders, and the last seq of their topics.
func (m *Machine) IdleCursors(fn func(c Cursor, head uint64)) {
	subs := m.Subs()
	m.inChunks(len(subs), func(i int) {
		if c := m.cursors[subs[i]]; c != nil && c.shared && len(c.holders) == 0 && c.backlog().Messages == 0 {
			fn(c.describe(), c.topic.head.Seq)
		}
	}, nil)
}

// Backlog is what a subscription has neither confirmed nor given up.
func (m *Machine) Backlog(sub uint64) (Totals, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil {
		return Totals{}, false
	}
	return c.backlog(), true
}

// Usage is what a subscription has neither confirmed nor given up, and its limits.
func (m *Machine) Usage(sub uint64) (backlog Totals, limits model.Limits, ok bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil {
		return Totals{}, model.Limits{}, false
	}
	return c.backlog(), c.limits, true
}

// AtLimit lists the subscriptions of which it was told that they have reached a limit, and not that they have left it; AtAge those that lose messages to
// max-age, likewise.
func (m *Machine) AtLimit() []uint64 {
	return m.withStatus(func(s *SubscriptionStatus) bool { return s.AtLimit })
}
func (m *Machine) AtMaxAge() []uint64 {
	return m.withStatus(func(s *SubscriptionStatus) bool { return s.AtMaxAge })
}

func (m *Machine) withStatus(match func(*SubscriptionStatus) bool) (subs []uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for sub, c := range m.cursors {
		if match(&c.status) {
			subs = append(subs, sub)
		}
	}
	slices.Sort(subs)
	return subs
}

// Subscribers lists the subscriptions on a topic, by id.
func (m *Machine) Subscribers(topic uint64) []uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	t := m.topicsByID[topic]
	if t == nil {
		return nil
	}
	subs := make([]uint64, len(t.cursors))
	for i, c := range t.cursors {
		subs[i] = c.sub
	}
	return subs
}

// Ranges lists what is settled above a cursor's floor, in order.
func (m *Machine) Ranges(sub uint64) []Settled {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil {
		return nil
	}
	return slices.Clone(c.ranges)
}

// IsSettled says whether a position is confirmed or given up (true also if there is no such cursor).
func (m *Machine) IsSettled(sub, seq uint64) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	return c == nil || c.settled(seq)
}

// OutOfOrder is how many ranges above a cursor's floor are settled, and where the last of them ends.
func (m *Machine) OutOfOrder(sub uint64) (n int, through uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if c := m.cursors[sub]; c != nil && len(c.ranges) > 0 {
		return len(c.ranges), c.ranges[len(c.ranges)-1].Through
	}
	return 0, 0
}

// Attempts returns the number of unsuccessful deliveries that routers have reported for a message (Fail.Count).
func (m *Machine) Attempts(sub, seq uint64) uint32 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if c := m.cursors[sub]; c != nil {
		if i, ok := c.findFailed(seq); ok {
			return c.failed[i].count
		}
	}
	return 0
}

// Failures returns the number of a message's deliveries that count toward max-deliveries (Fail.Failures).
func (m *Machine) Failures(sub, seq uint64) uint32 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if c := m.cursors[sub]; c != nil {
		if i, ok := c.findFailed(seq); ok {
			return c.failed[i].failures &^ deadLetterFlags
		}
	}
	return 0
}

// FirstFailing is the first message of a backlog that has failed so often at least, and how often; 0, 0 if there is none.
func (m *Machine) FirstFailing(sub uint64, minimum uint32) (seq uint64, count uint32) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if c := m.cursors[sub]; c != nil {
		for _, f := range c.failed {
			if f.failures >= minimum && f.failures&deadLetterFlags == 0 {
				return f.seq, f.failures
			}
		}
	}
	return 0, 0
}

// AnnotationVersion says how often the notes of a message have changed; 0: it has none.
func (m *Machine) AnnotationVersion(sub, seq uint64) uint32 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if c := m.cursors[sub]; c != nil {
		if i, ok := c.findFailed(seq); ok {
			return c.failed[i].annotationVersion
		}
	}
	return 0
}

// AnnotatedFrom lists the messages from seq on that have notes, in order.
func (m *Machine) AnnotatedFrom(sub, seq uint64) (seqs []uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if c := m.cursors[sub]; c != nil {
		i, _ := c.findFailed(seq)
		for _, f := range c.failed[i:] {
			if f.annotationVersion > 0 {
				seqs = append(seqs, f.seq)
			}
		}
	}
	return seqs
}

// Stream finds a lane by its id, FindLane by its router's incarnation; Lanes lists all, by id.
func (m *Machine) Stream(id uint64) (PublishStream, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return describeStream(m.streams[id])
}

func (m *Machine) FindStream(router string, boot uint64) (PublishStream, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return describeStream(m.streamsByOwner[streamOwner{router, boot}])
}

func describeStream(l *publishStream) (PublishStream, bool) {
	if l == nil {
		return PublishStream{}, false
	}
	return l.describe(), true
}

func (m *Machine) Streams() []PublishStream {
	m.mu.RLock()
	defer m.mu.RUnlock()
	list := make([]PublishStream, 0, len(m.streams))
	for _, l := range m.streams {
		list = append(list, l.describe())
	}
	slices.SortFunc(list, func(a, b PublishStream) int { return cmp.Compare(a.ID, b.ID) })
	return list
}

// Refusals lists the refused numbers of a lane that its router has not acknowledged, in order.
func (m *Machine) Refusals(stream uint64) []Refused {
	m.mu.RLock()
	defer m.mu.RUnlock()
	l := m.streams[stream]
	if l == nil {
		return nil
	}
	list := slices.Clone(l.refused)
	for i := range list {
		list[i].Refusal = proto.CloneOf(list[i].Refusal)
	}
	return list
}
