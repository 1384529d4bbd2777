package rpc

import "github.com/posthouse/posthouse/waypoint/model"

// Large messages go in parts. The router keeps the beginning of the message, which says all that a waypoint must know, and sends the rest of it ahead, as an
// upload: parts in the order of their offsets, each committed by itself. When all are in, the beginning is published like any message, in the lane, and
// names its upload. To a subscriber it goes the same way back: Deliver has the beginning, and the router asks for the rest as its client takes it.

const (
	// MaxPartBytes is the most that a Part or a Piece carries.
	MaxPartBytes = 256 << 10
	// MaxFetchBytes is the most that one Fetch asks for.
	MaxFetchBytes = 1 << 20
)

// UploadPart hands a part of an upload to a shard (agent to leader). Parts of one upload come in order and without holes; one that comes again is answered as
// kept. The first asks for admission: a limit that would refuse the message refuses it, and never what is published later for the upload. Later parts are
// refused only when a disk is full, or if the beginning is not there any more.
type UploadPart struct {
	Upload  uint64 // the lane's number for it, from 1 and rising: never used twice in a lane
	Offset  uint64 // of Payload, in the rest of the message
	Address string // where the message will be published
	Payload []byte // at most PartBytes
}

// UploadAck answers Parts: all of the upload that lies before Through is kept, and is to be sent no more (leader to agent). With a Refusal nothing
// of it is, nor will be. One that crosses the giving up of its upload, or answers parts that crossed a refusal, says nothing new.
type UploadAck struct {
	Upload  uint64
	Through uint64
	Refusal *model.Refusal
}

// ActiveUploads names the uploads of the lane that are still wanted: those under way, and those that an unanswered publish names (agent to leader). All others are
// dropped. It is the first message of a session whose agent or shard may have any, and is sent again when one is given up.
type ActiveUploads struct {
	Uploads []uint64 // in rising order
}

// FetchTail asks for a piece of what follows a delivery's Payload (agent to leader). It is answered by Pieces, in order, that have Bytes together, or less
// at the message's end; or by one that is Gone. What was asked for in a session that has ended is asked for again in the next.
type FetchTail struct {
	Sub, Gen uint64
	Seq      uint64
	Offset   uint64 // in the rest of the message
	Bytes    uint64 // at most MaxFetch
}

// TailChunk answers Fetch (leader to agent).
type TailChunk struct {
	Sub, Gen uint64
	Seq      uint64
	Offset   uint64
	Payload  []byte // at most PartBytes
	Gone     bool   // the message was given up meanwhile: there will be no more of it
}

func (*UploadPart) Kind() Kind    { return KindPart }
func (*UploadAck) Kind() Kind     { return KindStored }
func (*ActiveUploads) Kind() Kind { return KindUploads }
func (*FetchTail) Kind() Kind     { return KindFetch }
func (*TailChunk) Kind() Kind     { return KindPiece }

func (m *UploadPart) appendTo(b []byte) []byte {
	return appendBytes(appendString(appendUint(appendUint(b, m.Upload), m.Offset), m.Address), m.Payload)
}

func (m *UploadPart) decode(r *reader) {
	m.Upload, m.Offset = r.uint(), r.uint()
	m.Address = r.string()
	m.Payload = r.bytes()
}

func (m *UploadAck) appendTo(b []byte) []byte {
	b = appendBool(appendUint(appendUint(b, m.Upload), m.Through), m.Refusal != nil)
	if m.Refusal != nil {
		b = appendRefusal(b, m.Refusal)
	}
	return b
}

func (m *UploadAck) decode(r *reader) {
	m.Upload, m.Through = r.uint(), r.uint()
	if r.bool() {
		m.Refusal = new(model.Refusal)
		decodeRefusal(r, m.Refusal)
	}
}

func (m *ActiveUploads) appendTo(b []byte) []byte {
	return appendList(b, m.Uploads, func(b []byte, v *uint64) []byte { return appendUint(b, *v) })
}

func (m *ActiveUploads) decode(r *reader) {
	m.Uploads = readList(r, 1, func(v *uint64) { *v = r.uint() })
}

func (m *FetchTail) appendTo(b []byte) []byte {
	return appendUint(appendUint(appendUint(appendLink(b, m.Sub, m.Gen), m.Seq), m.Offset), m.Bytes)
}

func (m *FetchTail) decode(r *reader) {
	m.Sub, m.Gen = r.uint(), r.uint()
	m.Seq, m.Offset, m.Bytes = r.uint(), r.uint(), r.uint()
}

func (m *TailChunk) appendTo(b []byte) []byte {
	b = appendUint(appendUint(appendLink(b, m.Sub, m.Gen), m.Seq), m.Offset)
	return appendBool(appendBytes(b, m.Payload), m.Gone)
}

func (m *TailChunk) decode(r *reader) {
	m.Sub, m.Gen = r.uint(), r.uint()
	m.Seq, m.Offset = r.uint(), r.uint()
	m.Payload = r.bytes()
	m.Gone = r.bool()
}
