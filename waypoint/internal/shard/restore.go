package shard

import (
	"cmp"
	"fmt"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/codec"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Restore rebuilds the in-memory state from storage: mainly the feeds (the logs of stored messages), the cursors (each
// subscription's position in its feed), and the routers' publish streams. It reads no message records except the last message of
// each feed.
func (m *Machine) Restore() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.reset()
	r := restorer{m: m, partRefs: make(map[uint64]int), keySets: map[uint64]*keySet{}}
	if err := r.run(); err != nil {
		m.reset()
		return fmt.Errorf("restore shard state: %w", err)
	}
	m.index = m.config.State.Applied()
	return nil
}

// restorer holds the state of one call to Restore.
type restorer struct {
	m        *Machine
	cursors  []*cursor          // in order of subscription ID
	partRefs map[uint64]int     // number of messages that share each tail of a large message, by the tail's ID
	keySets  map[uint64]*keySet // the sets of deduplication keys, by ID; feeds may share a set
}

// recordFunc loads one stored record. A record's key consists of a kind and up to two numbers, such as a subscription ID and a
// seq. The function receives the two numbers and the record's value.
type recordFunc func(first, second uint64, value []byte) error

func (r *restorer) run() error {
	m := r.m
	m.time = 0
	// Many records belong to an owner, such as a feed or a cursor. The kinds are listed so that each owner is loaded before the
	// records that belong to it.
	for _, step := range []struct {
		kind keyKind
		load recordFunc
	}{
		{keyHeader, r.header},
		{keyFeed, r.feed},
		{keyHole, ownedBy(m.feedsByID, r.holes)},
		{keyCopies, ownedBy(m.feedsByID, r.copies)},
		{keyTail, ownedBy(m.feedsByID, r.tail)},
		{keyCursor, r.cursor},
		{keyProgress, ownedBy(m.cursors, r.progress)},
		{keyRange, ownedBy(m.cursors, r.settledRanges)},
		{keyDeliveries, ownedBy(m.cursors, r.deliveries)},
		{keyAnnotations, ownedBy(m.cursors, r.annotations)},
		{keyGap, ownedBy(m.cursors, r.gap)},
		{keyStatus, ownedBy(m.cursors, r.status)},
		{keyLoss, ownedBy(m.cursors, r.loss)},
		{keyDropExtent, ownedBy(m.cursors, r.dropExtent)},
		{keyDropSums, ownedBy(m.cursors, r.dropSums)},
		{keyStream, r.stream},
		{keyRefusal, ownedBy(m.streams, r.refusal)},
		{keyUpload, ownedBy(m.streams, r.upload)},
		{keyPrepared, m.Transactions.restorePrepared},
		{keyDecision, m.Transactions.restoreDecision},
		{keyDedupPage, r.dedupPage},
		{keyDedupEntry, ownedBy(m.Dedup.pages, r.dedupEntry)},
		{keySource, m.Sources.restore},
		{keyChecksums, ownedBy(m.Sources.byID, m.Sources.restoreChecksums)},
	} {
		if err := scan(m.config.State, step.kind, step.load); err != nil {
			return err
		}
	}
	for _, t := range m.feedsByID {
		// The feed's head (its newest position) is not stored, because that would take an extra write for each publish. The head
		// is the last stored message or the end of the last hole (deleted range), whichever is later. restorer.holes has already
		// set the head to the last hole.
		last, ok, err := lastMessage(m.config.State, t.id)
		if err != nil {
			return err
		}
		if ok && last.Seq > t.head.Seq {
			t.head = Position{Seq: last.Seq, Totals: last.After}
		}
		if t.prependedAt.Seq > t.head.Seq {
			// A Prepend command has added older messages to the front of the feed, and the feed stores no other messages. The
			// last stored message then lies before the real head, so use the head that the Prepend saved in prependedAt.
			t.head = t.prependedAt
		}
		// Which messages have an expiry time is unknown without reading them, so assume that any stored message may expire.
		t.lastExpiring = t.head.Seq
		m.updateNonEmpty(t)
	}
	// Add the cursors to their feeds only after everything else is loaded. A feed keeps its cursors in heaps, whose order depends
	// on each cursor's progress, status and suspension, and on the feed's head.
	for _, c := range r.cursors {
		c.feed.addCursor(c)
		m.Expiries.restart(c, 0)
		if c.isHistory() {
			m.historyCursors = append(m.historyCursors, c)
		}
	}
	m.trackedBytes.Store(m.countTrackedBytes())
	return m.check()
}

// scan calls fn for each key of a kind, in order.
func scan(state *storage.State, kind keyKind, fn recordFunc) error {
	var fnErr error
	err := state.Scan(appendKey(nil, kind), appendKeyAfter(nil, kind), func(key, value []byte) bool {
		_, first, second, ok := parseKey(key)
		if !ok {
			fnErr = fmt.Errorf("%w: invalid key %x", storage.ErrCorrupt, key)
		} else if err := fn(first, second, value); err != nil {
			fnErr = fmt.Errorf("key %c %d %d: %w", kind, first, second, err)
		}
		return fnErr == nil
	})
	if fnErr != nil {
		return fnErr
	}
	return err
}

var errOrphan = fmt.Errorf("%w: the record's owner does not exist", storage.ErrCorrupt)

// ownedBy returns a recordFunc for records whose key starts with the ID of an owner. The recordFunc looks the ID up in owners and
// passes the owner to load, or returns errOrphan if there is no such owner.
func ownedBy[T any](owners map[uint64]*T, load func(owner *T, second uint64, value []byte) error) recordFunc {
	return func(id, second uint64, value []byte) error {
		owner := owners[id]
		if owner == nil {
			return errOrphan
		}
		return load(owner, second, value)
	}
}

func (r *restorer) header(_, _ uint64, value []byte) error {
	var record pb.ShardHeaderRecord
	err := unmarshalRecord(value, &record)
	r.m.last = counters{seq: record.LastSeq, feed: record.LastFeed, stream: record.LastStream,
		dedupPage: record.LastDedupPage, metaRequest: record.LastMetaRequest, level: record.MinVersion,
		recovery: record.LastRecovery}
	r.m.time = record.Time
	return err
}

func (r *restorer) feed(id, _ uint64, value []byte) error {
	var record pb.ShardFeedRecord
	if err := unmarshalRecord(value, &record); err != nil {
		return err
	}
	view := View{Address: string(record.Address), Selector: string(record.Selector), Sub: record.Sub,
		FirstAddress: string(record.FirstAddress), AllAddresses: string(record.AllAddresses), Since: record.Since}
	if r.m.feeds[view] != nil {
		return fmt.Errorf("%w: two feeds have the same address and selector", storage.ErrCorrupt)
	}
	t := newFeed(id, view, positionFromProto(record.Trimmed))
	t.prependedAt = positionFromProto(record.PrependedAt)
	t.brokenThrough = record.BrokenThrough
	t.earlierEnd = positionFromProto(record.EarlierEnd)
	if f := record.Fork; f != nil {
		t.fork = &fork{sub: f.Sub, id: f.Id, begin: positionFromProto(f.Begin), through: f.Through}
	}
	t.keys.id = cmp.Or(record.KeySet, id)
	if shared := r.keySets[t.keys.id]; shared != nil {
		t.shareKeys(shared)
	}
	r.keySets[t.keys.id] = t.keys
	r.m.addFeed(t)
	return nil
}

func (r *restorer) holes(t *feed, page uint64, value []byte) error {
	last, err := t.holes.restore(page, value)
	// The pages of holes are loaded in seq order, so after the last page, the head is the end of the last hole. restorer.run
	// advances the head if a message follows that hole.
	t.head = last.end()
	return err
}

func (r *restorer) copies(t *feed, page uint64, value []byte) error {
	_, err := t.copies.restore(page, value)
	return err
}

func (r *restorer) tail(t *feed, seq uint64, value []byte) error {
	var record pb.ShardPartsRecord
	err := unmarshalRecord(value, &record)
	t.tails = append(t.tails, partsEntry{seq, partsRef{record.Id, record.Bytes}})
	// Several message records can refer to the same tail. The number of references is not stored, so count the records.
	// r.partRefs counts every tail, whereas Machine.partRefs has entries only for tails with more than one reference.
	if r.partRefs[record.Id]++; r.partRefs[record.Id] > 1 {
		r.m.partRefs[record.Id] = r.partRefs[record.Id]
	}
	return err
}

func (r *restorer) cursor(sub, _ uint64, value []byte) error {
	var record pb.ShardCursorRecord
	if err := unmarshalRecord(value, &record); err != nil {
		return err
	}
	t := r.m.feedsByID[record.Feed]
	if t == nil {
		return errOrphan
	}
	c, err := cursorFromRecord(sub, t, &record)
	if err != nil {
		return err
	}
	r.m.cursors[sub] = c
	r.cursors = append(r.cursors, c)
	return nil
}

func (r *restorer) progress(c *cursor, _ uint64, value []byte) error {
	err := c.progress.decode(value)
	c.settledTotals = c.start.Totals.Add(c.acknowledged)
	for _, t := range c.dropped {
		c.settledTotals = c.settledTotals.Add(t)
	}
	return err
}

func (r *restorer) settledRanges(c *cursor, page uint64, value []byte) error {
	_, err := c.ranges.restore(page, value)
	return err
}

func (r *restorer) deliveries(c *cursor, seq uint64, value []byte) error {
	var record pb.ShardDeliveriesRecord
	err := unmarshalRecord(value, &record)
	f := r.m.ensureFailed(c, seq)
	f.count = record.Count
	c.failed.setFailures(f, record.Failures)
	f.retryAt = record.RetryAt
	f.superseded = record.Superseded
	return err
}

func (r *restorer) annotations(c *cursor, seq uint64, value []byte) error {
	var record pb.ShardAnnotationsRecord
	err := unmarshalRecord(value, &record)
	f := r.m.ensureFailed(c, seq)
	c.failed.setAnnotationVersion(f, record.Version)
	c.setAnnotationBytes(f, len(record.Annotations))
	return err
}

func (r *restorer) gap(c *cursor, _ uint64, value []byte) error { return c.gap.decode(value) }

func (r *restorer) status(c *cursor, _ uint64, value []byte) error {
	var record pb.ShardStatus
	err := unmarshalRecord(value, &record)
	c.status = statusFromProto(&record)
	return err
}

func (r *restorer) loss(c *cursor, _ uint64, value []byte) error {
	var record pb.ShardLossRecord
	if err := unmarshalRecord(value, &record); err != nil {
		return err
	}
	cause, err := parseCause(uint64(record.SuspendCause))
	c.limitDropsSince = record.Since
	c.suspension = suspension{at: positionFromProto(record.SuspendPosition), cause: cause, time: record.SuspendTime,
		logged: positionFromProto(record.Logged), elsewhere: Totals{record.ElsewhereMessages, record.ElsewhereBytes}}
	if cause != 0 {
		r.m.ensureDropLog(c)
	}
	return err
}

func (r *restorer) dropExtent(c *cursor, from uint64, value []byte) error {
	extent := DropExtent{From: from}
	err := extent.decode(value)
	r.m.ensureDropLog(c).insert(extent)
	if extent.State != DropMoved {
		c.noteDrop(extent.Cause, extent.Last)
	}
	return err
}

func (r *restorer) dropSums(c *cursor, _ uint64, value []byte) error {
	err := r.m.ensureDropLog(c).decodeSums(value)
	for _, folded := range c.drops.Folded {
		if folded.Moved < folded.Totals.Messages {
			c.noteDrop(folded.Cause, folded.Last)
		}
	}
	return err
}

func (r *restorer) stream(id, _ uint64, value []byte) error {
	var record pb.ShardStreamRecord
	err := unmarshalRecord(value, &record)
	s := &publishStream{id: id, owner: streamOwner{record.Router, record.Incarnation}, last: record.Last,
		lastActive: record.LastActive, fence: record.Fence}
	r.m.streams[id] = s
	r.m.streamsByOwner[s.owner] = s
	return err
}

func (r *restorer) refusal(s *publishStream, number uint64, value []byte) error {
	var record pb.ShardRefusalRecord
	err := unmarshalRecord(value, &record)
	s.refused = append(s.refused, Refused{Number: number, Refusal: cmp.Or(record.Refusal, &pb.Refusal{})})
	return err
}

func (r *restorer) upload(s *publishStream, number uint64, value []byte) error {
	var record pb.ShardPartsRecord
	err := unmarshalRecord(value, &record)
	s.uploads = append(s.uploads, partsEntry{number, partsRef{record.Id, record.Bytes}})
	return err
}

func (r *restorer) dedupPage(number, _ uint64, value []byte) error {
	var record pb.ShardDedupPageRecord
	if err := unmarshalRecord(value, &record); err != nil {
		return err
	}
	keys := r.keySets[record.Feed]
	switch {
	case keys == nil:
		return errOrphan
	case len(record.Producer) != len(model.Digest{}):
		return recordError(codec.ErrRange)
	}
	window := DedupWindow{Millis: record.WindowMillis, Messages: record.WindowMessages}
	r.m.Dedup.addPage(keys, number, model.Digest(record.Producer), record.User, window)
	return nil
}

func (r *restorer) dedupEntry(page *dedupPage, seq uint64, value []byte) error {
	var record dedupEntryRecord
	err := record.decode(value)
	r.m.Dedup.addID(page, record.id, seq, record.time)
	return err
}
