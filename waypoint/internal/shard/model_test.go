package shard

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// reference is a naive model of a shard. It records the outcome of every message for every cursor.
type reference struct {
	now        int64
	page       uint64 // the last dedup page
	pageBefore uint64 // page before the current command
	seq        uint64
	feedID     uint64
	streamID   uint64
	feeds      map[View]*modelFeed
	cursors    map[uint64]*modelCursor
	streams    map[uint64]*modelStream
	pages      map[uint64]*modelPage

	modelTransactions
}

type modelFeed struct {
	id       uint64
	forkOf   uint64 // the feed that this one was forked from, or 0
	view     View
	created  uint64 // the shard's last seq when the feed was created
	begin    uint64 // created, or the seq to which the feed was extended backward
	base     Totals // the totals at begin
	messages []modelMessage
}

type modelMessage struct {
	seq     uint64
	time    int64
	expires int64
	size    int
	payload []byte
	shared  bool
	address string       // in the feed of a pattern
	parts   *modelUpload // the tail, if any
	copy    Copy
	at      Totals
	deleted bool
}

type modelCursor struct {
	sub          uint64
	feed         *modelFeed
	limits       model.Limits
	gen          uint64
	holders      []Holder
	shared       bool
	mark         uint64
	start        int // number of the feed's messages before the cursor was created
	settled      map[uint64]model.Cause
	failed       map[uint64]uint32
	annotations  map[uint64]modelAnnotations
	unacked      []modelDrop
	gapVersion   uint64
	lastSeek     modelDrop // the gap version before it, and its target
	status       SubscriptionStatus
	name         string
	suspendCause model.Cause // 0 if not suspended
	suspendedAt  uint64      // the last seq received before the suspension

	log           modelDropLog
	loggedThrough uint64 // the last seq that logDroppedWhileSuspended has seen in this suspension

	retains bool
	seeks   uint64
	since   uint64                  // it has received every later message, in some generation
	skipped [model.NumCauses]Totals // dropped by the last seek, which also sets start
}

// misses reports whether a message follows the cursor's suspension.
func (k *modelCursor) misses(seq uint64) bool { return k.suspendCause != 0 && seq > k.suspendedAt }

type modelAnnotations struct {
	version     uint32
	annotations string
}

type modelDrop struct {
	entry, version, seq uint64
	cause               model.Cause
	size                int
}

type modelStream struct {
	id      uint64
	owner   streamOwner
	last    uint64
	active  int64
	fence   uint64
	refused map[uint64]*pb.Refusal
	uploads map[uint64]*modelUpload
}

// modelUpload is an upload or a tail: its parts ID and the sizes of its parts.
type modelUpload struct {
	id    uint64
	parts []int
}

func (u *modelUpload) bytes() (n int) {
	if u != nil {
		for _, size := range u.parts {
			n += size
		}
	}
	return n
}

func newModel() *reference {
	return &reference{feeds: make(map[View]*modelFeed), cursors: make(map[uint64]*modelCursor), streams: make(map[uint64]*modelStream),
		pages: make(map[uint64]*modelPage)}
}

// apply applies a command. Its ranges must be consistent, but may overlap settled messages.
func (m *reference) apply(c *Command, index uint64, now int64) {
	m.pageBefore = m.page
	m.now = now
	for _, x := range c.OpenStream {
		m.stream(streamOwner{x.Router, x.Incarnation}).active = now
	}
	for _, id := range c.DeleteStream {
		delete(m.streams, id)
	}
	for _, x := range c.CreateCursor {
		m.createCursor(x)
	}
	for _, sub := range c.Share {
		if k := m.cursors[sub]; k != nil && !k.shared {
			k.shared = true
			for i := range k.holders {
				k.holders[i].Gen = 0
			}
		}
	}
	for _, sub := range c.DeleteCursor {
		m.deleteCursor(sub)
	}
	for _, x := range c.SetLimits {
		if k := m.cursors[x.Sub]; k != nil {
			k.limits = x.Limits
		}
	}
	for _, x := range c.Attach {
		if k := m.cursors[x.Sub]; k != nil && !k.shared && x.Gen > k.gen {
			k.gen, k.holders, k.mark = x.Gen, []Holder{{x.Router, x.Incarnation, x.Gen}}, max(k.mark, x.HighWaterMark)
		}
	}
	for _, x := range c.Detach {
		k := m.cursors[x.Sub]
		if k == nil || k.shared || !slices.ContainsFunc(k.holders, func(h Holder) bool { return h.Gen == x.Gen }) {
			continue
		}
		k.holders = nil // there is one at most
		if x.HighWaterMark != 0 {
			k.mark = min(k.mark, x.HighWaterMark) // the generator never goes below the floor
		}
	}
	for _, x := range c.JoinShared {
		if k := m.cursors[x.Sub]; k != nil && k.shared {
			k.holders, k.mark = append(without(k.holders, x),
				Holder{Router: x.Router, Incarnation: x.Incarnation}), max(k.mark, x.HighWaterMark)
		}
	}
	for _, x := range c.LeaveShared {
		if k := m.cursors[x.Sub]; k != nil && k.shared {
			left := without(k.holders, (*JoinShared)(x))
			if len(left) == 0 && len(k.holders) > 0 && x.HighWaterMark != 0 {
				k.mark = min(k.mark, x.HighWaterMark)
			}
			k.holders = left
		}
	}
	for _, x := range c.AckRefusals {
		if l := m.streams[x.Stream]; l != nil {
			l.active = now
			maps.DeleteFunc(l.refused, func(n uint64, _ *pb.Refusal) bool { return n <= x.Through })
		}
	}
	for _, x := range c.Ack {
		m.settle(x.Sub, x.Ranges, 0, index)
	}
	for _, x := range c.FailDelivery {
		if k := m.cursors[x.Sub]; k != nil && slices.Contains(k.pending(), x.Seq) {
			k.failed[x.Seq] = max(k.failed[x.Seq], x.Failures)
		}
	}
	for _, x := range c.Annotate {
		if k := m.cursors[x.Sub]; k != nil && slices.Contains(k.pending(), x.Seq) {
			k.annotations[x.Seq] = modelAnnotations{k.annotations[x.Seq].version + 1, string(x.Annotations)}
		}
	}
	for _, x := range c.Rejected {
		m.settle(x.Sub, x.Ranges, model.CauseRejected, index)
	}
	for _, x := range c.Drop {
		m.settle(x.Sub, x.Ranges, x.Cause, index)
	}
	for _, x := range c.AckGap {
		if k := m.cursors[x.Sub]; k != nil {
			k.unacked = slices.DeleteFunc(k.unacked, func(drop modelDrop) bool { return drop.version <= x.Version })
		}
	}
	for _, sub := range c.ResumeCursor {
		if k := m.cursors[sub]; k != nil && k.suspendCause != 0 {
			cause, from := k.suspendCause, k.suspendedAt+1
			k.suspendCause = 0
			logged := maps.Clone(k.log.entries) // it has the missed messages already
			m.settle(sub, []Range{{From: from, Through: m.seq}}, cause, index)
			k.log.entries = logged
		}
	}
	for _, x := range c.RaiseHighWaterMark {
		if k := m.cursors[x.Sub]; k != nil {
			k.mark = max(k.mark, x.HighWaterMark)
		}
	}
	each(c.Prepend, m.prepend)
	for _, x := range c.Seek {
		m.seek(x, index)
	}
	for _, x := range c.Trim {
		m.trim(x)
	}
	for _, x := range c.AbortUpload {
		if l := m.streams[x.Stream]; l != nil {
			l.active = now
			delete(l.uploads, x.Upload)
		}
	}
	for _, number := range c.DeleteDedupPage {
		delete(m.pages, number)
	}
	m.publishAll(c.Publish, index, now)
	for _, x := range c.EndTransaction {
		m.endTransaction(x, now)
	}
	each(c.Redeliver, m.redeliver)
	for _, x := range c.SuspendCursor {
		if k := m.cursors[x.Sub]; k != nil && k.suspendCause == 0 {
			k.suspendCause, k.suspendedAt = x.Cause, x.At.Seq
			k.loggedThrough = 0
			maps.DeleteFunc(k.failed, func(seq uint64, _ uint32) bool { return k.misses(seq) })
			maps.DeleteFunc(k.annotations, func(seq uint64, _ modelAnnotations) bool { return k.misses(seq) })
		}
	}
	for _, x := range c.Evict {
		m.settle(x.Sub, x.Ranges, x.Cause, index)
	}
	m.logDroppedWhileSuspended()
	each(c.EditDrops, m.editDrops)
	for _, x := range c.Part {
		m.part(x, now)
	}
	for _, x := range c.SetStatus {
		if k := m.cursors[x.Sub]; k != nil {
			k.status = x.Status
		}
	}
	for _, x := range c.Rename {
		if k := m.cursors[x.Sub]; k != nil {
			k.name = string(x.Name)
		}
	}
}

// without returns the holders other than x's router.
func without(holders []Holder, x *JoinShared) []Holder {
	return slices.DeleteFunc(slices.Clone(holders), func(h Holder) bool { return h.Router == x.Router && h.Incarnation == x.Incarnation })
}

func (m *reference) stream(owner streamOwner) *modelStream {
	for _, l := range m.streams {
		if l.owner == owner {
			return l
		}
	}
	m.streamID++
	l := &modelStream{id: m.streamID, owner: owner, refused: make(map[uint64]*pb.Refusal), uploads: make(map[uint64]*modelUpload)}
	m.streams[l.id] = l
	return l
}

func (m *reference) createCursor(x CreateCursor) {
	if m.cursors[x.Sub] != nil {
		return
	}
	t := m.feeds[x.view()]
	if t == nil {
		m.feedID++
		t = &modelFeed{id: m.feedID, view: x.view(), created: m.seq, begin: m.seq, base: m.retained()}
		m.feeds[x.view()] = t
	}
	m.cursors[x.Sub] = &modelCursor{sub: x.Sub, feed: t, name: x.Name, limits: x.Limits, start: len(t.messages),
		since: t.head(), retains: x.Owner == model.RetentionOwner, log: modelDropLog{entries: make(map[uint64]loggedDrop)},
		settled: make(map[uint64]model.Cause), failed: make(map[uint64]uint32), annotations: make(map[uint64]modelAnnotations)}
}

func (m *reference) deleteCursor(sub uint64) {
	k := m.cursors[sub]
	if k == nil {
		return
	}
	delete(m.cursors, sub)
	if len(m.cursorsOf(k.feed)) == 0 {
		delete(m.feeds, k.feed.view)
		maps.DeleteFunc(m.pages, func(_ uint64, page *modelPage) bool { return len(m.feedsUsing(page.keySet)) == 0 })
	}
}

// cursorsOf returns a feed's cursors, sorted by ID.
func (m *reference) cursorsOf(t *modelFeed) []*modelCursor {
	var list []*modelCursor
	for _, sub := range slices.Sorted(maps.Keys(m.cursors)) {
		if m.cursors[sub].feed == t {
			list = append(list, m.cursors[sub])
		}
	}
	return list
}

func (m *reference) settle(sub uint64, ranges []Range, cause model.Cause, index uint64) {
	k := m.cursors[sub]
	if k == nil {
		return
	}
	for _, r := range ranges {
		for _, x := range k.feed.messages[k.start:] {
			if _, done := k.settled[x.seq]; done || x.seq < r.From || x.seq > r.Through {
				continue
			}
			if k.misses(x.seq) && cause != model.CauseElsewhere {
				continue
			}
			k.settled[x.seq] = cause
			m.logDrop(k, x, cause)
			delete(k.failed, x.seq)
			delete(k.annotations, x.seq)
			if cause != 0 && cause.Reported() && !k.retains {
				k.gapVersion++
				k.unacked = append(k.unacked, modelDrop{index, k.gapVersion, x.seq, cause, x.size})
			}
		}
	}
}

func (m *reference) trim(x Trim) {
	for _, t := range m.feeds {
		if t.id != x.Feed {
			continue
		}
		for i := range t.messages {
			y := &t.messages[i]
			if y.seq < x.Range.From || y.seq > x.Range.Through {
				continue
			}
			needed := slices.ContainsFunc(m.cursorsOf(t), func(k *modelCursor) bool {
				_, done := k.settled[y.seq]
				return i >= k.start && !done && !k.misses(y.seq)
			})
			y.deleted = y.deleted || !needed
		}
	}
}

func (m *reference) part(x Part, now int64) {
	l := m.streams[x.Stream]
	if l == nil {
		return
	}
	l.active = now
	u := l.uploads[x.Upload]
	if x.Offset != uint64(u.bytes()) {
		return
	}
	if u == nil {
		m.seq++
		u = &modelUpload{id: m.seq}
		l.uploads[x.Upload] = u
	}
	u.parts = append(u.parts, len(x.Payload))
}

// parts returns the live uploads and tails by parts ID.
func (m *reference) parts() map[uint64]*modelUpload {
	all := make(map[uint64]*modelUpload)
	for _, p := range m.prepared {
		if len(p.payload) > 0 {
			all[p.parts] = &modelUpload{id: p.parts, parts: []int{len(p.payload)}}
		}
	}
	for _, l := range m.streams {
		for _, u := range l.uploads {
			all[u.id] = u
		}
	}
	for _, t := range m.feeds {
		for _, x := range t.messages {
			if x.parts != nil && !x.deleted {
				all[x.parts.id] = x.parts
			}
		}
	}
	return all
}

func (m *reference) publish(p StreamPublish, now int64) {
	l := m.streams[p.Stream]
	if l == nil {
		return
	}
	l.active = now
	if p.Number != l.last+1 {
		return
	}
	l.last++
	u := l.uploads[p.Upload]
	delete(l.uploads, p.Upload)
	if (p.Decision == DecisionStore || p.Decision == DecisionStoreSelected) && uint64(u.bytes()) != p.TailSize {
		p.Decision = DecisionVoid
	}
	switch p.Decision {
	case DecisionRefuse:
		l.refused[p.Number] = p.Refusal
	case DecisionVoid:
		l.refused[p.Number] = &pb.Refusal{Reason: uint32(model.ReasonCanceled)}
	case DecisionDuplicate:
		if !slices.ContainsFunc(slices.Collect(maps.Values(m.feeds)),
			func(t *modelFeed) bool {
				return model.Subscribes(t.view.Address, p.Address) && m.isDuplicate(t, p.Key)
			}) {
			l.refused[p.Number] = &pb.Refusal{Reason: uint32(model.ReasonCanceled)}
		}
	case DecisionStore, DecisionStoreSelected:
		m.store(p, u, now)
	}
}

// store stores a publish whose tail is u.
func (m *reference) store(p StreamPublish, u *modelUpload, now int64) {
	targets := m.targets(p)
	size := len(p.Payload) + u.bytes()
	if len(targets) > 0 {
		m.seq++
	}
	for _, k := range targets {
		t, address := k.feed, ""
		if t.view.Address != p.Address || t.view.Sub != 0 {
			address = p.Address
		}
		t.messages = append(t.messages, modelMessage{seq: m.seq, time: now, expires: p.Expiry.Deadline(now, nil),
			size: size, payload: p.Payload, shared: len(targets) > 1, address: address, parts: u, at: t.total().Add(Size(size))})
		m.remember(t, p.Key, k.page, now)
	}
}

type modelTarget struct {
	feed *modelFeed
	page DedupWindow
}

// targets returns the feeds that store a publish, in order.
func (m *reference) targets(p StreamPublish) (list []modelTarget) {
	if t := m.feeds[Unfiltered(p.Address)]; t != nil && p.Decision == DecisionStore {
		list = append(list, modelTarget{feed: t})
		if p.Key != nil {
			list[0].page = p.Key.Page
		}
	}
	last := uint64(0)
	for _, x := range p.FilteredFeeds {
		for _, t := range m.feeds {
			if t.id == x.Feed && t.id > last && model.Subscribes(t.view.Address, p.Address) && t.view != Unfiltered(p.Address) {
				list, last = append(list, modelTarget{t, x.Page}), t.id
			}
		}
	}
	return list
}

func (t *modelFeed) total() Totals {
	if len(t.messages) == 0 {
		return t.base
	}
	return t.messages[len(t.messages)-1].at
}

// head returns the seq of the last message, or the feed's start.
func (t *modelFeed) head() uint64 {
	if len(t.messages) == 0 {
		return t.created
	}
	return max(t.created, t.messages[len(t.messages)-1].seq)
}

// span returns the range from the message with index i through that with index j.
func (t *modelFeed) span(i, j int) Range {
	r := Range{From: t.messages[i].seq, Through: t.messages[j].seq, Before: t.base, After: t.messages[j].at}
	if i > 0 {
		r.Before = t.messages[i-1].at
	}
	return r
}

// pending returns the seqs of the backlog.
func (k *modelCursor) pending() []uint64 {
	var seqs []uint64
	for _, x := range k.feed.messages[k.start:] {
		if _, done := k.settled[x.seq]; !done && !k.misses(x.seq) {
			seqs = append(seqs, x.seq)
		}
	}
	return seqs
}

// counts returns the totals by cause, with acknowledged messages at index 0, and the backlog.
func (k *modelCursor) counts() (by [model.NumCauses]Totals, backlog Totals) {
	by = k.skipped
	for _, x := range k.feed.messages[k.start:] {
		if cause, done := k.settled[x.seq]; done {
			by[cause] = by[cause].Add(Size(x.size))
		} else if k.misses(x.seq) {
			by[k.suspendCause] = by[k.suspendCause].Add(Size(x.size))
		} else {
			backlog = backlog.Add(Size(x.size))
		}
	}
	return by, backlog
}
