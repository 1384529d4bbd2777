package shard

import (
	"errors"
	"fmt"

	"github.com/posthouse/posthouse/storage"
)

// Restore reads everything but the messages from storage, and forgets what it knew. It takes a seek for each topic.
func (m *Machine) Restore() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.reset()
	r := restorer{m: m, parts: make(map[uint64]int)}
	if err := r.run(); err != nil {
		m.reset()
		return fmt.Errorf("read the shard's state: %w", err)
	}
	m.index = m.config.State.Applied()
	m.time = m.header.Time
	return nil
}

// restorer rebuilds a Machine's memory. Each step needs those before it.
type restorer struct {
	m       *Machine
	cursors []*cursor      // by sub
	parts   map[uint64]int // how many messages have them
}

func (r *restorer) run() error {
	value, err := r.m.config.State.Get(AppendKey(nil, keyHeader))
	switch {
	case errors.Is(err, storage.ErrNotFound):
	case err != nil:
		return err
	default:
		if err := r.m.header.Decode(value); err != nil {
			return err
		}
	}
	for _, step := range []struct {
		kind KeyKind
		one  func(first, second uint64, value []byte) error
	}{
		{keyTopic, r.topic},
		{keyHole, r.hole},
		{keyTail, r.tail},
		{keyCursor, r.cursor},
		{keyProgress, r.progress},
		{keyRange, r.span},
		{keyDeliveries, r.deliveries},
		{keyAnnotations, r.annotations},
		{keyGap, r.gap},
		{keyStatus, r.status},
		{keyLoss, r.loss},
		{keyStream, r.stream},
		{keyRefusal, r.refusal},
		{keyUpload, r.upload},
		{keyDedupPage, r.dedupPage},
		{keyDedupEntry, r.dedupEntry},
	} {
		if err := scan(r.m.config.State, step.kind, step.one); err != nil {
			return err
		}
		if step.kind == keyHole {
			if err := r.heads(); err != nil {
				return err
			}
		}
	}
	for _, c := range r.cursors {
		c.topic.addCursor(c)
		r.m.rankAge(c, 0)
	}
	for _, t := range r.m.topicsByID {
		t.expiring = t.head.Seq // for all that is known
	}
	r.m.lookAgain()
	return r.m.check()
}

// scan calls fn for each key of a kind, in order.
func scan(state storage.Reader, kind KeyKind, fn func(first, second uint64, value []byte) error) error {
	var failed error
	err := state.Scan(AppendKey(nil, kind), AppendKeyAfter(nil, kind), func(key, value []byte) bool {
		_, first, second, ok := parseKey(key)
		if !ok {
			failed = fmt.Errorf("%w: key %x", storage.ErrCorrupt, key)
			return false
		}
		if failed = fn(first, second, value); failed != nil {
			failed = fmt.Errorf("key %c %d %d: %w", kind, first, second, failed)
			return false
		}
		return true
	})
	if failed != nil {
		return failed
	}
	return err
}

var errOrphan = fmt.Errorf("%w: it belongs to nothing", storage.ErrCorrupt)

func (r *restorer) topic(id, _ uint64, value []byte) error {
	var record TopicRecord
	if err := record.Decode(value); err != nil {
		return err
	}
	view := View{record.Address, record.Selector}
	if r.m.topics[view] != nil {
		return fmt.Errorf("%w: two topics have the same", storage.ErrCorrupt)
	}
	t := newTopic(id, view, Position{Seq: record.TailSeq, Totals: record.Tail})
	r.m.enter(t)
	return nil
}

func (r *restorer) hole(id, from uint64, value []byte) error {
	t := r.m.topicsByID[id]
	if t == nil {
		return errOrphan
	}
	s, err := readSpan(from, value)
	if err != nil {
		return err
	}
	t.holes = append(t.holes, s)
	t.head = Position{Seq: s.Through, Totals: s.After}
	return nil
}

func (r *restorer) tail(id, seq uint64, value []byte) error {
	t := r.m.topicsByID[id]
	if t == nil {
		return errOrphan
	}
	x := partsEntry{number: seq}
	if err := x.Decode(value); err != nil {
		return err
	}
	t.tails = append(t.tails, x)
	if r.parts[x.ID]++; r.parts[x.ID] > 1 {
		r.m.partRefs[x.ID] = r.parts[x.ID]
	}
	return nil
}

func readSpan(from uint64, value []byte) (Settled, error) {
	var record SpanRecord
	if err := record.Decode(value); err != nil {
		return Settled{}, err
	}
	return Settled{Range: Range{From: from, Through: record.Through, Before: record.Before, After: record.At}, Cause: record.Cause}, nil
}

// heads finds where topics end: a publish does not say so but in its message.
func (r *restorer) heads() error {
	for _, t := range r.m.topicsByID {
		last, ok, err := lastMessage(r.m.config.State, t.id, ^uint64(0))
		if err != nil {
			return err
		}
		if ok && last.Seq > t.head.Seq {
			t.head = Position{Seq: last.Seq, Totals: last.After}
		}
	}
	return nil
}

// cursor makes the cursor; how far it is comes with its place.
func (r *restorer) cursor(sub, _ uint64, value []byte) error {
	var record CursorRecord
	if err := record.Decode(value); err != nil {
		return err
	}
	t := r.m.topicsByID[record.Topic]
	if t == nil {
		return errOrphan
	}
	c := &cursor{sub: sub, topic: t, owner: record.Owner, name: record.Name, limits: record.Limits,
		start: Position{Seq: record.StartSeq, Totals: record.Start}, gen: record.Gen, shared: record.Shared,
		interruptions: record.Interruptions}
	for _, h := range record.Holders {
		c.holders = append(c.holders, Holder(h))
	}
	r.m.cursors[sub] = c
	r.cursors = append(r.cursors, c)
	return nil
}

func (r *restorer) progress(sub, _ uint64, value []byte) error {
	c := r.m.cursors[sub]
	if c == nil {
		return errOrphan
	}
	var record PlaceRecord
	if err := record.Decode(value); err != nil {
		return err
	}
	c.floor = Position{Seq: record.FloorSeq, Totals: record.Floor}
	c.highWaterMark, c.acked, c.dropped = record.HighWaterMark, record.Acked, record.Dropped
	c.done = c.start.Totals.Add(c.acked)
	for _, t := range c.dropped {
		c.done = c.done.Add(t)
	}
	return nil
}

func (r *restorer) span(sub, from uint64, value []byte) error {
	c := r.m.cursors[sub]
	if c == nil {
		return errOrphan
	}
	s, err := readSpan(from, value)
	if err != nil {
		return err
	}
	c.ranges = append(c.ranges, s)
	return nil
}

func (r *restorer) deliveries(sub, seq uint64, value []byte) error {
	c := r.m.cursors[sub]
	if c == nil {
		return errOrphan
	}
	var record DeliveriesRecord
	if err := record.Decode(value); err != nil {
		return err
	}
	c.failed = append(c.failed, failedMessage{seq: seq, count: record.Count, failures: record.Failures})
	return nil
}

func (r *restorer) annotations(sub, seq uint64, value []byte) error {
	c := r.m.cursors[sub]
	if c == nil {
		return errOrphan
	}
	var record NotesRecord
	if err := record.Decode(value); err != nil {
		return err
	}
	c.ensureFailed(seq).annotationVersion = record.Version
	return nil
}

func (r *restorer) gap(sub, _ uint64, value []byte) error {
	c := r.m.cursors[sub]
	if c == nil {
		return errOrphan
	}
	var record GapRecord
	if err := record.Decode(value); err != nil {
		return err
	}
	c.gap = record.Pieces
	return nil
}

func (r *restorer) status(sub, _ uint64, value []byte) error {
	c := r.m.cursors[sub]
	if c == nil {
		return errOrphan
	}
	var record StandingRecord
	err := record.Decode(value)
	c.status = record.SubscriptionStatus
	return err
}

func (r *restorer) stream(id, _ uint64, value []byte) error {
	var record LaneRecord
	if err := record.Decode(value); err != nil {
		return err
	}
	l := &publishStream{id: id, owner: streamOwner{record.Router, record.Incarnation}, last: record.Last, lastActive: record.Active}
	r.m.streams[id] = l
	r.m.streamsByOwner[l.owner] = l
	return nil
}

func (r *restorer) refusal(id, n uint64, value []byte) error {
	l := r.m.streams[id]
	if l == nil {
		return errOrphan
	}
	x := Refused{Number: n}
	if err := x.Refusal.DecodeRecord(value); err != nil {
		return err
	}
	l.refused = append(l.refused, x)
	return nil
}

func (r *restorer) upload(id, number uint64, value []byte) error {
	l := r.m.streams[id]
	if l == nil {
		return errOrphan
	}
	x := partsEntry{number: number}
	if err := x.Decode(value); err != nil {
		return err
	}
	l.uploads = append(l.uploads, x)
	return nil
}

func (r *restorer) dedupPage(number, _ uint64, value []byte) error {
	var record PageRecord
	if err := record.Decode(value); err != nil {
		return err
	}
	t := r.m.topicsByID[record.Topic]
	if t == nil {
		return errOrphan
	}
	r.m.addPage(t, number, record.Producer, record.Window)
	return nil
}

func (r *restorer) dedupEntry(number, seq uint64, value []byte) error {
	g := r.m.pages[number]
	if g == nil {
		return errOrphan
	}
	var record SeenRecord
	if err := record.Decode(value); err != nil {
		return err
	}
	r.m.addKnown(g, record.ID, seq, record.Time)
	return nil
}
