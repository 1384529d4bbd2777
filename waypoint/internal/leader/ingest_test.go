package leader

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// TestPublish shows a publisher's conversation: kept, and wanted by nobody.
func TestPublish(t *testing.T) {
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
			t.Fatalf("backlog %v", b)
		}
	})
}

// TestG01NoAckBeforeApply holds the command back: nobody hears anything, nothing goes out.
func TestG01NoAckBeforeApply(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		a, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 10)
		a.receive()
		c.receive()
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		a.publish("news", "one")
		a.want()
		c.want()
		ts.raft.release()
		a.want("ack through 1")
		c.want("deliver 1.1 #1 one")
		// Confirming, too.
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		c.accept(sub, 1, c.deliveries()...)
		c.want()
		ts.raft.release()
		c.want("committed 1.1 1")
	})
}

// TestOneCommandInFlight has what comes in meanwhile make up the next command.
func TestOneCommandInFlight(t *testing.T) {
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
			t.Fatalf("%d commands in flight", ts.raft.waiting())
		}
		ts.raft.release()
		if got := ts.raft.count() - before; got != 2 {
			t.Fatalf("%d commands, want 2", got)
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
			t.Fatalf("ended: %q", reason)
		}
		b := ts.reconnect(a)
		b.want("welcome stream 1 last 1")
	})
}

// TestG04StreamAcrossLeaderChange loses the leader at every point of a publish, and has the router send again what it has no
// answer for: nothing is doubled, lost or reordered.
func TestG04StreamAcrossLeaderChange(t *testing.T) {
	for name, proposalResult := range map[string]struct {
		err     error
		applied bool
	}{
		"applied, answer lost": {raft.ErrUnknown, true},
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
					a.want() // no answer: nobody knows
					if reason := a.closeReason(); reason == "" {
						t.Fatal("the session goes on")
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
						m, err := ts.machine.Message(ts.cursor(sub).Topic, seq)
						if err != nil {
							t.Fatal(err)
						}
						got = append(got, string(m.Payload))
					}
					if want := []string{"one", "two", "three", "four"}; !slices.Equal(got, want) {
						t.Fatalf("kept %v, want %v", got, want)
					}
				})
			})
		}
	}
}

// TestRefusalsAreRemembered until the router has acknowledged them.
func TestRefusalsAreRemembered(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.subscribe("news", model.Limits{MaxMessages: 2, Overflow: model.OverflowReject})
		a := ts.connect("r1", 1)
		a.publish("news", "1", "2", "3")
		a.send(&rpc.PublishBatch{Items: []rpc.PublishItem{{StreamSeq: 4, Canceled: true}}})
		a.want("welcome stream 1 last 0", "ack through 3 refused 3(limit s1 2/2)", "topics refusing news(s1 2/2)",
			"ack through 4 refused 4(canceled)")
		ts.restart()
		b := ts.reconnect(a)
		b.want("welcome stream 1 last 4 refused 3(limit) refused 4(canceled)", "topics refusing news(s1 2/2)")
		b.send(&pb.AckRefusals{Through: 3})
		b.disconnect()
		c := ts.reconnect(b)
		c.want("welcome stream 1 last 4 refused 4(canceled)", "topics refusing news(s1 2/2)")
	})
}

// TestCancelOfStoredPublish is answered as it was.
func TestCancelOfStoredPublish(t *testing.T) {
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
			t.Fatalf("backlog %d", n)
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
			t.Fatalf("lanes %+v", streams)
		}
		late := ts.reconnect(again)
		late.want("stream expired")
		if late.closeReason() == "" {
			t.Fatal("the session goes on")
		}
		late.stream = 0
		ts.reconnect(late).want("welcome stream 3 last 0") // an incarnation is used once
		if idle.closeReason() != "" {
			t.Fatal("an idle router's session ended")
		}
	})
}

// TestStreamTimeoutRestartsWithLeader makes sure that a new leader waits for as long as anyone.
func TestStreamTimeoutRestartsWithLeader(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		a := ts.connect("r1", 1)
		a.publish("news", "one")
		time.Sleep(time.Hour) // its session is open all the time
		ts.restart()
		time.Sleep(9 * time.Minute)
		ts.reconnect(a).want("welcome stream 1 last 1")
	})
}

// TestStreamSurvivesClockStep has the clocks of a majority set an hour ahead while a router has no session: it was silent for seconds, and gets
// its lane back. Without it, it would not learn what became of what it had sent.
func TestStreamSurvivesClockStep(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		a := ts.connect("r1", 1)
		a.publish("news", "one")
		a.disconnect()
		ts.raft.set(func(f *fakeRaft) { f.skew = time.Hour.Milliseconds() })
		time.Sleep(time.Minute) // lanes are looked at several times
		ts.wait()
		ts.reconnect(a).want("welcome stream 1 last 1")
	})
}

func TestHello(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		first := ts.connect("r1", 5)
		older := &fakeClient{ts: ts, name: "r1", incarnation: 4}
		older.s = ts.server.open(older, &pb.Hello{Router: "r1", Incarnation: 4})
		if reason := older.closeReason(); !strings.Contains(reason, "newer incarnation") {
			t.Errorf("an older incarnation: %q", reason)
		}
		newer := &fakeClient{ts: ts, name: "r2", incarnation: 1}
		newer.s = ts.server.open(newer, &pb.Hello{Router: "r2", Incarnation: 1, Term: 9})
		if reason := newer.closeReason(); !strings.HasPrefix(reason, "refused") {
			t.Errorf("who has seen a newer leader: %q", reason)
		}
		again := ts.reconnect(first)
		again.want("welcome stream 1 last 0")
		if first.closeReason() == "" {
			t.Error("the router's older session goes on")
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
			t.Fatalf("backlog %d", n)
		}
	})
}

// TestCommandsAreBounded publishes more than fits into one, from two routers: each gets its share of every command.
func TestCommandsAreBounded(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.subscribe("news", model.Limits{})
		a, b := ts.connect("r1", 1), ts.connect("r2", 1)
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		a.publish("news", "first")
		for range 30 {
			a.publishN("news", 10, 10<<10)
		}
		b.publishN("news", 100, 10<<10)
		before := ts.raft.count()
		ts.raft.release()
		for i, c := range ts.raft.all()[before+1:] {
			bytes, by := 0, map[uint64]int{}
			for _, p := range c.Publish {
				bytes += len(p.Payload)
				by[p.Stream]++
			}
			if bytes > 1<<20+10<<10 {
				t.Errorf("command %d has %d bytes", i, bytes)
			}
			if i == 0 && (by[1] < 40 || by[2] < 40) {
				t.Errorf("the first command has %v of each", by)
			}
		}
		if last := ts.machine.LastSeq(); last != 401 {
			t.Fatalf("%d kept", last)
		}
	})
}

func TestInboxIsBounded(t *testing.T) {
	withShard(t, func(c *Config) { c.InboxBytes = 100 << 10 }, func(t *testing.T, ts *testShard) {
		a := ts.connect("r1", 1)
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		for range 30 {
			a.publishN("news", 1, 10<<10)
		}
		if reason := a.closeReason(); !strings.Contains(reason, "too many queued publishes") {
			t.Fatalf("ended: %q", reason)
		}
		ts.raft.release()
		b := ts.reconnect(a)
		if got := b.receive(); !strings.HasPrefix(got, "welcome") {
			t.Fatal(got)
		}
	})
}

// TestStopsWithTheLeadership resets sessions and refuses requests.
func TestStopsWithTheLeadership(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		a := ts.connect("r1", 1)
		ts.depose()
		if a.closeReason() == "" || ts.server != nil || ts.stopped != 1 {
			t.Fatalf("the session ended %q, server %v, stopped %d times", a.closeReason(), ts.server, ts.stopped)
		}
		err := ts.tryRequest(rpc.OpStats, rpc.StatsRequest{}, nil)
		if e, ok := err.(*rpc.NotLeaderError); !ok || e.Leader != "other" {
			t.Fatalf("request: %v", err)
		}
		if s := ts.leader.Status(); s.Leading {
			t.Fatalf("status %+v", s)
		}
		ts.elect()
		ts.reconnect(a).want("welcome stream 1 last 0")
	})
}

// TestRequestsFailWithEpoch when the leader changes under them.
func TestRequestsFailWithEpoch(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		errs := make(chan error, 2)
		for sub := range uint64(2) {
			body := fmt.Sprintf(`{"start":[{"sub":%d,"address":"news"}]}`, sub+1)
			ts.leader.Handle("meta", rpc.OpCursors, []byte(body), func(_ []byte, err error) { errs <- err })
			ts.wait()
		}
		ts.raft.drop(raft.ErrUnknown)
		if _, ok := (<-errs).(*rpc.UnavailableError); !ok {
			t.Error("the one in flight: its outcome is not known")
		}
		if _, ok := (<-errs).(*rpc.NotLeaderError); !ok {
			t.Error("the one that waited had no effect")
		}
	})
}

// TestMalformedRequests are refused for good.
func TestMalformedRequests(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		for op, body := range map[string]string{"dance": `{}`, rpc.OpCursors: `{"start":7}`, rpc.OpStats: `[`} {
			ts.leader.Handle("meta", op, []byte(body), func(_ []byte, err error) {
				if _, ok := err.(*rpc.Error); !ok {
					t.Errorf("%s %s: %v", op, body, err)
				}
			})
		}
		sub := ts.subscribe("news", model.Limits{})
		var out rpc.UpdateCursorsResponse
		ts.request(rpc.OpCursors, rpc.UpdateCursorsRequest{Start: []rpc.StartCursor{{Sub: sub, Address: "other"}, {Sub: sub, Address: "news"}}}, &out)
		if len(out.Refused) != 1 || out.Refused[0].Sub != sub {
			t.Fatalf("refused %+v", out.Refused)
		}
		if _, ok := ts.machine.FindTopic(shard.Unfiltered("other")); ok {
			t.Error("a refused start made a topic")
		}
	})
}
