package leader

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// peek shows the messages of a backlog, each as its position, state and failed deliveries.
func (ts *testShard) peek(sub, from uint64, count int) string {
	ts.t.Helper()
	var out rpc.PeekResponse
	ts.request(rpc.OpPeek, rpc.PeekRequest{Sub: sub, From: from, Count: count}, &out)
	var list []string
	for _, m := range out.Messages {
		s := fmt.Sprintf("%d:%s", m.Seq, m.State)
		if m.Failed > 0 {
			s += fmt.Sprintf("x%d", m.Failed)
		}
		list = append(list, s)
	}
	if out.More {
		list = append(list, "...")
	}
	return strings.Join(list, " ")
}

func (ts *testShard) dropMessages(in rpc.DropMessagesRequest) rpc.DropMessagesResponse {
	ts.t.Helper()
	var out rpc.DropMessagesResponse
	ts.request(rpc.OpGiveUp, in, &out)
	ts.wait()
	return out
}

// TestPeek shows a backlog without taking anything of it.
func TestPeek(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publish("news", "1", "2", strings.Repeat("3", 20<<10), "4", "5", "6")
		want := func(from uint64, count int, want string) {
			t.Helper()
			if got := ts.peek(sub, from, count); got != want {
				t.Fatalf("peek from %d: %s, want %s", from, got, want)
			}
		}
		want(0, 2, "1:waiting 2:waiting ...")
		c.attach(sub, 1, 4)
		d := wantSeqs(t, c, "1 2 3 4")
		c.accept(sub, 1, d[1])
		c.outcome(sub, 1, rpc.Modified, rpc.FlagFailed|rpc.FlagUndeliverable, d[2])
		want(0, 100, "1:in-flight 3:parkedx1 4:in-flight 5:waiting 6:waiting")
		want(4, 1, "4:in-flight ...")
		want(7, 9, "")
		wantSeqs(t, c, "")

		var out rpc.PeekResponse
		ts.request(rpc.OpPeek, rpc.PeekRequest{Sub: sub, From: 3, Count: 1}, &out)
		if m := out.Messages[0]; m.Size != 20<<10 || len(m.Payload) != rpc.MaxPeekBytes || m.Time == 0 {
			t.Fatalf("%d bytes of %d, kept at %d", len(m.Payload), m.Size, m.Time)
		}
		ts.restart()
		want(0, 3, "1:unsure 3:unsurex1 4:unsure ...")
		if err := ts.tryRequest(rpc.OpPeek, rpc.PeekRequest{Sub: 99}, nil); err == nil || !strings.Contains(err.Error(), "no cursor") {
			t.Fatalf("peek at nobody's backlog: %v", err)
		}
	})
}

// TestSkip gives up single messages, wherever they are, and the subscriber is told of each.
func TestSkip(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		ts.subscribe("other", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publish("news", "1", "2", "3")
		p.publish("other", "4")
		p.publish("news", "5", "6", "7", "8")
		c.attach(sub, 1, 3)
		d := wantSeqs(t, c, "1 2 3")
		skip := func(seq, total uint64, gone bool) {
			t.Helper()
			if got := ts.dropMessages(rpc.DropMessagesRequest{Sub: sub, Seq: seq}); got.Total != total || got.Gone != gone {
				t.Fatalf("skip %d: %+v, want %d and %v", seq, got, total, gone)
			}
		}
		c.accept(sub, 1, d[0])
		skip(1, 0, true) // confirmed
		skip(4, 0, true) // another's
		skip(9, 0, true) // not there yet
		skip(2, 1, false)
		skip(2, 1, true) // asked again
		skip(6, 2, false)
		c.receive()
		c.accept(sub, 1, d[1]) // too late: answered, and nothing changes
		c.want("committed 1.1 2")
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 100})
		got := wantSeqs(t, c, "5 7 8")
		if g := got[0].Gap; g == nil || g.Messages != 2 || g.Causes[model.CauseOperator] != g.Messages {
			t.Fatalf("told of the gap %+v", g)
		}
		c.accept(sub, 1, append(got, d[2])...)
		if cur := ts.cursor(sub); cur.Backlog.Messages != 0 || cur.Acked.Messages != 5 || cur.Gap.Version != 0 {
			t.Fatalf("cursor %+v", cur)
		}
	})
}

// TestSkipPoison gives up a message that is failing at this very moment, in the command that counts it.
func TestSkipPoison(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publish("news", "1", "2")
		c.attach(sub, 1, 1)
		d := wantSeqs(t, c, "1")
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		p.publish("news", "3") // both wait for the next command
		c.outcome(sub, 1, rpc.Modified, rpc.FlagFailed, d[0])
		done := make(chan rpc.DropMessagesResponse, 1)
		go func() {
			var out rpc.DropMessagesResponse
			ts.request(rpc.OpGiveUp, rpc.DropMessagesRequest{Sub: sub, Seq: 1}, &out)
			done <- out
		}()
		ts.wait()
		ts.raft.release()
		if got := <-done; got.Total != 1 || got.Gone {
			t.Fatalf("skip: %+v", got)
		}
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 100})
		wantSeqs(t, c, "2 3")
	})
}

// TestPurge gives up all that there was when it was asked for, and what comes later stays.
func TestPurge(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 12})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishN("news", 10, 10)
		c.attach(sub, 1, 5)
		d := wantSeqs(t, c, "1 2 3 4 5")
		c.accept(sub, 1, d[0], d[2])
		c.outcome(sub, 1, rpc.Modified, rpc.FlagUndeliverable, d[3])
		purge := rpc.DropMessagesRequest{Sub: sub, Through: 8}
		for range 2 { // asked again
			if got := ts.dropMessages(purge); got.Total != 6 {
				t.Fatalf("purge: %+v", got)
			}
		}
		if got := fmt.Sprint(ts.pending(sub)); got != "[9 10]" {
			t.Fatalf("left: %s", got)
		}
		last := ts.raft.all()[ts.raft.count()-1].Drop
		if len(last) != 1 || len(last[0].Ranges) != 2 {
			t.Fatalf("given up in pieces: %+v", last)
		}
		p.publishN("news", 12, 10) // the limit counts what is left
		if got := ts.pending(sub); len(got) != 12 || got[0] != 11 {
			t.Fatalf("left: %v", got)
		}
		c.receive()
		c.accept(sub, 1, d[1], d[4])
		c.want("committed 1.1 2 5")
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 7})
		if got := wantSeqs(t, c, "11 12"); got[0].Gap == nil || got[0].Gap.Messages != 8 {
			t.Fatalf("told of the gap %+v", got[0].Gap)
		}
		if got := ts.dropMessages(rpc.DropMessagesRequest{Sub: sub, Through: 1 << 60}); got.Total != 18 || len(ts.pending(sub)) != 0 {
			t.Fatalf("purge of all: %+v, left %v", got, ts.pending(sub))
		}
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 8})
		p.publishN("news", 1, 10)
		c.accept(sub, 1, wantSeqs(t, c, "23")...) // what comes after it goes out
		time.Sleep(5 * time.Second)
		if stored := ts.cursor(sub); stored.Ranges != 0 {
			t.Fatalf("cursor %+v", stored)
		}
	})
}
