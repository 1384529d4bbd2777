package rpc

import (
	"bytes"
	"errors"
	"math"
	"reflect"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/codec"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

var testHeader = header{dir: toLeader, group: 1, session: 2, seq: 3}

// framedSamples returns one message of each framed type, with all fields set.
func framedSamples() []Message {
	key := &model.DedupKey{Producer: model.Digest{1}, ID: model.Digest{15: 2}, Window: model.DedupWindow{Millis: 3, Messages: 1 << 40}}
	gap := &model.Gap{After: 7, Version: 9, Total: 8, Messages: 2, UnknownCause: model.CauseRestored, UnknownVersion: 8,
		Ranges: []model.GapRange{{Version: 9, From: 4, Through: 5, Messages: 6, Cause: model.CauseMaxBytes}}}
	gap.Causes[model.CauseMaxAge] = 3
	refusal := &pb.Refusal{Condition: "amqp:resource-limit-exceeded", Subscription: "s", Reason: 1, Limit: 10, Used: 11, RetryAfterMs: 250}
	return []Message{
		&PublishBatch{Items: []PublishItem{
			{StreamSeq: 1, Address: "a", Payload: []byte("p"), TargetSub: 7},
			{StreamSeq: 2, Canceled: true},
			{StreamSeq: 3, Address: "a", Payload: []byte("p"), Upload: 4, TailSize: 5, Client: 1 << 63},
			{StreamSeq: 4, Address: "a", Payload: []byte("p"), ToQueue: true, Key: key, Client: 1 << 63},
			{StreamSeq: 5, Address: "a", Payload: []byte("p"), NoLease: true, DeadLetterOf: 8},
			{StreamSeq: 6, Payload: []byte("p"), Transaction: true},
		}},
		&PublishAck{Through: 9, Exceptions: []PublishException{{7, refusal}, {8, nil}, {9, new(pb.Refusal)}}},
		&UploadPart{Upload: 1, Offset: 2, Address: "a", User: "u", Payload: []byte("p")},
		&Deliver{
			Sub: 1, Gen: 2, Seq: 3, Attempts: 4, Interrupted: 8, Redelivered: true, Time: 5, Gap: gap,
			Address: "a", Payload: []byte("p"), AgeMS: 6, TailSize: 7, Annotations: []byte("n"), PayloadID: 9, Bucket: 10,
			Stamp: &model.Stamp{Subscription: 1, Generation: 2, Number: 3, After: 4, Floor: 5, Size: 6, Drops: model.Drops{Own: 7}},
		},
		&TailChunk{Sub: 1, Gen: 2, Seq: 3, Offset: 4, Payload: []byte("p"), PayloadID: 5, Gone: true},
		&Outcome{Sub: 1, Gen: 2, Items: []OutcomeItem{
			{Seq: 3, Attempts: 4, State: Modified, Flags: FlagFailed, Encoded: []byte("e")},
			{Seq: 6, State: Modified, Flags: FlagUndeliverable | FlagOversized, Encoded: []byte("e"), Size: 7, Limit: 8},
			{Seq: 7, State: Modified, Flags: FlagDelayed, Encoded: []byte("e"), Delay: 9},
		}},
		&OutcomeAck{Sub: 1, Gen: 2, Ignored: true, Items: []DeliveryID{{3, 4}}},
	}
}

// samples returns framedSamples, some populated protobuf messages, and an empty message of every type.
func samples() []Message {
	messages := append(framedSamples(),
		&pb.Hello{Router: "n1", Incarnation: 1 << 60, Stream: 17, Term: 3},
		&pb.Attach{Sub: 1, Gen: 2, Name: "n", Unacked: []*pb.UnackedDelivery{{Seq: 4, Attempts: 5}}, Parked: []uint64{7, 1 << 40}},
		&pb.LeaseUpdate{Id: 1, Full: true, Add: []string{"a"}, Policy: []byte{1}, Slots: []uint32{1, 2}},
	)
	for field := range protowire.Number(128) {
		if m := newFramed(field); m != nil {
			messages = append(messages, m)
		} else if t := newMessage[field]; t != nil {
			messages = append(messages, t.New().Interface().(Message))
		}
	}
	return messages
}

func equalMessages(a, b Message) bool {
	switch a := a.(type) {
	case proto.Message:
		b, ok := b.(proto.Message)
		return ok && proto.Equal(a, b)
	case *PublishAck:
		b, ok := b.(*PublishAck)
		if !ok || a.Through != b.Through || len(a.Exceptions) != len(b.Exceptions) {
			return false
		}
		for i, x := range a.Exceptions {
			if y := b.Exceptions[i]; x.StreamSeq != y.StreamSeq || !proto.Equal(x.Refusal, y.Refusal) {
				return false
			}
		}
		return true
	}
	return reflect.DeepEqual(a, b)
}

func encode(t testing.TB, messages ...Message) []byte {
	t.Helper()
	b := appendHeader(nil, testHeader)
	for _, m := range messages {
		var err error
		if b, err = appendMessage(b, m); err != nil {
			t.Fatal(err)
		}
	}
	return b
}

func checkPacket(t *testing.T, packet []byte, want ...Message) {
	t.Helper()
	hd, got, err := parsePacket(packet)
	if err != nil || hd != testHeader || len(got) != len(want) {
		t.Fatalf("got header %+v, %d messages, error %v; want %+v, %d messages", hd, len(got), err, testHeader, len(want))
	}
	for i := range want {
		if !equalMessages(got[i], want[i]) {
			t.Errorf("%s:\n got %+v\nwant %+v", Name(want[i]), got[i], want[i])
		}
	}
}

func TestEveryMessageSurvivesARoundTrip(t *testing.T) {
	checkPacket(t, encode(t, samples()...), samples()...)

	// A sample with a zero field would hide a field that the codec omits.
	sampled := map[protowire.Number]bool{}
	for _, m := range framedSamples() {
		sampled[m.(framed).field()] = true
		v := reflect.ValueOf(m).Elem()
		for i := range v.NumField() {
			if v.Field(i).IsZero() {
				t.Errorf("the sample of %s has no %s", Name(m), v.Type().Field(i).Name)
			}
		}
	}
	for field := range protowire.Number(128) {
		if m := newFramed(field); m != nil && !sampled[field] {
			t.Errorf("no sample of %s", Name(m))
		}
	}
}

// The hand-written packet codec agrees with packet.proto.
func TestPacketMatchesSchema(t *testing.T) {
	var p pb.Packet
	if err := pb.Unmarshal(encode(t, samples()...), &p); err != nil {
		t.Fatal(err)
	}
	if got := (header{p.Direction, p.Group, p.Session, p.Seq}); got != testHeader {
		t.Errorf("got header %+v, want %+v", got, testHeader)
	}
	fields := p.ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		if f := fields.Get(i); !p.ProtoReflect().Has(f) {
			t.Errorf("no message was encoded as field %s", f.Name())
		}
	}
	for _, m := range framedSamples() {
		if f := fields.ByNumber(m.(framed).field()); !strings.EqualFold(f.JSONName(), Name(m)) {
			t.Errorf("%s is encoded as field %s", Name(m), f.Name())
		}
	}
}

// Fields that a later version appends to a message are ignored.
func TestUnknownFieldsAreSkipped(t *testing.T) {
	unknown := protowire.AppendString(protowire.AppendTag(nil, 99, protowire.BytesType), "later")
	for _, m := range append(framedSamples(), &pb.Credit{Sub: 1, Limit: 2}) {
		field, _, n := protowire.ConsumeTag(encode(t, m)[headerSize:])
		data, _ := protowire.ConsumeBytes(encode(t, m)[headerSize+n:])
		packet := protowire.AppendBytes(protowire.AppendTag(encode(t), field, protowire.BytesType), append(data, unknown...))
		if p, ok := m.(proto.Message); ok {
			p.ProtoReflect().SetUnknown(unknown)
		}
		checkPacket(t, append(packet, encode(t, &pb.Ping{})[headerSize:]...), m, &pb.Ping{})
	}
}

func TestMalformedAndNewerPacketsAreRejected(t *testing.T) {
	valid := encode(t, &Deliver{Address: "a"})
	change := func(offset int, v byte) []byte {
		b := bytes.Clone(valid)
		b[offset] = v
		return b
	}
	for name, packet := range map[string][]byte{
		"empty":                           nil,
		"short header":                    valid[:headerSize-1],
		"wrong header tag":                change(4, 0),
		"version 0":                       change(1, 0),
		"direction 0":                     change(3, 0),
		"direction 4":                     change(3, 4),
		"unknown field":                   change(headerSize, 15<<3|2),
		"wrong wire type":                 change(headerSize, byte(fieldDeliver<<3)),
		"message longer than the packet":  change(headerSize+1, 0x80|100),
		"message shorter than its fields": change(headerSize+1, 0x80|2),
		"truncated":                       valid[:len(valid)-1],
		"trailing bytes":                  append(bytes.Clone(valid), 1, 0, 0),
		"invalid protobuf message":        append(protowire.AppendTag(encode(t), fieldOf[reflect.TypeFor[*pb.Hello]()], 2), 1, 0xff),
		"too large":                       append(bytes.Clone(valid), make([]byte, MaxPacketBytes)...),
	} {
		if _, _, err := parsePacket(packet); !errors.Is(err, ErrMalformed) {
			t.Errorf("%s: got %v, want ErrMalformed", name, err)
		}
	}
	if hd, _, err := parsePacket(change(1, pb.FeatureLevel+1)); !errors.Is(err, pb.ErrNewer) || hd != testHeader {
		t.Errorf("newer version: got %+v, %v; want the header and ErrNewer", hd, err)
	}
}

func TestInvalidMessagesAreNotEncoded(t *testing.T) {
	for name, m := range map[string]Message{
		"not a session message": &pb.Refusal{},
		"invalid UTF-8":         &pb.Hello{Router: "\xff"},
		"too large":             &UploadPart{Payload: make([]byte, MaxPacketBytes)},
	} {
		if _, err := newPacket(testHeader, m); err == nil {
			t.Errorf("%s: got no error", name)
		}
	}
}

func TestForgedCountDoesNotAllocate(t *testing.T) {
	r := reader{Buf: append(codec.AppendUints(nil, 1<<40), make([]byte, 100)...)}
	if list := makeList[[1 << 20]byte](&r, 1); list != nil || !errors.Is(r.Err, codec.ErrBadCount) {
		t.Errorf("got %d items, %v; want codec.ErrBadCount", len(list), r.Err)
	}
	data := bytes.Repeat(codec.AppendUints(nil, 1<<20), 10)
	for _, m := range []framed{new(PublishBatch), new(PublishAck), new(Outcome), new(OutcomeAck)} {
		allocs := testing.AllocsPerRun(10, func() {
			r = reader{Buf: data}
			m.decode(&r)
		})
		if allocs > 0 || !errors.Is(r.Err, codec.ErrBadCount) {
			t.Errorf("%s: got %v allocations, %v; want none and codec.ErrBadCount", Name(m), allocs, r.Err)
		}
	}
}

func TestSetSeq(t *testing.T) {
	packet := appendHeader(nil, header{dir: toClient, group: 7, session: 8})
	setSeq(packet, 1<<50)
	got, _, err := parsePacket(packet)
	if want := (header{dir: toClient, group: 7, session: 8, seq: 1 << 50}); err != nil || got != want {
		t.Fatalf("got %+v, %v; want %+v", got, err, want)
	}
}

func TestLargestAttachPrefixFitsIntoPacket(t *testing.T) {
	m := &pb.AttachPrefix{Sub: math.MaxUint64, Gen: math.MaxUint64}
	for range MaxUnackedPerMessage {
		m.Unacked = append(m.Unacked, &pb.UnackedDelivery{Seq: math.MaxUint64, Attempts: math.MaxUint32,
			GapAfter: math.MaxUint64, GapVersion: math.MaxUint64})
		m.Parked = append(m.Parked, math.MaxUint64)
	}
	if n := len(encode(t, m)); n > MaxPacketBytes/2 {
		t.Errorf("got %d bytes, want at most %d", n, MaxPacketBytes/2)
	}
}

// FuzzPacket checks that decoding never panics, and that whatever decodes survives a round trip.
func FuzzPacket(f *testing.F) {
	for _, m := range samples() {
		f.Add(encode(f, m))
	}
	f.Add(encode(f, samples()...))
	f.Fuzz(func(t *testing.T, packet []byte) {
		testenv.LimitCost(t, len(packet))
		if _, messages, err := parsePacket(packet); err == nil {
			checkPacket(t, encode(t, messages...), messages...)
		}
	})
}

// BenchmarkPacket encodes and decodes a packet with 100 AMQP messages, or a single control message.
func BenchmarkPacket(b *testing.B) {
	payload := make([]byte, 128)
	publish, ack, outcome, outcomeAck := new(PublishBatch), new(PublishAck), new(Outcome), new(OutcomeAck)
	var deliver []Message
	for n := range uint64(100) {
		publish.Items = append(publish.Items, PublishItem{StreamSeq: n, Address: "orders/eu", Payload: payload})
		ack.Exceptions = append(ack.Exceptions, PublishException{StreamSeq: n})
		deliver = append(deliver, &Deliver{Sub: 1, Gen: 1, Seq: n, Time: 1 << 40, Address: "orders/eu", Payload: payload})
		outcome.Items = append(outcome.Items, OutcomeItem{Seq: n, State: Accepted})
		outcomeAck.Items = append(outcomeAck.Items, DeliveryID{Seq: n})
	}
	for _, messages := range [][]Message{{publish}, {ack}, deliver, {outcome}, {outcomeAck}, {&pb.Credit{Sub: 1, Gen: 1, Limit: 1000}}} {
		b.Run(Name(messages[0]), func(b *testing.B) {
			b.ReportAllocs()
			buf := make([]byte, 0, BatchBytes)
			for b.Loop() {
				packet := appendHeader(buf, testHeader)
				for _, m := range messages {
					packet, _ = appendMessage(packet, m)
				}
				if _, _, err := parsePacket(packet); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

// A peer cannot get invalid UTF-8 past the decoder. The state machines could not encode it.
func TestInvalidUTF8IsMalformed(t *testing.T) {
	packet, err := newPacket(testHeader, &pb.Hello{Router: "router"})
	if err != nil {
		t.Fatal(err)
	}
	if _, _, err := parsePacket(bytes.Replace(packet, []byte("router"), []byte("route\xff"), 1)); !errors.Is(err, ErrMalformed) {
		t.Errorf("session message: got %v, want ErrMalformed", err)
	}
	if _, err := decodeBody("posthouse.Hello", []byte("\x0a\x01\xff")); err == nil || !strings.Contains(err.Error(), "UTF-8") {
		t.Errorf("request: got %v, want an error about UTF-8", err)
	}
}
