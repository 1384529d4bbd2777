package rpc

import (
	"encoding/binary"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/codec"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// framed is a message that is encoded by hand. The encoding, called a frame, is stored in a bytes field of pb.Packet.
//
// The messages that carry payloads, or have an entry per AMQP message, are framed for speed. Generated protobuf code would copy
// every payload and allocate every entry, whereas the decoders in this file return slices of the packet, and allocate one slice
// per batch. Add new fields at the end of a frame, because older decoders ignore trailing bytes.
type framed interface {
	Message
	field() protowire.Number
	appendTo(b []byte) []byte
	decode(r *reader)
}

// Field numbers in pb.Packet. The numbers are below 16, so that each tag takes one byte.
const (
	fieldPublishBatch protowire.Number = 6 + iota
	fieldDeliver
	fieldOutcome
	fieldOutcomeAck
	fieldUploadPart
	fieldTailChunk
	fieldPublishAck
)

func (*PublishBatch) field() protowire.Number { return fieldPublishBatch }
func (*Deliver) field() protowire.Number      { return fieldDeliver }
func (*Outcome) field() protowire.Number      { return fieldOutcome }
func (*OutcomeAck) field() protowire.Number   { return fieldOutcomeAck }
func (*UploadPart) field() protowire.Number   { return fieldUploadPart }
func (*TailChunk) field() protowire.Number    { return fieldTailChunk }
func (*PublishAck) field() protowire.Number   { return fieldPublishAck }

func (m *PublishBatch) Reset() { *m = PublishBatch{} }
func (m *Deliver) Reset()      { *m = Deliver{} }
func (m *Outcome) Reset()      { *m = Outcome{} }
func (m *OutcomeAck) Reset()   { *m = OutcomeAck{} }
func (m *UploadPart) Reset()   { *m = UploadPart{} }
func (m *TailChunk) Reset()    { *m = TailChunk{} }
func (m *PublishAck) Reset()   { *m = PublishAck{} }

// newFramed returns an empty message for a field, or nil if the field does not hold a framed message.
func newFramed(field protowire.Number) framed {
	switch field {
	case fieldPublishBatch:
		return new(PublishBatch)
	case fieldDeliver:
		return new(Deliver)
	case fieldOutcome:
		return new(Outcome)
	case fieldOutcomeAck:
		return new(OutcomeAck)
	case fieldUploadPart:
		return new(UploadPart)
	case fieldTailChunk:
		return new(TailChunk)
	case fieldPublishAck:
		return new(PublishAck)
	}
	return nil
}

func (m *PublishBatch) appendTo(b []byte) []byte {
	b = appendUint(b, uint64(len(m.Items)))
	var client selector.ClientHash
	var user string
	for i := range m.Items {
		v := &m.Items[i]
		rareFlags := flag(v.Resumes, 1) | flag(v.DiscardUnmatched, 2) | flag(v.HasReceiver, 4) | flag(v.Origin != nil, 8) |
			flag(v.DeadLetterOf != 0, 16)
		// To save space, the user and the client are sent only when they change. The main flag byte is full, so one bit announces
		// both the user and a second flag byte, rareFlags. An item with a rare flag must therefore repeat the user.
		namesUser := v.User != user || rareFlags != 0
		b = appendUint(b, v.StreamSeq)
		b = append(b, flag(v.Canceled, 1)|flag(v.ToQueue, 2)|flag(v.TargetSub != 0, 4)|flag(v.Key != nil, 8)|
			flag(v.NoLease, 16)|flag(namesUser, 32)|flag(v.Client != client, 64)|flag(v.Transaction, 128))
		if namesUser {
			user = v.User
			b = append(codec.AppendBytes(b, user), rareFlags)
		}
		if v.Origin != nil {
			b = codec.AppendOrigin(b, v.Origin)
		}
		if v.DeadLetterOf != 0 {
			b = appendUint(b, v.DeadLetterOf)
		}
		if v.Client != client {
			client = v.Client
			b = appendUint(b, uint64(client))
		}
		if v.TargetSub != 0 {
			b = appendUint(b, v.TargetSub)
		}
		if k := v.Key; k != nil {
			b = append(append(b, k.Producer[:]...), k.ID[:]...)
			b = appendUint(appendUint(b, k.Window.Millis), k.Window.Messages)
		}
		b = codec.AppendBytes(codec.AppendBytes(b, v.Address), v.Payload)
		b = appendUint(appendUint(b, v.Upload), v.TailSize)
	}
	return b
}

func (m *PublishBatch) decode(r *reader) {
	m.Items = makeList[PublishItem](r, 6)
	var client selector.ClientHash
	var user string
	for i := range m.Items {
		v := &m.Items[i]
		v.StreamSeq = r.Uint()
		flags := r.Byte()
		v.Canceled = flags&1 != 0
		v.ToQueue = flags&2 != 0
		v.NoLease = flags&16 != 0
		v.Transaction = flags&128 != 0
		if flags&32 != 0 {
			user = r.string()
			rareFlags := r.Byte()
			v.Resumes = rareFlags&1 != 0
			v.DiscardUnmatched = rareFlags&2 != 0
			v.HasReceiver = rareFlags&4 != 0
			if rareFlags&8 != 0 {
				v.Origin = new(r.Origin())
			}
			if rareFlags&16 != 0 {
				v.DeadLetterOf = r.Uint()
			}
		}
		v.User = user
		if flags&64 != 0 {
			client = selector.ClientHash(r.Uint())
		}
		v.Client = client
		if flags&4 != 0 {
			v.TargetSub = r.Uint()
		}
		if flags&8 != 0 {
			v.Key = &model.DedupKey{Producer: r.Digest(), ID: r.Digest()}
			v.Key.Window.Millis = r.Uint()
			v.Key.Window.Messages = r.Uint()
		}
		v.Address = r.string()
		v.Payload = r.Bytes()
		v.Upload = r.Uint()
		v.TailSize = r.Uint()
	}
}

func (m *PublishAck) appendTo(b []byte) []byte {
	b = appendUint(appendUint(b, m.Through), uint64(len(m.Exceptions)))
	var refusal []byte
	for _, v := range m.Exceptions {
		b = append(appendUint(b, v.StreamSeq), flag(v.Refusal != nil, 1))
		if v.Refusal != nil {
			var err error
			if refusal, err = (proto.MarshalOptions{}).MarshalAppend(refusal[:0], v.Refusal); err != nil {
				refusal = nil // The publish is still refused, without the details.
			}
			b = codec.AppendBytes(b, refusal)
		}
	}
	return b
}

func (m *PublishAck) decode(r *reader) {
	m.Through = r.Uint()
	m.Exceptions = makeList[PublishException](r, 2)
	for i := range m.Exceptions {
		v := &m.Exceptions[i]
		v.StreamSeq = r.Uint()
		if r.Byte()&1 != 0 {
			v.Refusal = new(pb.Refusal)
			if err := proto.Unmarshal(r.Bytes(), v.Refusal); err != nil {
				r.Fail(err)
			}
		}
	}
}

func (m *Deliver) appendTo(b []byte) []byte {
	b = appendUint(appendUint(appendUint(b, m.Sub), m.Gen), m.Seq)
	b = appendUint(appendUint(b, uint64(m.Attempts)), uint64(m.Interrupted))
	b = appendUint(b, uint64(m.Time))
	b = append(b, flag(m.Redelivered, 1)|flag(m.Gap != nil, 2)|flag(m.Stamp != nil, 4)|flag(m.Bucket != 0, 0x80))
	if m.Bucket != 0 {
		b = appendUint(b, uint64(m.Bucket))
	}
	if m.Gap != nil {
		b = appendGap(b, m.Gap)
	}
	if m.Stamp != nil {
		b = codec.AppendStamp(b, m.Stamp)
	}
	b = codec.AppendBytes(codec.AppendBytes(b, m.Address), m.Payload)
	b = appendUint(appendUint(b, m.AgeMS), m.TailSize)
	return appendUint(codec.AppendBytes(b, m.Annotations), m.PayloadID)
}

func (m *Deliver) decode(r *reader) {
	m.Sub = r.Uint()
	m.Gen = r.Uint()
	m.Seq = r.Uint()
	m.Attempts = r.Uint32()
	m.Interrupted = r.Uint32()
	m.Time = int64(r.Uint())
	flags := r.Byte()
	m.Redelivered = flags&1 != 0
	if flags&0x80 != 0 {
		m.Bucket = uint16(r.Uint32())
	}
	if flags&2 != 0 {
		m.Gap = readGap(r)
	}
	if flags&4 != 0 {
		m.Stamp = new(r.Stamp())
	}
	m.Address = r.string()
	m.Payload = r.Bytes()
	m.AgeMS = r.Uint()
	m.TailSize = r.Uint()
	m.Annotations = r.Bytes()
	m.PayloadID = r.Uint()
}

func appendGap(b []byte, g *model.Gap) []byte {
	b = codec.AppendUints(b, g.After, g.Version, g.Total, g.Messages)
	b = appendUint(b, uint64(len(g.Causes)))
	for _, n := range g.Causes {
		b = appendUint(b, n)
	}
	b = appendUint(b, uint64(len(g.Ranges)))
	for _, v := range g.Ranges {
		b = codec.AppendUints(b, v.Version, v.From, v.Through, v.Messages)
		b = append(b, byte(v.Cause))
	}
	b = append(b, byte(g.UnknownCause))
	return appendUint(b, g.UnknownVersion)
}

func readGap(r *reader) *model.Gap {
	g := &model.Gap{After: r.Uint(), Version: r.Uint(), Total: r.Uint(), Messages: r.Uint()}
	causes := makeList[uint64](r, 1)
	for i := range causes {
		causes[i] = r.Uint()
	}
	// The sender may know more or fewer causes than this version does.
	copy(g.Causes[:], causes)
	g.Ranges = makeList[model.GapRange](r, 5)
	for i := range g.Ranges {
		g.Ranges[i] = model.GapRange{Version: r.Uint(), From: r.Uint(), Through: r.Uint(), Messages: r.Uint(), Cause: model.Cause(r.Byte())}
	}
	g.UnknownCause = model.Cause(r.Byte())
	g.UnknownVersion = r.Uint()
	return g
}

func (m *Outcome) appendTo(b []byte) []byte {
	b = appendUint(appendUint(b, m.Sub), m.Gen)
	b = appendUint(b, uint64(len(m.Items)))
	for i := range m.Items {
		v := &m.Items[i]
		b = appendUint(appendUint(b, v.Seq), uint64(v.Attempts))
		b = append(b, byte(v.State), v.Flags)
		if v.Flags&FlagOversized != 0 {
			b = appendUint(appendUint(b, v.Size), v.Limit)
		}
		if v.Flags&FlagDelayed != 0 {
			b = appendUint(b, uint64(v.Delay))
		}
		b = codec.AppendBytes(b, v.Encoded)
	}
	return b
}

func (m *Outcome) decode(r *reader) {
	m.Sub = r.Uint()
	m.Gen = r.Uint()
	m.Items = makeList[OutcomeItem](r, 5)
	for i := range m.Items {
		v := &m.Items[i]
		v.Seq = r.Uint()
		v.Attempts = r.Uint32()
		v.State = OutcomeState(r.Byte())
		v.Flags = r.Byte()
		if v.Flags&FlagOversized != 0 {
			v.Size = r.Uint()
			v.Limit = r.Uint()
		}
		if v.Flags&FlagDelayed != 0 {
			v.Delay = r.Uint32()
		}
		v.Encoded = r.Bytes()
	}
}

func (m *OutcomeAck) appendTo(b []byte) []byte {
	b = appendUint(appendUint(b, m.Sub), m.Gen)
	b = append(b, flag(m.Ignored, 1))
	b = appendUint(b, uint64(len(m.Items)))
	for _, v := range m.Items {
		b = appendUint(appendUint(b, v.Seq), uint64(v.Attempts))
	}
	return b
}

func (m *OutcomeAck) decode(r *reader) {
	m.Sub = r.Uint()
	m.Gen = r.Uint()
	m.Ignored = r.Byte() != 0
	m.Items = makeList[DeliveryID](r, 2)
	for i := range m.Items {
		m.Items[i] = DeliveryID{Seq: r.Uint(), Attempts: r.Uint32()}
	}
}

func (m *UploadPart) appendTo(b []byte) []byte {
	b = appendUint(appendUint(b, m.Upload), m.Offset)
	b = codec.AppendBytes(codec.AppendBytes(b, m.Address), m.User)
	return codec.AppendBytes(b, m.Payload)
}

func (m *UploadPart) decode(r *reader) {
	m.Upload = r.Uint()
	m.Offset = r.Uint()
	m.Address = r.string()
	m.User = r.string()
	m.Payload = r.Bytes()
}

func (m *TailChunk) appendTo(b []byte) []byte {
	b = appendUint(appendUint(b, m.Sub), m.Gen)
	b = appendUint(appendUint(b, m.Seq), m.Offset)
	b = append(codec.AppendBytes(b, m.Payload), flag(m.Gone, 1))
	return appendUint(b, m.PayloadID)
}

func (m *TailChunk) decode(r *reader) {
	m.Sub = r.Uint()
	m.Gen = r.Uint()
	m.Seq = r.Uint()
	m.Offset = r.Uint()
	m.Payload = r.Bytes()
	m.Gone = r.Byte()&1 != 0
	m.PayloadID = r.Uint()
}

func appendUint(b []byte, v uint64) []byte { return binary.AppendUvarint(b, v) }

// flag returns bit if set is true, and 0 otherwise.
func flag(set bool, bit byte) byte {
	if set {
		return bit
	}
	return 0
}

// reader decodes the frames of one packet.
type reader struct {
	codec.Reader
	// last is the previously decoded string. Consecutive publishes and deliveries often have the same address, so reusing the
	// string saves an allocation per message.
	last string
}

func (r *reader) string() string {
	if v := r.Bytes(); string(v) != r.last {
		r.last = string(v)
	}
	return r.last
}

// makeList reads a count and allocates that many items, each of which takes at least minSize bytes on the wire.
func makeList[T any](r *reader, minSize int) []T {
	if n := r.Count(minSize); n > 0 {
		return make([]T, n)
	}
	return nil
}
