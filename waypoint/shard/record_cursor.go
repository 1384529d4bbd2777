package shard

import (
	"encoding/binary"

	"github.com/posthouse/posthouse/waypoint/model"
)

// CursorRecord says what a subscription is. It is written when that changes, not when it moves on.
type CursorRecord struct {
	Topic    uint64
	Owner    string
	Name     string
	Limits   model.Limits
	StartSeq uint64 // where it began
	Start    Totals // there
	Gen      uint64 // of the last link that was attached
	Holders  []HolderRecord
	Shared   bool // several links may have deliveries of it

	Interruptions []Interruption // in ascending order of Through
}

// Features of a cursor's record.
const (
	featureShared        = 1 // the cursor is Shared; nothing follows
	featureInterruptions = 2 // Interruptions follow the holders
)

// Interruption records that, Times times, a router was lost while it may have held messages at or below Through.
type Interruption struct {
	Through uint64
	Times   uint32
}

// HolderRecord is a link that may hold deliveries. An exclusive subscription has at most one. Of a shared one it is a router, with all of its links
// and no Gen.
type HolderRecord struct {
	Router      string
	Incarnation uint64
	Gen         uint64
}

// Append appends the record.
func (c *CursorRecord) Append(b []byte) []byte {
	features := byte(0)
	if c.Shared {
		features = featureShared
	}
	if len(c.Interruptions) > 0 {
		features |= featureInterruptions
	}
	b = append(b, recordVersion, features)
	b = binary.AppendUvarint(b, c.Topic)
	b = AppendText(b, c.Owner)
	b = AppendText(b, c.Name)
	b = AppendLimits(b, c.Limits)
	b = binary.AppendUvarint(b, c.StartSeq)
	b = AppendTotals(b, c.Start)
	b = binary.AppendUvarint(b, c.Gen)
	b = binary.AppendUvarint(b, uint64(len(c.Holders)))
	for _, h := range c.Holders {
		b = AppendText(b, h.Router)
		b = binary.AppendUvarint(b, h.Incarnation)
		b = binary.AppendUvarint(b, h.Gen)
	}
	if len(c.Interruptions) > 0 {
		b = binary.AppendUvarint(b, uint64(len(c.Interruptions)))
		for _, x := range c.Interruptions {
			b = binary.AppendUvarint(binary.AppendUvarint(b, x.Through), uint64(x.Times))
		}
	}
	return b
}

// Decode reads the record.
func (c *CursorRecord) Decode(b []byte) error {
	f, features := openFeatures(b, featureShared|featureInterruptions)
	*c = CursorRecord{Topic: f.Uint(), Owner: f.Text(), Name: f.Text(), Limits: f.Limits(), StartSeq: f.Uint(),
		Start: f.Totals(), Gen: f.Uint(), Shared: features&featureShared != 0}
	for range f.Count(3) {
		c.Holders = append(c.Holders, HolderRecord{Router: f.Text(), Incarnation: f.Uint(), Gen: f.Uint()})
	}
	if features&featureInterruptions != 0 {
		for range f.Count(2) {
			c.Interruptions = append(c.Interruptions, Interruption{Through: f.Uint(), Times: f.Uint32()})
		}
	}
	return closeRecord(&f, "cursor")
}

// AppendLimits appends what Limits reads.
func AppendLimits(b []byte, l model.Limits) []byte {
	enc := l.Encode()
	return append(binary.AppendUvarint(b, uint64(len(enc))), enc...)
}

// Limits reads Limits.
func (f *Fields) Limits() model.Limits {
	l, _ := model.DecodeLimits([]byte(f.Text()))
	return l
}

// PlaceRecord says how far a cursor is: all that an ordinary confirmation changes.
type PlaceRecord struct {
	FloorSeq      uint64 // up to here all is confirmed or given up
	Floor         Totals // of the topic, there
	HighWaterMark uint64 // up to here positions may have been handed out
	Acked         Totals
	Dropped       [model.NumCauses]Totals
}

// Append appends the record.
func (p *PlaceRecord) Append(b []byte) []byte {
	b = appendRecord(b)
	b = binary.AppendUvarint(b, p.FloorSeq)
	b = AppendTotals(b, p.Floor)
	b = binary.AppendUvarint(b, p.HighWaterMark)
	b = AppendTotals(b, p.Acked)
	n := 0
	for _, t := range p.Dropped {
		if t != (Totals{}) {
			n++
		}
	}
	b = binary.AppendUvarint(b, uint64(n))
	for cause, t := range p.Dropped {
		if t != (Totals{}) {
			b = append(b, byte(cause))
			b = AppendTotals(b, t)
		}
	}
	return b
}

// Decode reads the record.
func (p *PlaceRecord) Decode(b []byte) error {
	f := openRecord(b)
	*p = PlaceRecord{FloorSeq: f.Uint(), Floor: f.Totals(), HighWaterMark: f.Uint(), Acked: f.Totals()}
	for range f.Count(3) {
		cause := f.cause()
		p.Dropped[cause] = f.Totals()
	}
	return closeRecord(&f, "place")
}

// DeliveriesRecord counts the unsuccessful deliveries of a message to one subscription.
type DeliveriesRecord struct {
	Count    uint32 // deliveries that raised the header's delivery-count
	Failures uint32 // those that also count toward max-deliveries; the shard keeps flags in the top bits
}

// Append appends the record.
func (d *DeliveriesRecord) Append(b []byte) []byte {
	return binary.AppendUvarint(binary.AppendUvarint(appendRecord(b), uint64(d.Count)), uint64(d.Failures))
}

// Decode reads the record.
func (d *DeliveriesRecord) Decode(b []byte) error {
	f := openRecord(b)
	*d = DeliveriesRecord{Count: f.Uint32(), Failures: f.Uint32()}
	return closeRecord(&f, "deliveries")
}

// NotesRecord is what a subscriber has put into a message's annotations.
type NotesRecord struct {
	Version     uint32 // how often that has changed
	Annotations []byte // the shard does not read them
}

// Append appends the record.
func (n *NotesRecord) Append(b []byte) []byte {
	return AppendText(binary.AppendUvarint(appendRecord(b), uint64(n.Version)), n.Annotations)
}

// Decode reads the record; Notes is a part of b.
func (n *NotesRecord) Decode(b []byte) error {
	f := openRecord(b)
	*n = NotesRecord{Version: f.Uint32(), Annotations: f.Bytes()}
	return closeRecord(&f, "notes")
}
