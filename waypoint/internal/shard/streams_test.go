package shard

import (
	"errors"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

func TestStreamAcceptsOnlyNextNumber(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	one := func(stream, n uint64) PublishResult {
		t.Helper()
		return r.mustApply(Command{Publish: []StreamPublish{{Stream: stream, Number: n, Address: "a", Payload: []byte("x")}}}).Publish[0]
	}
	for _, s := range []struct {
		name   string
		n      uint64
		status PublishStatus
		last   uint64
	}{
		{"skips ahead at the start", 2, StatusOutOfOrder, 0},
		{"zero", 0, StatusRepeated, 0},
		{"the first", 1, StatusStored, 1},
		{"again", 1, StatusRepeated, 1},
		{"skips ahead", 3, StatusOutOfOrder, 1},
		{"the second", 2, StatusStored, 2},
		{"an old one", 1, StatusRepeated, 2},
	} {
		if got := one(stream, s.n); got.Status != s.status {
			t.Errorf("%s: status %d, want %d", s.name, got.Status, s.status)
		}
		if l, _ := r.Stream(stream); l.Last != s.last {
			t.Errorf("%s: last %d, want %d", s.name, l.Last, s.last)
		}
		r.checkRestore()
	}
	if got := one(stream+1, 1); got.Status != StatusUnknownStream {
		t.Errorf("unknown stream: got status %d", got.Status)
	}
	if b, _ := r.Backlog(1); b.Messages != 2 {
		t.Errorf("stored %v, want 2 messages", b)
	}
}

func TestRepeatedAndEarlyPublishesInOneCommandAreIgnored(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	p := func(n uint64) StreamPublish { return StreamPublish{Stream: stream, Number: n, Address: "a"} }
	got := r.mustApply(Command{Publish: []StreamPublish{p(1), p(2), p(2), p(4), p(3), p(4)}}).Publish
	for i, want := range []PublishStatus{StatusStored, StatusStored, StatusRepeated, StatusOutOfOrder, StatusStored, StatusStored} {
		if got[i].Status != want {
			t.Errorf("publish %d: status %d, want %d", i, got[i].Status, want)
		}
	}
	if got[1].At.Seq+1 != got[4].At.Seq {
		t.Errorf("an ignored publish took a seq: %+v", got)
	}
}

func TestRefusalsStayUntilAcknowledged(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	limit := &pb.Refusal{Condition: "amqp:resource-limit-exceeded", Subscription: "s1", Reason: 1, Limit: 10, Used: 9, RetryAfterMs: 100}
	result := r.mustApply(Command{Publish: []StreamPublish{
		{Stream: stream, Number: 1, Address: "a", Payload: []byte("kept")},
		{Stream: stream, Number: 2, Address: "a", Decision: DecisionRefuse, Refusal: limit},
		{Stream: stream, Number: 3, Decision: DecisionVoid},
		{Stream: stream, Number: 4, Address: "a", Decision: DecisionNoSubscribers},
		{Stream: stream, Number: 5, Address: "nobody"},
		{Stream: stream, Number: 6, Decision: DecisionRefuse},
	}})
	for i, want := range []PublishStatus{StatusStored, StatusRefused, StatusRefused, StatusNoSubscribers,
		StatusNoSubscribers, StatusRefused} {
		if got := result.Publish[i].Status; got != want {
			t.Errorf("publish %d: status %d, want %d", i+1, got, want)
		}
	}
	want := []Refused{{2, limit}, {3, &pb.Refusal{Reason: uint32(model.ReasonCanceled)}}, {6, &pb.Refusal{}}}
	check := func() {
		t.Helper()
		got := r.Refusals(stream)
		if len(got) != len(want) {
			t.Fatalf("refusals %+v, want %+v", got, want)
		}
		for i := range want {
			if got[i].Number != want[i].Number || !proto.Equal(got[i].Refusal, want[i].Refusal) {
				t.Errorf("refusal %d is %+v, want %+v", i, got[i], want[i])
			}
		}
		r.checkRestore()
	}
	check()
	r.mustApply(Command{AckRefusals: []*AckRefusals{{Stream: stream, Through: 2}, {Stream: 99, Through: 5}}})
	want = want[1:]
	check()
	r.mustApply(Command{DeleteStream: []uint64{stream}})
	want = nil
	check()
	if strings.Contains(r.dump(), "\nf ") {
		t.Error("refusals of a deleted stream are still stored")
	}
}

func TestEachIncarnationHasOneStream(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	streams := r.mustApply(Command{OpenStream: []*OpenStream{{Router: "r", Incarnation: 1}, {Router: "r", Incarnation: 2},
		{Router: "s", Incarnation: 1}, {Router: "r", Incarnation: 1}}}).Streams
	if streams[0].ID == streams[1].ID || streams[0].ID == streams[2].ID || streams[0].ID != streams[3].ID {
		t.Errorf("streams %+v", streams)
	}
	r.createCursor(1, "a", model.Limits{})
	r.now += 1000
	r.publish(streams[0].ID, "a", 1, 2, 3)
	again := r.mustApply(Command{OpenStream: []*OpenStream{{Router: "r", Incarnation: 1}}}).Streams[0]
	if again.ID != streams[0].ID || again.Last != 3 || again.LastActive != r.now {
		t.Errorf("opened again: %+v", again)
	}
	if l, ok := r.FindStream("r", 1); !ok || l != again {
		t.Errorf("found %+v %v", l, ok)
	}
	// A deleted stream is not revived, neither by publish number 1 nor by opening it again.
	r.mustApply(Command{DeleteStream: []uint64{again.ID}})
	if s := r.mustApply(Command{Publish: []StreamPublish{{Stream: again.ID, Number: 1,
		Address: "a"}}}).Publish[0].Status; s != StatusUnknownStream {
		t.Errorf("got status %d, want StatusUnknownStream", s)
	}
	if l := r.mustApply(Command{OpenStream: []*OpenStream{{Router: "r",
		Incarnation: 1}}}).Streams[0]; l.ID <= streams[2].ID || l.Last != 0 {
		t.Errorf("opened after deletion: %+v", l)
	}
	if result := r.do(Command{OpenStream: []*OpenStream{{Router: "", Incarnation: 1}}}); len(result.Faults) != 1 ||
		len(result.Streams) != 1 {
		t.Errorf("a router without a name: %+v", result)
	}
	r.checkRestore()
}

func TestNewerCommandIsFatal(t *testing.T) {
	s := openStore(t)
	state, err := s.State(1)
	if err != nil {
		t.Fatal(err)
	}
	type died struct{ err error }
	m := New(Config{State: state, Fatal: func(msg string, err error) { panic(died{err}) }})
	if err := m.Restore(); err != nil {
		t.Fatal(err)
	}
	defer func() {
		if d, ok := recover().(died); !ok || !errors.Is(d.err, pb.ErrNewer) {
			t.Errorf("ended with %v, want pb.ErrNewer", d)
		}
	}()
	b := state.NewBatch()
	defer b.Close()
	m.Apply(b, Entry{Index: 1, Data: rawCommand(&pb.ShardCommand{MinVersion: pb.FeatureLevel + 1})})
	t.Error("Apply returned")
}

func TestMalformedCommandIsSkipped(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	before := r.memory()
	c := Command{OpenStream: []*OpenStream{{Router: "r", Incarnation: 1}}}
	data := c.Encode(nil)
	result := r.doBytes(data[:len(data)-1])
	if !errors.Is(result.Err, errMalformed) || r.written.bytes != 0 || r.memory() != before {
		t.Errorf("result %+v, wrote %v", result, r.written.writes)
	}
}

func TestRestoreRejectsInconsistentState(t *testing.T) {
	for name, damage := range map[string]func(r *replica, b *storage.Batch){
		"no feed": func(r *replica, b *storage.Batch) {
			b.Delete(appendKey(nil, keyFeed, 1))
		},
		"no cursor": func(r *replica, b *storage.Batch) {
			b.Delete(appendKey(nil, keyCursor, 1))
		},
		"no messages": func(r *replica, b *storage.Batch) {
			b.DeleteRange(appendKey(nil, keyMessage), appendKeyAfter(nil, keyMessage))
		},
		"no header": func(r *replica, b *storage.Batch) { b.Delete(appendKey(nil, keyHeader)) },
		"stale progress": func(r *replica, b *storage.Batch) {
			stale := progress{floor: Position{Seq: 1, Totals: totals(1, 70)}}
			b.Set(appendKey(nil, keyProgress, 1), stale.append(nil))
		},
		"refusal without a stream": func(r *replica, b *storage.Batch) { b.Delete(appendKey(nil, keyStream, 1)) },
	} {
		t.Run(name, func(t *testing.T) {
			r := newReplica(t, openStore(t), 1)
			stream := r.openStream()
			r.createCursor(1, "a", model.Limits{})
			m := r.publish(stream, "a", 6, 6, 6)
			r.mustApply(Command{Publish: []StreamPublish{{Stream: stream, Number: 4, Decision: DecisionVoid}}})
			r.ack(1, m[0], m[2])
			b := r.state.NewBatch()
			defer b.Close()
			damage(r, b)
			if err := b.Commit(r.index); err != nil {
				t.Fatal(err)
			}
			m2 := New(r.config)
			if err := m2.Restore(); !errors.Is(err, storage.ErrCorrupt) {
				t.Errorf("error %v, want ErrCorrupt", err)
			}
		})
	}
}
