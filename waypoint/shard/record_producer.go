package shard

import (
	"encoding/binary"

	"github.com/posthouse/posthouse/waypoint/model"
)

// DedupWindow says for how long it is remembered that a producer's message was kept: for that time, and while the producer has published no
// more messages to the topic since.
type DedupWindow struct {
	Millis   uint64
	Messages uint64
}

// PageRecord is some of what one producer has published to a topic. What is remembered of a producer is a few pages, so that the
// oldest of it is forgotten a page at a time.
type PageRecord struct {
	Topic    uint64
	Producer model.Digest
	Window   DedupWindow
}

// Append appends the record.
func (p *PageRecord) Append(b []byte) []byte {
	b = binary.AppendUvarint(appendRecord(b), p.Topic)
	return AppendWindow(append(b, p.Producer[:]...), p.Window)
}

// Decode reads the record.
func (p *PageRecord) Decode(b []byte) error {
	f := openRecord(b)
	*p = PageRecord{Topic: f.Uint(), Producer: f.Digest(), Window: f.Window()}
	return closeRecord(&f, "page")
}

// SeenRecord is a message of a page.
type SeenRecord struct {
	Time int64        // of the entry that brought it, Unix milliseconds
	ID   model.Digest // what its producer calls it
}

// Append appends the record.
func (s *SeenRecord) Append(b []byte) []byte {
	return append(binary.AppendUvarint(appendRecord(b), uint64(s.Time)), s.ID[:]...)
}

// Decode reads the record.
func (s *SeenRecord) Decode(b []byte) error {
	f := openRecord(b)
	*s = SeenRecord{Time: int64(f.Uint()), ID: f.Digest()}
	return closeRecord(&f, "seen")
}

// AppendWindow appends what Fields.Window reads.
func AppendWindow(b []byte, w DedupWindow) []byte {
	return binary.AppendUvarint(binary.AppendUvarint(b, w.Millis), w.Messages)
}

// Window reads a Window.
func (f *Fields) Window() DedupWindow { return DedupWindow{Millis: f.Uint(), Messages: f.Uint()} }

// Digest reads a Digest.
func (f *Fields) Digest() (d model.Digest) {
	if len(f.subtract) < len(d) {
		f.Fail(errShort)
		return d
	}
	f.subtract = f.subtract[copy(d[:], f.subtract):]
	return d
}
