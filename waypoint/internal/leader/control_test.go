package leader

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// peek formats the messages of a backlog as seq, state and number of failures.
func (ts *testShard) peek(sub, from uint64, count int) string {
	ts.t.Helper()
	out := new(pb.PeekResponse)
	ts.request(&pb.PeekRequest{Sub: sub, From: from, Count: uint32(count)}, out)
	var list []string
	for _, m := range out.Messages {
		s := fmt.Sprintf("%d:%s", m.Seq, m.State)
		if m.Failed > 0 {
			s += fmt.Sprintf("x%d", m.Failed)
		}
		list = append(list, s)
	}
	if out.Next != 0 {
		list = append(list, "...")
	}
	return strings.Join(list, " ")
}

func (ts *testShard) dropMessages(in *pb.DropMessagesRequest) *pb.DropMessagesResponse {
	ts.t.Helper()
	out := new(pb.DropMessagesResponse)
	ts.request(in, out)
	ts.wait()
	return out
}

// A peek shows a backlog without consuming it.
func TestPeekShowsTheBacklogWithoutConsumingIt(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publish("news", "1", "2", strings.Repeat("3", 20<<10), "4", "5", "6")
		want := func(from uint64, count int, want string) {
			t.Helper()
			if got := ts.peek(sub, from, count); got != want {
				t.Fatalf("peek from %d: got %s, want %s", from, got, want)
			}
		}
		want(0, 2, "1:waiting 2:waiting ...")
		c.attach(attachment{sub: sub, gen: 1, credit: 4})
		d := wantSeqs(t, c, "1 2 3 4")
		c.accept(onLink{sub: sub, gen: 1}, d[1])
		c.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed|rpc.FlagUndeliverable, d[2])
		want(0, 100, "1:in-flight 3:parkedx1 4:in-flight 5:waiting 6:waiting")
		want(4, 1, "4:in-flight ...")
		want(7, 9, "")
		wantSeqs(t, c, "")

		out := new(pb.PeekResponse)
		ts.request(&pb.PeekRequest{Sub: sub, From: 3, Count: 1}, out)
		if m := out.Messages[0]; m.Size != 20<<10 || len(m.Payload) != rpc.MaxPeekBytes || m.Time == 0 {
			t.Fatalf("got %d of %d bytes, stored at %d", len(m.Payload), m.Size, m.Time)
		}
		ts.request(&pb.PeekRequest{Sub: sub, From: 3, Count: 2, Whole: true, Offset: 1000}, out)
		if rest, next := out.Messages[0].Payload, out.Messages[1].Payload; len(rest) != 20<<10-1000 || string(next) != "4" {
			t.Fatalf("a whole peek from an offset got %d bytes, and then %q", len(rest), next)
		}
		ts.restart()
		want(0, 3, "1:in-doubt 3:in-doubtx1 4:in-doubt ...")
		if err := ts.tryRequest(&pb.PeekRequest{Sub: 99}, nil); err == nil || !strings.Contains(err.Error(), "no cursor") {
			t.Fatalf("peek at an unknown subscription: got error %v", err)
		}
	})
}

// An operator can drop a single message in any state, and the subscriber gets a gap for it.
func TestSkipDropsOneMessageAndReportsAGap(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		ts.subscribe("other", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publish("news", "1", "2", "3")
		p.publish("other", "4")
		p.publish("news", "5", "6", "7", "8")
		c.attach(attachment{sub: sub, gen: 1, credit: 3})
		d := wantSeqs(t, c, "1 2 3")
		skip := func(seq, total uint64, gone bool) {
			t.Helper()
			if got := ts.dropMessages(&pb.DropMessagesRequest{Sub: sub, Seq: seq}); got.DroppedByOperator != total || got.NotFound != gone {
				t.Fatalf("skip %d: got %+v, want total %d and gone %v", seq, got, total, gone)
			}
		}
		c.accept(onLink{sub: sub, gen: 1}, d[0])
		skip(1, 0, true) // acknowledged
		skip(4, 0, true) // in another feed
		skip(9, 0, true) // not yet published
		skip(2, 1, false)
		skip(2, 1, true) // the request is idempotent
		skip(6, 2, false)
		c.receive()
		c.accept(onLink{sub: sub, gen: 1}, d[1]) // too late: acknowledged and ignored
		c.want("ignored 1.1 2")
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 100})
		got := wantSeqs(t, c, "5 7 8")
		if g := got[0].Gap; g == nil || g.Messages != 2 || g.Causes[model.CauseOperator] != g.Messages {
			t.Fatalf("unexpected gap %+v", g)
		}
		c.accept(onLink{sub: sub, gen: 1}, append(got, d[2])...)
		if cur := ts.cursor(sub); cur.Backlog.Messages != 0 || cur.Acknowledged.Messages != 5 || cur.Gap.Version != 0 {
			t.Fatalf("unexpected cursor %+v", cur)
		}
	})
}

// An operator can drop a message in the batch that commits its failure.
func TestSkipDropsAMessageInTheBatchOfItsFailure(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publish("news", "1", "2")
		c.attach(attachment{sub: sub, gen: 1, credit: 1})
		d := wantSeqs(t, c, "1")
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		p.publish("news", "3") // so that the outcome and the request wait for the same batch
		c.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed, d[0])
		done := make(chan *pb.DropMessagesResponse, 1)
		go func() {
			out := new(pb.DropMessagesResponse)
			ts.request(&pb.DropMessagesRequest{Sub: sub, Seq: 1}, out)
			done <- out
		}()
		ts.wait()
		ts.raft.release()
		if got := <-done; got.DroppedByOperator != 1 || got.NotFound {
			t.Fatalf("skip: got %+v, want one message dropped", got)
		}
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 100})
		wantSeqs(t, c, "2 3")
	})
}

// A purge drops the messages up to its seq and leaves later ones.
func TestPurgeDropsMessagesUpToItsSeqAndLeavesLaterOnes(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 12})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishN("news", bodySet{count: 10, size: 10})
		c.attach(attachment{sub: sub, gen: 1, credit: 5})
		d := wantSeqs(t, c, "1 2 3 4 5")
		c.accept(onLink{sub: sub, gen: 1}, d[0], d[2])
		c.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagUndeliverable, d[3])
		purge := &pb.DropMessagesRequest{Sub: sub, Through: 8}
		for range 2 { // the request is idempotent
			if got := ts.dropMessages(purge); got.DroppedByOperator != 6 {
				t.Fatalf("purge: got %+v, want a total of 6", got)
			}
		}
		if got := fmt.Sprint(ts.pending(sub)); got != "[9 10]" {
			t.Fatalf("got backlog %s, want [9 10]", got)
		}
		last := ts.raft.all()[ts.raft.count()-1].Drop
		if len(last) != 1 || len(last[0].Ranges) != 2 {
			t.Fatalf("got drops %+v, want one with two ranges", last)
		}
		p.publishN("news", bodySet{count: 12, size: 10}) // the limit applies to what is left
		if got := ts.pending(sub); len(got) != 12 || got[0] != 11 {
			t.Fatalf("got backlog %v, want 12 messages from 11 on", got)
		}
		c.receive()
		c.accept(onLink{sub: sub, gen: 1}, d[1], d[4])
		c.want("ignored 1.1 2 5")
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 7})
		if got := wantSeqs(t, c, "11 12"); got[0].Gap == nil || got[0].Gap.Messages != 8 {
			t.Fatalf("unexpected gap %+v", got[0].Gap)
		}
		if got := ts.dropMessages(&pb.DropMessagesRequest{Sub: sub, Through: 1 << 60}); got.DroppedByOperator != 18 || len(ts.pending(sub)) != 0 {
			t.Fatalf("purge of everything: got %+v and backlog %v", got, ts.pending(sub))
		}
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 8})
		p.publishN("news", bodySet{count: 1, size: 10})
		c.accept(onLink{sub: sub, gen: 1}, wantSeqs(t, c, "23")...) // later messages are delivered
		time.Sleep(5 * time.Second)
		if stored := ts.cursor(sub); stored.Ranges != 0 {
			t.Fatalf("unexpected cursor %+v", stored)
		}
	})
}

// The shard applies each of meta's request numbers once and in order, even across a restart.
func TestG02LateCursorUpdatesAreIgnored(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		start, sub := []*pb.StartCursor{{Sub: 1, Address: "jobs", Shared: true}}, []uint64{1}
		send := func(req *pb.UpdateCursorsRequest, wantExpected uint64, wantCursor bool) {
			t.Helper()
			out := new(pb.UpdateCursorsResponse)
			ts.request(req, out)
			if _, ok := ts.machine.Cursor(1); out.ExpectedNumber != wantExpected || ok != wantCursor {
				t.Fatalf("%v: got %v and cursor %v, want number %d and %v", req, out, ok, wantExpected, wantCursor)
			}
			ts.restart()
		}
		send(&pb.UpdateCursorsRequest{Number: 2, Start: start}, 1, false)
		send(&pb.UpdateCursorsRequest{Number: 1, Start: start}, 0, true)
		send(&pb.UpdateCursorsRequest{Number: 2}, 0, true) // counts although it changes no cursor
		send(&pb.UpdateCursorsRequest{Number: 2, EndIdle: sub}, 3, true)
		send(&pb.UpdateCursorsRequest{Number: 3, End: sub}, 0, false)
		send(&pb.UpdateCursorsRequest{Number: 1, Start: start}, 4, false)

		// Two requests with the same number wait for the same batch.
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		for _, req := range []*pb.UpdateCursorsRequest{{End: sub}, {Number: 4}, {Number: 4, Start: start}} {
			ts.leader.Handle("meta", req, func(proto.Message, error) {})
			ts.wait()
		}
		ts.raft.release()
		ts.wait()
		send(&pb.UpdateCursorsRequest{Number: 5}, 0, false)
	})
}
