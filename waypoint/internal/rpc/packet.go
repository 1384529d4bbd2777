package rpc

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"reflect"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/posthouse/posthouse/waypoint/internal/codec"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

const (
	// BatchBytes is the size at which a session starts a new packet (a batch of messages between two nodes). Only a packet with a
	// single message can be larger. The value leaves room for the router's headers in an AMQP frame of 64 KiB, so that the
	// receiver does not have to reassemble a packet from several frames.
	BatchBytes = 63 << 10
	// MaxPacketBytes is the size of the largest packet that a receiver accepts.
	MaxPacketBytes = 4 << 20
)

// Message is a pointer to any type that pb.Packet has a field for: a generated type from session.proto, or a framed type from
// messages.go, which is encoded by hand instead of by protobuf.
//
// The payloads of a received message point into the packet's buffer. The receiver may retain the payloads, but must not modify
// them.
type Message interface {
	// Reset clears the message. Generated types already have this method. Message requires Reset so that the compiler rejects
	// most values that are not messages.
	Reset()
}

// Name returns the name of m's type, for logs and errors.
func Name(m any) string { return reflect.TypeOf(m).Elem().Name() }

const (
	toLeader = pb.Direction_DIRECTION_TO_LEADER
	toClient = pb.Direction_DIRECTION_TO_CLIENT
	call     = pb.Direction_DIRECTION_CALL
)

// header holds the fields of pb.Packet that precede the messages.
type header struct {
	dir     pb.Direction
	group   uint32
	session uint64
	seq     uint64
}

// The header always has all five fields, in order, so that its size and offsets are constant.
const (
	tagMinVersion = 1<<3 | byte(protowire.VarintType)
	tagDirection  = 2<<3 | byte(protowire.VarintType)
	tagGroup      = 3<<3 | byte(protowire.Fixed32Type)
	tagSession    = 4<<3 | byte(protowire.Fixed64Type)
	tagSeq        = 5<<3 | byte(protowire.Fixed64Type)

	headerSize = 2 + 2 + 5 + 9 + 9
)

func appendHeader(b []byte, h header) []byte {
	b = append(b, tagMinVersion, pb.BaseVersion, tagDirection, byte(h.dir))
	b = binary.LittleEndian.AppendUint32(append(b, tagGroup), h.group)
	b = binary.LittleEndian.AppendUint64(append(b, tagSession), h.session)
	return binary.LittleEndian.AppendUint64(append(b, tagSeq), h.seq)
}

// setSeq fills in the sequence number of a packet that is ready to be sent.
func setSeq(packet []byte, seq uint64) { binary.LittleEndian.PutUint64(packet[headerSize-8:], seq) }

// parsePacket decodes a packet. An error wraps ErrMalformed or pb.ErrNewer. If the header was readable, parsePacket returns the
// header even with an error, so that the caller can end the session or fail the call. A valid packet may have no messages.
func parsePacket(b []byte) (header, []Message, error) {
	if len(b) < headerSize || len(b) > MaxPacketBytes {
		return header{}, nil, fmt.Errorf("%w: size %d", ErrMalformed, len(b))
	}
	if b[0] != tagMinVersion || b[2] != tagDirection || b[4] != tagGroup || b[9] != tagSession || b[18] != tagSeq {
		return header{}, nil, fmt.Errorf("%w: invalid header", ErrMalformed)
	}
	h := header{
		dir:     pb.Direction(b[3]),
		group:   binary.LittleEndian.Uint32(b[5:]),
		session: binary.LittleEndian.Uint64(b[10:]),
		seq:     binary.LittleEndian.Uint64(b[19:]),
	}
	if h.dir < toLeader || h.dir > call {
		return header{}, nil, fmt.Errorf("%w: invalid direction %d", ErrMalformed, b[3])
	}
	switch err := pb.CheckVersion(uint32(b[1])); {
	case errors.Is(err, pb.ErrNewer):
		return h, nil, err
	case err != nil:
		return h, nil, fmt.Errorf("%w: %w", ErrMalformed, err)
	}
	messages, err := parseMessages(b[headerSize:])
	return h, messages, err
}

// fieldOf maps a message type to its field number in pb.Packet, and newMessage maps a field number to the type. Both hold only
// generated types. Framed types use framed.field and newFramed instead.
var fieldOf, newMessage = func() (map[reflect.Type]protowire.Number, map[protowire.Number]protoreflect.MessageType) {
	numbers, types := map[reflect.Type]protowire.Number{}, map[protowire.Number]protoreflect.MessageType{}
	fields := (*pb.Packet)(nil).ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		if f := fields.Get(i); f.Message() != nil {
			t, err := protoregistry.GlobalTypes.FindMessageByName(f.Message().FullName())
			if err != nil {
				panic(err)
			}
			numbers[reflect.TypeOf(t.Zero().Interface())] = f.Number()
			types[f.Number()] = t
		}
	}
	return numbers, types
}()

// appendMessage appends m to b as a field of pb.Packet. It fails if m is not a valid Message, has a string that is not valid
// UTF-8, or is too large for a packet.
func appendMessage(b []byte, m Message) ([]byte, error) {
	// The length precedes the message but is known only after encoding, so reserve four bytes for a padded varint.
	var start int
	if f, ok := m.(framed); ok {
		b = append(b, byte(f.field()<<3)|byte(protowire.BytesType), 0, 0, 0, 0)
		start = len(b)
		b = f.appendTo(b)
	} else {
		field, ok := fieldOf[reflect.TypeOf(m)]
		if !ok {
			return nil, fmt.Errorf("encode %T: not a field of pb.Packet", m)
		}
		b = append(protowire.AppendTag(b, field, protowire.BytesType), 0, 0, 0, 0)
		start = len(b)
		var err error
		if b, err = (proto.MarshalOptions{}).MarshalAppend(b, m.(proto.Message)); err != nil {
			return nil, fmt.Errorf("encode %s: %w", Name(m), err)
		}
	}
	n := len(b) - start
	if n > MaxPacketBytes-headerSize-binary.MaxVarintLen64 {
		return nil, fmt.Errorf("encode %s: %d bytes do not fit into a packet", Name(m), n)
	}
	b[start-4], b[start-3], b[start-2], b[start-1] = byte(n)|0x80, byte(n>>7)|0x80, byte(n>>14)|0x80, byte(n>>21)
	return b, nil
}

// newPacket returns a packet with a single message.
func newPacket(h header, m Message) ([]byte, error) {
	return appendMessage(appendHeader(make([]byte, 0, 2*headerSize), h), m)
}

// parseMessages decodes the fields that follow the header.
func parseMessages(b []byte) ([]Message, error) {
	var messages []Message
	var r reader
	for len(b) > 0 {
		field, typ, n := protowire.ConsumeTag(b)
		if n < 0 || typ != protowire.BytesType {
			return nil, fmt.Errorf("%w: invalid tag after %d messages", ErrMalformed, len(messages))
		}
		data, size := protowire.ConsumeBytes(b[n:])
		if size < 0 {
			return nil, fmt.Errorf("%w: field %d: %w", ErrMalformed, field, codec.ErrTruncated)
		}
		b = b[n+size:]

		var m Message
		var err error
		if f := newFramed(field); f != nil {
			r.Buf = data
			f.decode(&r)
			m, err = f, r.Err
		} else if t := newMessage[field]; t != nil {
			p := t.New().Interface()
			m = p.(Message)
			err = proto.Unmarshal(data, p)
		} else {
			// An unknown message cannot be skipped, because both ends of a session rely on receiving the peer's messages without
			// gaps.
			return nil, fmt.Errorf("%w: unknown field %d", ErrMalformed, field)
		}
		if err != nil {
			return nil, fmt.Errorf("%w: %s: %w", ErrMalformed, Name(m), err)
		}
		messages = append(messages, m)
	}
	return messages, nil
}

// isResult reports whether a packet holds only the result of a node query: a pb.Response with a pb.NodeQueryResponse. Hub.receive
// rejects any other large packet from an edge router, because decoding could take many times the packet's size in memory. A
// result is exempt because its content is a byte string, which does not expand when decoded. The packet must be at least
// headerSize bytes long.
func isResult(packet []byte) bool {
	const fieldResponse, fieldType, fieldBody = 17, 1, 2
	typeName := string(proto.MessageName(new(pb.NodeQueryResponse)))
	wantedType := protowire.AppendString(protowire.AppendTag(nil, fieldType, protowire.BytesType), typeName)
	b := packet[headerSize:]
	field, _, tagSize := protowire.ConsumeTag(b)
	if field != fieldResponse {
		return false
	}
	response, size := protowire.ConsumeBytes(b[tagSize:])
	for len(response) > 0 {
		field, _, n := protowire.ConsumeField(response)
		isTypeField := field == fieldType && bytes.Equal(response[:n], wantedType)
		if !isTypeField && field != fieldBody {
			return false
		}
		response = response[n:]
	}
	return tagSize+size == len(b)
}
