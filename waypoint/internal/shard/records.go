package shard

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/codec"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// This file holds the hand-written encodings of the records that a shard keeps in storage. Each encoding starts with a version
// byte, and is written by an append method and read by a decode method. The protobuf records are in records_proto.go.
//
// A feed is the log of messages for one view (an address or pattern, with an optional selector), and a cursor is one
// subscription's state in a feed. Elapsed time is the Raft group's monotonic clock, in milliseconds. doc.go defines the other
// terms.

// openRecord checks a record's version and returns a reader for its fields.
func openRecord(b []byte) fieldReader {
	f := fieldReader{codec.Reader{Buf: b}}
	if err := pb.CheckVersion(uint32(f.Byte())); err != nil {
		f.Fail(err)
	}
	return f
}

// recordError classifies a decoding error: the result wraps either pb.ErrNewer or storage.ErrCorrupt.
func recordError(err error) error {
	if err == nil || errors.Is(err, pb.ErrNewer) {
		return err
	}
	return fmt.Errorf("%w: %w", storage.ErrCorrupt, err)
}

// messageRecord is the stored record of a message in a feed. In the stored value, the record follows the pointer to the payload
// (see storage.Batch.SetReference).
type messageRecord struct {
	time    int64  // when the message was stored, in elapsed milliseconds
	after   Totals // the feed's totals, including this message
	expiry  Expiry
	delay   Delay
	group   uint64   // a hash of the message's group-id; 0 for none
	tail    partsRef // For a large message, tail refers to the bytes that follow the payload, which are stored separately.
	shared  bool     // other feeds also stored the message
	address string   // The publish address is stored only if the feed's view does not imply it; see View.Recorded.
	copy    Copy     // zero unless Redeliver has appended the message to the feed again

	priority Priority
	valueKey model.Digest // a hash of the address and the last-value key; zero without a key
}

// Flags for the optional fields of a messageRecord.
const (
	messageExpiry = 1 << iota
	messageTail
	messageShared
	messageAddress
	messageDelay
	messageGroup
	messageCopy
	messageExtension // a second flags byte follows, for priority and valueKey
)

func (m *messageRecord) append(b []byte) []byte {
	b = append(b, pb.BaseVersion, 0)
	flags := len(b) - 1
	b = appendTotals(binary.AppendUvarint(b, uint64(m.time)), m.after)
	if m.expiry != (Expiry{}) {
		b[flags] |= messageExpiry
		b = codec.AppendUints(b, uint64(m.expiry.TTL), uint64(m.expiry.Until))
	}
	if m.tail != (partsRef{}) {
		b[flags] |= messageTail
		b = codec.AppendUints(b, m.tail.id, m.tail.size)
	}
	if m.shared {
		b[flags] |= messageShared
	}
	if m.address != "" {
		b[flags] |= messageAddress
		b = codec.AppendBytes(b, m.address)
	}
	if m.delay != (Delay{}) {
		b[flags] |= messageDelay
		b = appendDelay(b, m.delay)
	}
	if m.group != 0 {
		b[flags] |= messageGroup
		b = binary.AppendUvarint(b, m.group)
	}
	if m.copy.Sub != 0 {
		b[flags] |= messageCopy
		b = appendCopy(b, m.copy)
	}
	if needsExtension(m.priority, m.valueKey) {
		b[flags] |= messageExtension
		b = appendExtension(b, m.priority, m.valueKey)
	}
	return b
}

func (m *messageRecord) decode(b []byte) error {
	f := openRecord(b)
	flags := f.Byte()
	*m = messageRecord{time: int64(f.Uint()), after: f.totals()}
	if flags&messageExpiry != 0 {
		m.expiry = f.expiry()
	}
	if flags&messageTail != 0 {
		m.tail = partsRef{id: f.Uint(), size: f.Uint()}
		f.Require(m.tail.id != 0 && m.tail.size != 0 && m.tail.size <= m.after.Bytes)
	}
	m.shared = flags&messageShared != 0
	if flags&messageAddress != 0 {
		m.address = string(f.Bytes())
		f.Require(m.address != "")
	}
	if flags&messageDelay != 0 {
		m.delay = f.delay()
	}
	if flags&messageGroup != 0 {
		m.group = f.group()
	}
	if flags&messageCopy != 0 {
		m.copy = f.copy()
	}
	if flags&messageExtension != 0 {
		m.priority, m.valueKey = f.extension()
	}
	f.Require(m.after.Messages != 0)
	return recordError(f.Finish())
}

// progress holds the fields of a cursor that change when the subscriber acknowledges its oldest message. These fields are stored
// as a separate, small record, so that an acknowledgement need not rewrite the whole cursor.
type progress struct {
	floor         Position // every message up to here is settled
	highWaterMark uint64   // no later message has been delivered
	acknowledged  Totals
	ackedAt       int64 // elapsed time of the last acknowledgement; 0 if none
	dropped       [model.NumCauses]Totals
}

func (p *progress) append(b []byte) []byte {
	b = binary.AppendUvarint(append(b, pb.BaseVersion), p.floor.Seq)
	b = appendTotals(b, p.floor.Totals)
	b = binary.AppendUvarint(b, p.highWaterMark)
	b = binary.AppendUvarint(b, uint64(p.ackedAt))
	b = append(appendTotals(b, p.acknowledged), 0)
	count := len(b) - 1 // b[count] is the number of causes that follow, a one-byte varint
	for cause := range p.dropped {
		if t := p.dropped[cause]; t != (Totals{}) {
			b[count]++
			b = appendTotals(append(b, byte(cause)), t)
		}
	}
	return b
}

func (p *progress) decode(b []byte) error {
	f := openRecord(b)
	*p = progress{
		floor: Position{Seq: f.Uint(), Totals: f.totals()}, highWaterMark: f.Uint(), ackedAt: int64(f.Uint()),
		acknowledged: f.totals(),
	}
	for range f.Count(3) {
		cause := f.cause()
		p.dropped[cause] = f.totals()
	}
	return recordError(f.Finish())
}

// spanRecord is a page (a batch that is stored under one key) of ranges. The ranges are either a feed's holes, where messages
// were deleted, or a cursor's settled ranges. Each range is encoded relative to the end of the previous range.
type spanRecord struct {
	first  uint64  // the seq at which the page begins, a multiple of spanPageSeqs; stored in the key, not in the record
	ranges []Range // sorted; never empty
}

// minSpanBytes is the size of the shortest encoding of a range in a spanRecord.
const minSpanBytes = 6

func (s *spanRecord) append(b []byte) []byte {
	b = binary.AppendUvarint(append(b, pb.BaseVersion), uint64(len(s.ranges)))
	previous := Position{Seq: s.first}
	for _, r := range s.ranges {
		b = codec.AppendUints(b, r.From-previous.Seq, r.Through-r.From)
		b = appendTotals(b, r.Before.Sub(previous.Totals))
		b = appendTotals(b, r.Totals())
		previous = r.end()
	}
	return b
}

func (s *spanRecord) decode(b []byte) error {
	f := openRecord(b)
	s.ranges = make([]Range, f.Count(minSpanBytes))
	f.Require(len(s.ranges) > 0 && s.first%spanPageSeqs == 0)
	previous := Position{Seq: s.first}
	for i := range s.ranges {
		r := &s.ranges[i]
		r.From = previous.Seq + f.Uint()
		r.Through = r.From + f.Uint()
		r.Before = previous.Totals.Add(f.totals())
		r.After = r.Before.Add(f.totals())

		// In a corrupt record, the additions above may overflow, so check that no seq or total has decreased.
		f.Require(previous.Seq <= r.From && r.From <= r.Through)
		f.Require(r.Before.Covers(previous.Totals) && r.After.Covers(r.Before))
		f.Require(r.From-s.first < spanPageSeqs)
		previous = r.end()
	}
	return recordError(f.Finish())
}

// append encodes a cursor's gap (the drops that the subscriber has not acknowledged). While a subscription stays at its limit,
// every batch of publishes drops messages, and so rewrites this record. The encoding is hand-written because protobuf would
// double the cost of each write.
func (g *gap) append(b []byte) []byte {
	b = binary.AppendUvarint(append(b, pb.BaseVersion), g.version)
	b = appendCauses(b, &g.totals)
	b = binary.AppendUvarint(b, uint64(len(g.pieces)))
	for i := range g.pieces {
		p := &g.pieces[i]
		b = codec.AppendUints(b, p.Entry, p.Version, p.Feed, p.From, p.Through, p.After, p.Messages, p.Bytes)
		causes := p.causes()
		b = appendCauses(b, &causes)
	}
	return b
}

func appendCauses(b []byte, causes *[model.NumCauses]uint64) []byte {
	b = append(b, 0)
	count := len(b) - 1 // b[count] is the number of causes that follow, a one-byte varint
	for cause, n := range causes {
		if n != 0 {
			b[count]++
			b = binary.AppendUvarint(append(b, byte(cause)), n)
		}
	}
	return b
}

func (g *gap) decode(b []byte) error {
	f := openRecord(b)
	readCauses := func() (causes [model.NumCauses]uint64) {
		for range f.Count(2) {
			cause := f.cause()
			causes[cause] = f.Uint()
		}
		return causes
	}
	*g = gap{version: f.Uint(), totals: readCauses()}
	for range f.Count(9) {
		p := gapPiece{Entry: f.Uint(), Version: f.Uint(), Feed: f.Uint(), From: f.Uint(), Through: f.Uint(),
			After: f.Uint(), Messages: f.Uint(), Bytes: f.Uint()}
		p.setCauses(readCauses())
		g.appendPiece(p)
	}
	return recordError(f.Finish())
}

// append encodes a drop extent: consecutive messages that a cursor has dropped for the same cause. DropExtent.From is omitted,
// because it is stored in the key.
func (r *DropExtent) append(b []byte) []byte {
	b = append(b, pb.BaseVersion, byte(r.Cause), byte(r.State))
	b = codec.AppendUints(b, uint64(r.First), uint64(r.Last), r.Through)
	return appendTotals(appendTotals(b, r.Before), r.After)
}

func (r *DropExtent) decode(b []byte) error {
	f := openRecord(b)
	r.Cause = f.cause()
	r.State = DropState(f.Byte())
	r.First = int64(f.Uint())
	r.Last = int64(f.Uint())
	r.Through = f.Uint()
	r.Before = f.totals()
	r.After = f.totals()
	f.Require(r.State < numDropStates && r.end().follows(r.begin()))
	return recordError(f.Finish())
}

// appendSums encodes the fields of the drop log other than the extents: DropLog.Redelivered, and DropLog.Folded, which sums up
// the removed extents by cause.
func (l *DropLog) appendSums(b []byte) []byte {
	b = codec.AppendUints(append(b, pb.BaseVersion), l.Redelivered, uint64(len(l.Folded)))
	for _, f := range l.Folded {
		b = codec.AppendUints(b, uint64(f.Cause), f.From, f.Through, uint64(f.First), uint64(f.Last), f.Redelivered, f.Moved)
		b = appendTotals(b, f.Totals)
	}
	return b
}

func (l *DropLog) decodeSums(b []byte) error {
	f := openRecord(b)
	l.Redelivered = f.Uint()
	for range f.Count(9) {
		l.Folded = append(l.Folded, FoldedDrops{Cause: f.cause(), From: f.Uint(), Through: f.Uint(),
			First: int64(f.Uint()), Last: int64(f.Uint()), Redelivered: f.Uint(), Moved: f.Uint(), Totals: f.totals()})
	}
	return recordError(f.Finish())
}

// dedupEntryRecord is a message ID that is remembered for deduplication, as one entry of a dedupPage.
type dedupEntryRecord struct {
	time int64 // elapsed milliseconds when the message was stored
	id   model.Digest
}

func (e *dedupEntryRecord) append(b []byte) []byte {
	return append(binary.AppendUvarint(append(b, pb.BaseVersion), uint64(e.time)), e.id[:]...)
}

func (e *dedupEntryRecord) decode(b []byte) error {
	f := openRecord(b)
	*e = dedupEntryRecord{time: int64(f.Uint()), id: f.Digest()}
	return recordError(f.Finish())
}
