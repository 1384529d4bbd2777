package shard

import (
	"cmp"
	"iter"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
)

// This file has the Machine's queries about feeds, cursors and publish streams. A feed is an ordered log of messages, and a
// cursor is one subscription's state in a feed. A message is settled for a cursor once it is acknowledged or dropped. Every
// message up to the cursor's floor is settled, and the settled messages above the floor are kept as ranges. doc.go defines the
// other terms.

// Index returns the index of the last Raft entry whose changes are committed to storage, as reported through Applied.
func (m *Machine) Index() uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.index
}

// LastSeq returns the last sequence number that the shard has assigned.
func (m *Machine) LastSeq() uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.last.seq
}

// Time returns the elapsed time (the Raft group's monotonic time in milliseconds) of the last applied command. After Restore, the
// result may be the time of an earlier command, because not every command writes its time to storage.
func (m *Machine) Time() int64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.time
}

// LastMetaRequest returns the highest number among the meta group's requests that the shard has applied (Command.MetaRequest).
func (m *Machine) LastMetaRequest() uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.last.metaRequest
}

// Feed returns the feed with the given ID.
func (m *Machine) Feed(id uint64) (Feed, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.feedsByID[id].describeIfExists()
}

// Needed estimates how many of a feed's messages and bytes its subscriptions still need. It returns the backlog of the cursor
// with the lowest floor. That is a lower bound, because other cursors may still need messages that this cursor has settled.
func (m *Machine) Needed(feed uint64) Totals {
	m.mu.RLock()
	defer m.mu.RUnlock()
	t := m.feedsByID[feed]
	if t == nil || t.heaps[byFloor].top() == nil {
		return Totals{}
	}
	return t.heaps[byFloor].top().backlog()
}

// FindFeed returns the feed of a view (an address or pattern, with an optional selector).
func (m *Machine) FindFeed(view View) (Feed, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.feeds[view].describeIfExists()
}

func (t *feed) describeIfExists() (Feed, bool) {
	if t == nil {
		return Feed{}, false
	}
	return t.describe(), true
}

// Feeds returns all feeds, sorted by address and selector. Commands may be applied during the call, so the result is not a
// consistent snapshot.
func (m *Machine) Feeds() []Feed {
	m.mu.RLock()
	views := slices.Collect(maps.Keys(m.feeds))
	m.mu.RUnlock()
	slices.SortFunc(views, View.compare)
	list := make([]Feed, 0, len(views))
	inChunks(m, views, func(view View) {
		if t := m.feeds[view]; t != nil {
			list = append(list, t.describe())
		}
	})
	return list
}

// FeedIDs returns the IDs of all feeds, in no particular order. It is much cheaper than Feeds. The caller owns the slice.
func (m *Machine) FeedIDs() []uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return slices.Collect(maps.Keys(m.feedsByID))
}

// readChunkSize is the number of feeds or cursors that a listing visits before releasing the lock, which bounds how long Apply
// waits.
const readChunkSize = 256

// inChunks calls visit for each key with the read lock held. It releases the lock after every chunk.
func inChunks[K any](m *Machine, keys []K, visit func(K)) {
	for chunk := range slices.Chunk(keys, readChunkSize) {
		m.mu.RLock()
		each(chunk, visit)
		m.mu.RUnlock()
	}
}

// eachCursor calls fn for the cursors in subs that still exist. It holds the read lock during each call, and releases the lock
// after every chunk.
func (m *Machine) eachCursor(subs []uint64, fn func(*cursor)) {
	inChunks(m, subs, func(sub uint64) {
		if c := m.cursors[sub]; c != nil {
			fn(c)
		}
	})
}

func (t *feed) describe() Feed {
	hole, _ := t.holes.last()
	var largestMessage uint64
	if c := t.heaps[byMaxBytes].top(); c != nil {
		largestMessage = c.largestMessage()
	}
	return Feed{ID: t.id, View: t.view, Head: t.head, Trimmed: t.trimmed, Floor: t.floor(), Stored: t.stored(),
		Cursors: len(t.cursors), Holes: t.holes.len(), Contiguous: t.contiguousAfter(), LastHole: max(hole.Through, t.trimmed.Seq),
		LargestMessage: largestMessage}
}

// Cursor returns a subscription's cursor.
func (m *Machine) Cursor(sub uint64) (Cursor, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil {
		return Cursor{}, false
	}
	return c.describe(), true
}

// Cursors yields all cursors, sorted by subscription ID. As with Feeds, the result is not a consistent snapshot. Only
// readChunkSize cursors are held in memory at a time. The loop's body may call the Machine.
func (m *Machine) Cursors() iter.Seq[Cursor] {
	return m.CursorsExcept(func(uint64, bool) bool { return false })
}

// CursorsExcept is like Cursors, but lets the caller omit subscriptions that are caught up, which saves building their Cursor
// values. A subscription is caught up if it has acknowledged every message that it received, has never been moved by a seek, and
// is not paused, suspended or removed. skip is called for each such subscription, which is omitted if skip returns true. hasAcked
// says whether the subscription has acknowledged at least one message. skip runs with the lock held and must not call the
// Machine.
func (m *Machine) CursorsExcept(skip func(sub uint64, hasAcked bool) bool) iter.Seq[Cursor] {
	return func(yield func(Cursor) bool) {
		var chunk []Cursor
		for subs := range slices.Chunk(m.Subs(), readChunkSize) {
			chunk = chunk[:0]
			m.eachCursor(subs, func(c *cursor) {
				if !c.isCaughtUp() || !skip(c.sub, c.acknowledged.Messages > 0) {
					chunk = append(chunk, c.describe())
				}
			})
			for i := range chunk {
				if !yield(chunk[i]) {
					return
				}
			}
		}
	}
}

func (c *cursor) isCaughtUp() bool {
	hasAckedAll := c.start.Totals.Add(c.acknowledged) == c.feed.head.Totals
	isRunning := c.suspension.cause == 0 && c.status.Paused == 0 && !c.status.Removed
	return hasAckedAll && isRunning && c.seeks.count == 0 && !c.isHistory()
}

// FeedOf returns the ID of a subscription's feed. Unlike Machine.Cursor, FeedOf is cheap enough to call per message.
func (m *Machine) FeedOf(sub uint64) (feed uint64, ok bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil {
		return 0, false
	}
	return c.feed.id, true
}

// Subs returns the sorted IDs of the subscriptions that have a cursor.
func (m *Machine) Subs() []uint64 {
	m.mu.RLock()
	subs := slices.Collect(maps.Keys(m.cursors))
	m.mu.RUnlock()
	slices.Sort(subs)
	return subs
}

func (c *cursor) describe() Cursor {
	d := Cursor{Sub: c.sub, Feed: c.feed.id, View: c.feed.view, Owner: c.owner, Payer: c.payer, Name: c.name, Limits: c.limits,
		BoundQueue: c.boundQueue,
		Gen:        c.gen, Shared: c.shared, Holders: slices.Clone(c.holders), HighWaterMark: c.highWaterMark, PriorityMarks: c.priorities.marks(),
		Start: c.start, Floor: c.floor, Ranges: c.ranges.len(),
		Backlog: c.backlog(), Acknowledged: c.acknowledged, Causes: c.losses(), LimitDropsSince: c.limitDropsSince, Status: c.status,
		Gap: c.gap.describe(c.unknownGap), GapTotalByCause: c.gap.totals, AckedAt: c.ackedAt,
		Throughput: c.throughput(), End: c.end(), SuspendCause: c.suspension.cause, SuspendedAt: c.suspension.time,
		DroppedWhileSuspended: c.droppedWhileSuspended(),
		Seeks:                 c.seeks.count, LastSeekID: c.seeks.lastID, ReplayEnd: c.seeks.lastHead, Definition: c.definition,
		StartAdjusted: c.seeks.adjusted, BindingVersion: c.bindingVersion}
	d.StoredAddresses = c.storedAddresses()
	d.DiskBytes = c.diskBytes()
	d.Recoverable = c.recoverable()
	d.Forwarded = c.forwarder.id != 0
	d.Absent = c.isAbsent()
	d.Superseded = c.dropped[model.CauseSuperseded].Messages
	d.earlierLosses = c.seeks.earlierLosses
	for _, t := range d.Causes {
		d.Dropped = d.Dropped.Add(t)
	}
	return d
}

// losses returns Cursor.Causes.
func (c *cursor) losses() [model.NumCauses]Totals {
	losses := c.dropped
	// A suspended cursor drops every new message, but adds these drops to c.dropped only when it resumes. The messages are
	// already lost, so include them here.
	losses[c.suspension.cause] = losses[c.suspension.cause].Add(c.droppedWhileSuspended())
	// Leave out the two causes that are no loss to this subscription. A message with CauseElsewhere was meant for another
	// subscription. A superseded message was replaced by a newer message, and is reported separately.
	losses[model.CauseElsewhere] = Totals{}
	losses[model.CauseSuperseded] = Totals{}
	for cause, earlier := range c.seeks.earlierLosses {
		losses[cause] = losses[cause].Add(earlier)
	}
	return losses
}

// EmptyQueues calls fn with each queue among subs that has neither a backlog nor recoverable messages, and with the seq of the
// head of the queue's feed. fn runs with the lock held and must not call the Machine.
func (m *Machine) EmptyQueues(subs []uint64, fn func(c Cursor, head uint64)) {
	m.eachCursor(subs, func(c *cursor) {
		if c.isQueue() && c.backlog().Messages == 0 && c.recoverable().Messages == 0 {
			fn(c.describe(), c.feed.head.Seq)
		}
	})
}

// Backlog returns the totals of a subscription's unsettled messages.
func (m *Machine) Backlog(sub uint64) (Totals, bool) {
	backlog, _, ok := m.Usage(sub)
	return backlog, ok
}

// Usage returns a subscription's backlog and the limits that currently apply to it. If low disk space has imposed a lower
// max-bytes on the subscription, limits has that lower value (Cursor.SizeLimits).
func (m *Machine) Usage(sub uint64) (backlog Totals, limits model.Limits, ok bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil {
		return Totals{}, model.Limits{}, false
	}
	return c.backlog(), c.sizeLimits(), true
}

// AtLimit returns the sorted IDs of the subscriptions whose last reported status is that they are at a limit
// (SubscriptionStatus.AtLimit).
func (m *Machine) AtLimit() []uint64 {
	return m.subsWhere(func(c *cursor) bool { return c.status.AtLimit })
}

// AtMaxAge returns the sorted IDs of the subscriptions whose last reported status is that they drop messages for max-age
// (SubscriptionStatus.AtMaxAge).
func (m *Machine) AtMaxAge() []uint64 {
	return m.subsWhere(func(c *cursor) bool { return c.status.AtMaxAge })
}

// subsWhere returns the sorted IDs of the subscriptions whose cursor matches. It scans all cursors.
func (m *Machine) subsWhere(match func(*cursor) bool) (subs []uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for sub, c := range m.cursors {
		if match(c) {
			subs = append(subs, sub)
		}
	}
	slices.Sort(subs)
	return subs
}

// Subscribers returns the sorted IDs of a feed's subscriptions.
func (m *Machine) Subscribers(feed uint64) []uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	t := m.feedsByID[feed]
	if t == nil {
		return nil
	}
	subs := make([]uint64, len(t.cursors))
	for i, c := range t.cursors {
		subs[i] = c.sub
	}
	return subs
}

// NextRange returns the first settled range above a cursor's floor that ends after afterSeq.
func (m *Machine) NextRange(sub, afterSeq uint64) (Range, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil || afterSeq >= c.feed.head.Seq {
		return Range{}, false
	}
	return c.ranges.next(afterSeq + 1)
}

// IsSettled reports whether a message is acknowledged or dropped. It returns true if the subscription has no cursor.
func (m *Machine) IsSettled(sub, seq uint64) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	return c == nil || c.settled(seq)
}

// MayHaveSettledForOthers reports whether a cursor may have settled a message because the message was meant only for other
// subscriptions of the feed. An example is a dead letter that was requeued for one subscription. The cursor records only how many
// such messages it has settled, so the result is true for every seq if that count is nonzero. A seek resets the count, so the
// result is also true for every message that was stored before the last seek.
func (m *Machine) MayHaveSettledForOthers(sub, seq uint64) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	return c == nil || seq <= c.seeks.lastHead || c.dropped[model.CauseElsewhere].Add(c.suspension.elsewhere).Messages > 0
}

// LastSettled returns the seq at which the last settled range above a cursor's floor ends, or 0 if there is none.
func (m *Machine) LastSettled(sub uint64) uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if c := m.cursors[sub]; c != nil {
		last, _ := c.ranges.last()
		return last.Through
	}
	return 0
}

// failedMessage returns a message's entry in cursor.failed, or the zero value if there is no entry.
func (m *Machine) failedMessage(sub, seq uint64) failedMessage {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if c := m.cursors[sub]; c != nil {
		if f := c.failed.get(seq); f != nil {
			return *f
		}
	}
	return failedMessage{}
}

// Attempts returns the number of unsuccessful deliveries of a message. The result is the higher of two counts: the count that
// routers have reported (FailDelivery.Count), and the attempts that seeks have added. A seek adds an attempt when it puts a
// delivered message back into the backlog.
func (m *Machine) Attempts(sub, seq uint64) (n uint32) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil {
		return 0
	}
	if f := c.failed.get(seq); f != nil {
		n = f.count
	}
	return max(n, c.seeks.rewinds.count(seq))
}

// Failures returns the number of a message's deliveries that count toward max-deliveries (FailDelivery.Failures).
func (m *Machine) Failures(sub, seq uint64) uint32 {
	return m.failedMessage(sub, seq).failures &^ deadLetterFlags
}

// AnnotationVersion returns how many times a message's annotations have been set, or 0 without annotations.
func (m *Machine) AnnotationVersion(sub, seq uint64) uint32 {
	return m.failedMessage(sub, seq).annotationVersion
}

// HasAnnotations reports whether any message in a subscription's backlog has annotations.
func (m *Machine) HasAnnotations(sub uint64) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	return c != nil && c.failed.annotated > 0
}

// Stream returns the publish stream with the given ID.
func (m *Machine) Stream(id uint64) (PublishStream, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return describeStream(m.streams[id])
}

// FindStream returns the publish stream of a router incarnation.
func (m *Machine) FindStream(router string, incarnation uint64) (PublishStream, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return describeStream(m.streamsByOwner[streamOwner{router, incarnation}])
}

func describeStream(s *publishStream) (PublishStream, bool) {
	if s == nil {
		return PublishStream{}, false
	}
	return s.describe(), true
}

// Streams returns all publish streams, sorted by ID.
func (m *Machine) Streams() []PublishStream {
	m.mu.RLock()
	defer m.mu.RUnlock()
	list := make([]PublishStream, 0, len(m.streams))
	for _, s := range m.streams {
		list = append(list, s.describe())
	}
	slices.SortFunc(list, func(a, b PublishStream) int { return cmp.Compare(a.ID, b.ID) })
	return list
}

// Refusals returns the refusals of a stream that its router has not acknowledged, in order.
func (m *Machine) Refusals(stream uint64) []Refused {
	m.mu.RLock()
	defer m.mu.RUnlock()
	s := m.streams[stream]
	if s == nil {
		return nil
	}
	list := slices.Clone(s.refused)
	for i := range list {
		list[i].Refusal = proto.CloneOf(list[i].Refusal)
	}
	return list
}
