package rpc

// Large messages go in parts. The router keeps the beginning of the message, which says all that a waypoint must know, and sends the rest of it ahead, as an
// upload: parts in the order of their offsets, each committed by itself. When all are in, the beginning is published like any message, in the lane, and
// names its upload. To a subscriber it goes the same way back: Deliver has the beginning, and the router asks for the rest as its client takes it.

const (
	// PartBytes is the most that a Part or a Piece carries.
	PartBytes = 256 << 10
	// MaxFetch is the most that one Fetch asks for.
	MaxFetch = 1 << 20
)

// Part hands a part of an upload to a shard (agent to leader). Parts of one upload come in order and without holes; one that comes again is answered as
// kept. The first asks for admission: a limit that would refuse the message refuses it, and never what is published later for the upload. Later parts are
// refused only when a disk is full, or if the beginning is not there any more.
type Part struct {
	Upload  uint64 // the lane's number for it, from 1 and rising: never used twice in a lane
	Offset  uint64 // of Payload, in the rest of the message
	Address string // where the message will be published
	Payload []byte // at most PartBytes
}

// Stored answers Parts: all of the upload that lies before Through is kept, and is to be sent no more (leader to agent). With a Refusal nothing
// of it is, nor will be. One that crosses the giving up of its upload, or answers parts that crossed a refusal, says nothing new.
type Stored struct {
	Upload  uint64
	Through uint64
	Refusal *Refusal
}

// Uploads names the uploads of the lane that are still wanted: those under way, and those that an unanswered publish names (agent to leader). All others are
// dropped. It is the first message of a session whose agent or shard may have any, and is sent again when one is given up.
type Uploads struct {
	Live []uint64 // in rising order
}

// Fetch asks for a piece of what follows a delivery's Payload (agent to leader). It is answered by Pieces, in order, that have Bytes together, or less
// at the message's end; or by one that is Gone. What was asked for in a session that has ended is asked for again in the next.
type Fetch struct {
	Sub, Gen uint64
	Seq      uint64
	Offset   uint64 // in the rest of the message
	Bytes    uint64 // at most MaxFetch
}

// Piece answers Fetch (leader to agent).
type Piece struct {
	Sub, Gen uint64
	Seq      uint64
	Offset   uint64
	Payload  []byte // at most PartBytes
	Gone     bool   // the message was given up meanwhile: there will be no more of it
}

func (*Part) Kind() Kind    { return KindPart }
func (*Stored) Kind() Kind  { return KindStored }
func (*Uploads) Kind() Kind { return KindUploads }
func (*Fetch) Kind() Kind   { return KindFetch }
func (*Piece) Kind() Kind   { return KindPiece }

func (m *Part) appendTo(b []byte) []byte {
	return appendBytes(appendString(appendUint(appendUint(b, m.Upload), m.Offset), m.Address), m.Payload)
}

func (m *Part) decode(r *reader) {
	m.Upload, m.Offset = r.uint(), r.uint()
	m.Address = r.string()
	m.Payload = r.bytes()
}

func (m *Stored) appendTo(b []byte) []byte {
	b = appendBool(appendUint(appendUint(b, m.Upload), m.Through), m.Refusal != nil)
	if m.Refusal != nil {
		b = m.Refusal.appendTo(b)
	}
	return b
}

func (m *Stored) decode(r *reader) {
	m.Upload, m.Through = r.uint(), r.uint()
	if r.bool() {
		m.Refusal = new(Refusal)
		m.Refusal.decode(r)
	}
}

func (m *Uploads) appendTo(b []byte) []byte {
	return appendList(b, m.Live, func(b []byte, v *uint64) []byte { return appendUint(b, *v) })
}

func (m *Uploads) decode(r *reader) { m.Live = readList(r, 1, func(v *uint64) { *v = r.uint() }) }

func (m *Fetch) appendTo(b []byte) []byte {
	return appendUint(appendUint(appendUint(appendLink(b, m.Sub, m.Gen), m.Seq), m.Offset), m.Bytes)
}

func (m *Fetch) decode(r *reader) {
	m.Sub, m.Gen = r.uint(), r.uint()
	m.Seq, m.Offset, m.Bytes = r.uint(), r.uint(), r.uint()
}

func (m *Piece) appendTo(b []byte) []byte {
	b = appendUint(appendUint(appendLink(b, m.Sub, m.Gen), m.Seq), m.Offset)
	return appendBool(appendBytes(b, m.Payload), m.Gone)
}

func (m *Piece) decode(r *reader) {
	m.Sub, m.Gen = r.uint(), r.uint()
	m.Seq, m.Offset = r.uint(), r.uint()
	m.Payload = r.bytes()
	m.Gone = r.bool()
}
