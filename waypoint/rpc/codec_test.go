package rpc

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"reflect"
	"testing"

	"github.com/posthouse/posthouse/waypoint/model"
)

// samples has one of each message with all fields set.
func samples() []Message {
	refusal := model.Refusal{Condition: "amqp:resource-limit-exceeded", Subscription: "s", Reason: model.ReasonLimit, Limit: 1000, Used: 1001, RetryAfterMs: 250}
	state := SubscriptionStatus{1, 2, 3, 4, 5, 6, model.Limits{7, 8, 9, 10, 11, 12, 13, model.OverflowReject}, 14}
	pressure := Pressure{Level: LevelFull, Reason: model.ReasonDisk, RetryAfterMS: 1000}
	return []Message{
		&SessionReset{Reason: "why"}, &Ping{}, &Pong{},
		&Hello{Router: "n1", Incarnation: 1 << 60, Stream: 17, Term: 3},
		&Welcome{Term: 4, Stream: 17, LastSeq: 99, Refused: []RefusedPublish{{98, refusal}, {99, model.Refusal{Condition: "x"}}}, Pressure: pressure},
		&NotLeader{Leader: "n2"},
		&PublishBatch{Items: []PublishItem{{StreamSeq: 1, Address: "a", Payload: []byte("p"), TargetSub: 7}, {StreamSeq: 2, Canceled: true}, {StreamSeq: 3, Address: "a", Payload: []byte("p"), Upload: 4, TailSize: 5},
			{StreamSeq: 4, Address: "a", Payload: []byte("p"), Key: &model.DedupKey{Producer: model.Digest{1}, ID: model.Digest{15: 2}, Window: model.DedupWindow{Millis: 3, Messages: 1 << 40}}}}},
		&PublishAck{Through: 9, Exceptions: []PublishException{{StreamSeq: 7, Refusal: &refusal}, {StreamSeq: 8}}},
		&AckRefusals{Through: 5},
		&SelectorStatus{Address: "a", Refusing: []SelectorRefusal{{"x = 1", refusal}}},
		&TopicStatus{Refusing: []TopicRefusal{{"a", refusal}}, Cleared: []string{"b", "c"}, Pressure: pressure},
		&StreamExpired{},
		&UploadPart{Upload: 1, Offset: 2, Address: "a", Payload: []byte("p")},
		&UploadAck{Upload: 1, Through: 2, Refusal: &refusal},
		&ActiveUploads{Uploads: []uint64{1, 2}},
		&Attach{Sub: 1, Gen: 2, Name: "n", Credit: 3, Drain: true, Unacked: []UnackedDelivery{{4, 5, 6}}, Parked: []uint64{7, 1 << 40}, InDoubt: []uint64{8}},
		&AttachPrefix{Sub: 1, Gen: 2, Unacked: []UnackedDelivery{{4, 5, 6}}, Parked: []uint64{7, 1 << 40}},
		&Attached{1, 2, state, []uint64{8}},
		&Credit{Sub: 1, Gen: 2, Limit: 3, Drain: true},
		&Drained{Sub: 1, Gen: 2, Limit: 3},
		&Deliver{Sub: 1, Gen: 2, Seq: 3, Attempts: 4, Interrupted: 8, Redelivered: true, Time: 5, Address: "a", Payload: []byte("p"), AgeMS: 6, TailSize: 7, Annotations: []byte("n"),
			Gap: &model.Gap{Version: 1, Messages: 2, Causes: [model.NumCauses]uint64{model.CauseMaxAge: 3}, Ranges: []model.GapRange{{From: 4, Through: 5, Messages: 6, Cause: model.CauseMaxBytes}}}},
		&Outcome{Sub: 1, Gen: 2, Items: []OutcomeItem{{Seq: 3, Attempts: 4, GapVersion: 5, State: Modified, Flags: FlagFailed, Encoded: []byte("e")},
			{Seq: 6, State: Modified, Flags: FlagUndeliverable | FlagOversized, Encoded: []byte("e"), Size: 7, Limit: 8}}},
		&OutcomeAck{Sub: 1, Gen: 2, Items: []DeliveryID{{3, 4}}},
		&ReattachDone{}, &Detach{1, 2}, &Detached{1, 2},
		&StatusUpdate{1, 2, state},
		&LinkEnded{Sub: 1, Gen: 2, Condition: "amqp:link:stolen", Description: "t"},
		&DeliveryWindow{Bytes: 1 << 40},
		&FetchTail{Sub: 1, Gen: 2, Seq: 3, Offset: 4, Bytes: 5},
		&TailChunk{Sub: 1, Gen: 2, Seq: 3, Offset: 4, Payload: []byte("p"), Gone: true},
		&RenewLease{Id: 1, AckedEpoch: 2},
		&LeaseUpdate{Id: 1, DurationMs: 2, Epoch: 3, Full: true, Since: 4, Add: []string{"a"}, Remove: []string{"b"}, More: true, Policy: []byte("{}"), Slots: []uint32{1, 2}, Queues: []string{"c"}},
		&Notice{Sub: 1, Gen: 2, Condition: "c", Description: "t"},
		&PartitionLossUpdate{Sub: 1, Loss: PartitionLoss{AtMost: 2, Unknown: 3}, AckedLoss: PartitionLoss{AtMost: 1, Unknown: 4}},
		&request{Op: "o", Body: []byte("b")}, &response{Code: codeRefused, Body: []byte("b")},
	}
}

func TestEveryMessageComesBack(t *testing.T) {
	seen := map[Kind]bool{}
	for _, m := range samples() {
		seen[m.Kind()] = true
		// All fields set: a field that the codec forgets must show.
		v := reflect.ValueOf(m).Elem()
		for i := range v.NumField() {
			if v.Field(i).IsZero() {
				t.Errorf("%v: sample has no %s", m.Kind(), v.Type().Field(i).Name)
			}
		}
		for _, in := range []Message{m, newMessage(m.Kind())} { // with all fields, and with none
			list, err := parseMessages(appendMessage(nil, in))
			if err != nil {
				t.Fatalf("%v: %v", m.Kind(), err)
			}
			if len(list) != 1 || !reflect.DeepEqual(list[0], in) {
				t.Errorf("%v:\n got %+v\nwant %+v", m.Kind(), list[0], in)
			}
		}
	}
	for k := range kindNames {
		if !seen[k] {
			t.Errorf("no sample of %v", k)
		}
	}
}

// Fields added by a later version at the end of a message are skipped.
func TestUnknownFieldsAreSkipped(t *testing.T) {
	for _, m := range samples() {
		b := appendMessage(nil, m)
		b = append(b, "later"...)
		b[4] += byte(len("later"))
		b = appendMessage(b, &Ping{})
		list, err := parseMessages(b)
		if err != nil || len(list) != 2 || !reflect.DeepEqual(list[0], m) {
			t.Errorf("%v: %v %+v", m.Kind(), err, list)
		}
	}
}

// A field added at the end of a message is none where an earlier version has sent it.
func TestMissingFieldsAreNone(t *testing.T) {
	for _, m := range []Message{new(Welcome), new(TopicStatus)} {
		b := appendMessage(nil, m)
		b = b[:len(b)-3] // without the Pressure
		b[4] -= 3
		list, err := parseMessages(appendMessage(b, &Ping{}))
		if err != nil || len(list) != 2 || !reflect.DeepEqual(list[0], m) {
			t.Errorf("%v: %v %+v", m.Kind(), err, list)
		}
	}
}

func TestMalformedBodies(t *testing.T) {
	valid := appendMessage(appendHeader(nil, header{dir: up, group: 1, session: 2, seq: 3}), &Hello{Router: "r"})
	change := func(at int, v byte) []byte {
		b := bytes.Clone(valid)
		b[at] = v
		return b
	}
	for _, test := range []struct {
		name string
		body []byte
	}{
		{"empty", nil},
		{"short header", valid[:headerSize-1]},
		{"version", change(0, 2)},
		{"direction 0", change(1, 0)},
		{"direction 4", change(1, 4)},
		{"unknown kind", change(headerSize, 200)},
		{"message longer than the body", change(headerSize+4, 200)},
		{"message shorter than its fields", change(headerSize+4, 2)},
		{"cut", valid[:len(valid)-1]},
		{"rest too short for a message", append(bytes.Clone(valid), 1, 0, 0)},
		{"too large", make([]byte, MaxPacketBytes+1)},
	} {
		_, rest, err := parseHeader(test.body)
		if err == nil {
			_, err = parseMessages(rest)
		}
		if !errors.Is(err, ErrMalformed) {
			t.Errorf("%s: %v", test.name, err)
		}
	}
}

// A claimed count allocates nothing.
func TestCountsAreNotBelieved(t *testing.T) {
	for _, m := range []Message{new(PublishBatch), new(Welcome), new(PublishAck), new(TopicStatus), new(LeaseUpdate)} {
		body := bytes.Repeat([]byte{0xff}, 20)
		r := reader{b: body}
		if allocated := testing.AllocsPerRun(10, func() {
			r = reader{b: body}
			m.decode(&r)
		}); allocated > 4 {
			t.Errorf("%v: %v allocations", m.Kind(), allocated)
		}
		if r.err == nil {
			t.Errorf("%v: no error", m.Kind())
		}
	}
	r := reader{b: append(appendUint(nil, 1<<40), make([]byte, 100)...)}
	if list := readList(&r, 1, func(v *[1 << 20]byte) {}); list != nil || !errors.Is(r.err, errLong) {
		t.Errorf("%d items, %v", len(list), r.err)
	}
}

func TestSetSeq(t *testing.T) {
	b := appendHeader(nil, header{dir: down, group: 7, session: 8})
	setSeq(b, 1<<50)
	h, _, err := parseHeader(b)
	if want := (header{dir: down, group: 7, session: 8, seq: 1 << 50}); err != nil || h != want {
		t.Fatalf("%+v %v", h, err)
	}
}

// FuzzBody: what can be read is written the same way again, and nothing panics.
func FuzzBody(f *testing.F) {
	hd := header{dir: up, group: 1, session: 2, seq: 3}
	all := appendHeader(nil, hd)
	for _, m := range samples() {
		f.Add(appendMessage(appendHeader(nil, hd), m))
		all = appendMessage(all, m)
	}
	f.Add(all)
	f.Fuzz(func(t *testing.T, body []byte) {
		h, rest, err := parseHeader(body)
		if err != nil {
			return
		}
		list, err := parseMessages(rest)
		if err != nil {
			return
		}
		again := appendHeader(nil, h)
		for _, m := range list {
			again = appendMessage(again, m)
		}
		_, rest, err = parseHeader(again)
		if err != nil {
			t.Fatal(err)
		}
		list2, err := parseMessages(rest)
		if err != nil {
			t.Fatal(err)
		}
		if !reflect.DeepEqual(list, list2) {
			t.Fatalf("%+v\n%+v", list, list2)
		}
	})
}

func BenchmarkPublishBody(b *testing.B) {
	payload := make([]byte, 128)
	for i := range payload {
		payload[i] = byte(rand.Uint32())
	}
	m := &PublishBatch{}
	for n := range uint64(100) {
		m.Items = append(m.Items, PublishItem{StreamSeq: n, Address: "orders/eu", Payload: payload})
	}
	b.ReportAllocs()
	for b.Loop() {
		body := appendMessage(make([]byte, 0, BatchBytes), m)
		if _, err := parseMessages(body); err != nil {
			b.Fatal(err)
		}
	}
}
