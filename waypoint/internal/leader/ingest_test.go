package leader

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A publish is acknowledged as stored, or as unmatched if the address has no subscription.
func TestPublishIsAcknowledgedAsStoredOrUnmatched(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		a := ts.connect("r1", 1)
		a.want("welcome stream 1 last 0")
		a.publish("news", "one", "two")
		a.want("ack through 2 unmatched 1 unmatched 2")
		sub := ts.subscribe("news", model.Limits{})
		a.publish("news", "three")
		a.publish("other", "four")
		a.want("ack through 3", "ack through 4 unmatched 4")
		if b := ts.cursor(sub).Backlog; b.Messages != 1 {
			t.Fatalf("unexpected backlog %v", b)
		}
	})
}

// Nothing is acknowledged or dispatched until its command is applied.
func TestG01NoAckBeforeApply(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		a, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 10})
		a.receive()
		c.receive()
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		a.publish("news", "one")
		a.want()
		c.want()
		ts.raft.release()
		a.want("ack through 1")
		c.want("deliver 1.1 #1 one")
		// The same holds for outcomes.
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		c.accept(onLink{sub: sub, gen: 1}, c.deliveries()...)
		c.want()
		ts.raft.release()
		c.want("committed 1.1 1")
	})
}

// Publishes that arrive while a command is in flight form one batch.
func TestPublishesBehindACommandInFlightFormOneBatch(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.subscribe("news", model.Limits{})
		a := ts.connect("r1", 1)
		a.receive()
		before := ts.raft.count()
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		for range 50 {
			a.publish("news", "x")
		}
		if ts.raft.waiting() != 1 {
			t.Fatalf("got %d commands in flight, want 1", ts.raft.waiting())
		}
		ts.raft.release()
		if got := ts.raft.count() - before; got != 2 {
			t.Fatalf("got %d commands, want 2", got)
		}
		a.want("ack through 1", "ack through 50")
	})
}

func TestStreamGapResetsSession(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		a := ts.connect("r1", 1)
		a.publish("news", "one")
		a.n = 7
		a.publish("news", "eight")
		if reason := a.closeReason(); !strings.Contains(reason, "gap in") {
			t.Fatalf("unexpected close reason %q", reason)
		}
		b := ts.reconnect(a)
		b.want("welcome stream 1 last 1")
	})
}

// The leader fails at each stage of a publish, and the router resends what was not acknowledged. Nothing is duplicated,
// lost or reordered.
func TestG04StreamStoresOnceInOrderAcrossALeaderChange(t *testing.T) {
	for name, proposalResult := range map[string]struct {
		err     error
		applied bool
	}{
		"applied, result lost": {raft.ErrUnknown, true},
		"void":                 {raft.ErrVoid, false},
		"never proposed":       {raft.ErrNotLeader, false},
	} {
		for _, restart := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", other replica: ", restart), func(t *testing.T) {
				withShard(t, nil, func(t *testing.T, ts *testShard) {
					sub := ts.subscribe("news", model.Limits{})
					a := ts.connect("r1", 1)
					a.publish("news", "one")
					a.receive()
					ts.raft.set(func(f *fakeRaft) { f.fail = proposalResult.err })
					a.publish("news", "two", "three")
					a.want() // the outcome is unknown
					if reason := a.closeReason(); reason == "" {
						t.Fatal("the session is still open")
					}
					if restart {
						ts.restart()
					} else {
						ts.depose()
						ts.elect()
					}
					a.n = 1
					b := ts.reconnect(a)
					last := uint64(1)
					if proposalResult.applied {
						last = 3
					}
					b.want(fmt.Sprintf("welcome stream 1 last %d", last))
					b.publish("news", "two", "three", "four")
					if proposalResult.applied {
						b.want("ack through 3", "ack through 4")
					} else {
						b.want("ack through 4")
					}
					var got []string
					for _, seq := range ts.pending(sub) {
						m, err := message.Read(ts.machine, ts.cursor(sub).Feed, seq)
						if err != nil {
							t.Fatal(err)
						}
						got = append(got, string(m.Payload))
					}
					if want := []string{"one", "two", "three", "four"}; !slices.Equal(got, want) {
						t.Fatalf("stored %v, want %v", got, want)
					}
				})
			})
		}
	}
}

// Each Welcome repeats a refusal until the router acknowledges it.
func TestRefusalsAreRemembered(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.subscribe("news", model.Limits{MaxMessages: 2, Overflow: model.OverflowReject})
		a := ts.connect("r1", 1)
		a.publish("news", "1", "2", "3")
		a.send(&rpc.PublishBatch{Items: []rpc.PublishItem{{StreamSeq: 4, Canceled: true}}})
		a.want("welcome stream 1 last 0", "ack through 3 refused 3(limit s1 2/2)", "addresses refusing news(s1 2/2)",
			"ack through 4 refused 4(canceled)")
		ts.restart()
		b := ts.reconnect(a)
		b.want("welcome stream 1 last 4 refused 3(limit) refused 4(canceled)", "addresses refusing news(s1 2/2)")
		b.send(&pb.AckRefusals{Through: 3})
		b.disconnect()
		c := ts.reconnect(b)
		c.want("welcome stream 1 last 4 refused 4(canceled)", "addresses refusing news(s1 2/2)")
	})
}

// Canceling a publish that is stored already has no effect.
func TestCancelOfAStoredPublishHasNoEffect(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		a := ts.connect("r1", 1)
		a.publish("news", "one")
		a.receive()
		a.send(&rpc.PublishBatch{Items: []rpc.PublishItem{{StreamSeq: 1, Canceled: true}, {StreamSeq: 2, Canceled: true}}})
		a.n = 2
		a.publish("news", "three")
		a.want("ack through 1", "ack through 2 refused 2(canceled)", "ack through 3")
		if n := ts.cursor(sub).Backlog.Messages; n != 2 {
			t.Fatalf("got backlog %d, want 2", n)
		}
	})
}

func TestIdleStreamExpires(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		gone, idle := ts.connect("gone", 1), ts.connect("idle", 1)
		gone.publish("news", "one")
		gone.disconnect()
		time.Sleep(9 * time.Minute)
		again := ts.reconnect(gone)
		again.want("welcome stream 1 last 1")
		again.disconnect()
		time.Sleep(11 * time.Minute)
		ts.wait()
		if streams := ts.machine.Streams(); len(streams) != 1 || streams[0].Router != "idle" {
			t.Fatalf("got streams %+v, want only the connected router's", streams)
		}
		late := ts.reconnect(again)
		late.want("stream expired")
		if late.closeReason() == "" {
			t.Fatal("the session is still open")
		}
		late.stream = 0
		ts.reconnect(late).want("welcome stream 3 last 0") // stream IDs are not reused
		if idle.closeReason() != "" {
			t.Fatal("the session of an idle router was closed")
		}
	})
}

// A new leader waits for the full timeout before it deletes a stream.
func TestStreamTimeoutRestartsWithLeader(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		a := ts.connect("r1", 1)
		a.publish("news", "one")
		time.Sleep(time.Hour) // its session stays open
		ts.restart()
		time.Sleep(9 * time.Minute)
		ts.reconnect(a).want("welcome stream 1 last 1")
	})
}

// A forward step of the group's clock does not expire the stream of a briefly disconnected router, which would then
// never learn the results of its publishes.
func TestStreamSurvivesClockStep(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		a := ts.connect("r1", 1)
		a.publish("news", "one")
		a.disconnect()
		ts.raft.set(func(f *fakeRaft) { f.skew = time.Hour.Milliseconds() })
		time.Sleep(time.Minute) // long enough for several scans
		ts.wait()
		ts.reconnect(a).want("welcome stream 1 last 1")
	})
}

func TestHelloIsCheckedForIncarnationTermAndStream(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		first := ts.connect("r1", 5)
		older := &fakeClient{ts: ts, name: "r1", incarnation: 4}
		older.s = ts.server.open(older, &pb.Hello{Router: "r1", Incarnation: 4})
		if reason := older.closeReason(); !strings.Contains(reason, "newer incarnation") {
			t.Errorf("older incarnation: got close reason %q", reason)
		}
		newer := &fakeClient{ts: ts, name: "r2", incarnation: 1}
		newer.s = ts.server.open(newer, &pb.Hello{Router: "r2", Incarnation: 1, Term: 9})
		if reason := newer.closeReason(); !strings.HasPrefix(reason, "refused") {
			t.Errorf("client with a higher term: got close reason %q", reason)
		}
		again := ts.reconnect(first)
		again.want("welcome stream 1 last 0")
		if first.closeReason() == "" {
			t.Error("the router's older session is still open")
		}
		other := ts.connect("r1", 6)
		other.want("welcome stream 2 last 0")
		stranger := &fakeClient{ts: ts, name: "r3", incarnation: 1, stream: 2}
		ts.reconnect(stranger).want("stream expired")
	})
}

func TestOverloadRetriesBatch(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		a := ts.connect("r1", 1)
		a.receive()
		ts.raft.set(func(f *fakeRaft) { f.overloaded = 3 })
		a.publish("news", "one")
		a.publish("news", "two")
		a.want()
		time.Sleep(time.Second)
		a.want("ack through 1", "ack through 2")
		if n := ts.cursor(sub).Backlog.Messages; n != 2 {
			t.Fatalf("got backlog %d, want 2", n)
		}
	})
}

// Two routers publish more than one command holds. Commands stay bounded, and each router gets a share.
func TestCommandsAreBounded(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.subscribe("news", model.Limits{})
		a, b := ts.connect("r1", 1), ts.connect("r2", 1)
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		a.publish("news", "first")
		for range 30 {
			a.publishN("news", bodySet{count: 10, size: 10 << 10})
		}
		b.publishN("news", bodySet{count: 100, size: 10 << 10})
		before := ts.raft.count()
		ts.raft.release()
		for i, c := range ts.raft.all()[before+1:] {
			bytes, by := 0, map[uint64]int{}
			for _, p := range c.Publish {
				bytes += len(p.Payload)
				by[p.Stream]++
			}
			if bytes > 1<<20+10<<10 {
				t.Errorf("command %d has %d bytes, above the limit", i, bytes)
			}
			if i == 0 && (by[1] < 40 || by[2] < 40) {
				t.Errorf("the first command has %v publishes by stream, want at least 40 each", by)
			}
		}
		if last := ts.machine.LastSeq(); last != 401 {
			t.Fatalf("stored %d messages, want 401", last)
		}
	})
}

func TestInboxIsBounded(t *testing.T) {
	withShard(t, func(c *Config) { c.InboxBytes = 100 << 10 }, func(t *testing.T, ts *testShard) {
		a := ts.connect("r1", 1)
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		for range 30 {
			a.publishN("news", bodySet{count: 1, size: 10 << 10})
		}
		if reason := a.closeReason(); !strings.Contains(reason, "too many queued publishes") {
			t.Fatalf("unexpected close reason %q", reason)
		}
		ts.raft.release()
		b := ts.reconnect(a)
		if got := b.receive(); !strings.HasPrefix(got, "welcome") {
			t.Fatal(got)
		}
	})
}

// Losing the leadership closes the sessions and refuses requests.
func TestStopsWithTheLeadership(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		a := ts.connect("r1", 1)
		ts.depose()
		if a.closeReason() == "" || ts.server != nil || ts.stopped != 1 {
			t.Fatalf("got close reason %q, server %v and %d stops", a.closeReason(), ts.server, ts.stopped)
		}
		err := ts.tryRequest(&pb.StatsRequest{}, nil)
		if e, ok := err.(*rpc.NotLeaderError); !ok || e.Leader != "other" {
			t.Fatalf("got error %v, want a NotLeaderError that names the leader", err)
		}
		if s := ts.leader.Status(); s.Leading {
			t.Fatalf("got status %+v, want not leading", s)
		}
		ts.elect()
		ts.reconnect(a).want("welcome stream 1 last 0")
	})
}

// The end of an epoch fails both the request in flight and the queued one.
func TestRequestsFailWithEpoch(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		errs := make(chan error, 2)
		for sub := range uint64(2) {
			req := &pb.UpdateCursorsRequest{Start: []*pb.StartCursor{{Sub: sub + 1, Address: "news"}}}
			ts.leader.Handle("meta", req, func(_ proto.Message, err error) { errs <- err })
			ts.wait()
		}
		ts.raft.drop(raft.ErrUnknown)
		if _, ok := (<-errs).(*rpc.UnavailableError); !ok {
			t.Error("the request in flight did not get an UnavailableError")
		}
		if _, ok := (<-errs).(*rpc.NotLeaderError); !ok {
			t.Error("the queued request did not get a NotLeaderError")
		}
	})
}

// A malformed request gets a permanent error.
func TestMalformedRequestsAreRefused(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		for _, req := range []proto.Message{&pb.OpenRequest{}, &pb.DryRunDropRequest{}} {
			if err := ts.tryRequest(req, nil); !errors.As(err, new(*rpc.Error)) {
				t.Errorf("%s: got %v, want an *rpc.Error", rpc.Name(req), err)
			}
		}
		sub := ts.subscribe("news", model.Limits{})
		out := new(pb.UpdateCursorsResponse)
		ts.request(&pb.UpdateCursorsRequest{Start: []*pb.StartCursor{{Sub: sub, Address: "other"}, {Sub: sub, Address: "news"}}}, out)
		if len(out.Refused) != 1 || out.Refused[0].Sub != sub {
			t.Fatalf("got refusals %+v, want one", out.Refused)
		}
		if _, ok := ts.machine.FindFeed(shard.Unfiltered("other")); ok {
			t.Error("a refused cursor created a feed")
		}
	})
}
