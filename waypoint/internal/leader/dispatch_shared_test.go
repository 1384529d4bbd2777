package leader

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// subscribeShared makes a cursor for whose messages links compete.
func (ts *testShard) subscribeShared(address string, limits model.Limits) uint64 {
	ts.t.Helper()
	ts.subs++
	ts.request(rpc.OpCursors, rpc.UpdateCursorsRequest{Start: []rpc.StartCursor{{Sub: ts.subs, Address: address, Owner: "operator", Name: address, Limits: limits, Shared: true}}}, nil)
	if !ts.cursor(ts.subs).Shared {
		ts.t.Fatal("the cursor is not shared")
	}
	return ts.subs
}

// byLink lists deliveries by the link that they went to.
func byLink(list []rpc.Deliver) map[uint64][]rpc.Deliver {
	out := map[uint64][]rpc.Deliver{}
	for _, d := range list {
		out[d.Gen] = append(out[d.Gen], d)
	}
	return out
}

// attachAll joins links, numbered from 1, and says that there are no others.
func (a *fakeClient) attachAll(sub uint64, links int, credit uint64) {
	for i := range links {
		a.attach(sub, uint64(i)+1, credit)
	}
	a.send(&pb.ReattachDone{})
}

// TestSharedAmongAll: each message goes to one link, whoever has least, at whichever router.
func TestSharedBalancesLinks(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		p, a, b := ts.connect("p", 1), ts.connect("a", 1), ts.connect("b", 1)
		p.publishN("jobs", 2, 10) // nobody is there
		a.attachAll(sub, 2, 100)
		b.attachAll(sub, 1, 100)
		p.publishN("jobs", 28, 10)
		fromA, fromB := byLink(a.deliveries()), b.deliveries()
		seen := map[uint64]bool{}
		for _, d := range slices.Concat(fromA[1], fromA[2], fromB) {
			if seen[d.Seq] || d.Redelivered {
				t.Errorf("%d goes out again", d.Seq)
			}
			seen[d.Seq] = true
		}
		if len(fromA[1]) != 10 || len(fromA[2]) != 10 || len(fromB) != 10 || len(seen) != 30 {
			t.Fatalf("%d, %d and %d of 30", len(fromA[1]), len(fromA[2]), len(fromB))
		}
		// Who settles gets more, who does not gets nothing while others have less.
		for range 20 {
			b.accept(sub, 1, fromB...)
			p.publishN("jobs", 1, 10)
			fromB = b.deliveries()
			if len(fromB) != 1 {
				t.Fatalf("it went to somebody who has ten")
			}
		}
		if more := a.deliveries(); len(more) > 0 {
			t.Errorf("%d went to who settles nothing", len(more))
		}
		b.accept(sub, 1, fromB...)
		a.accept(sub, 1, fromA[1]...)
		a.accept(sub, 2, fromA[2]...)
		ts.wait()
		if cur := ts.cursor(sub); cur.Backlog.Messages != 0 || cur.Acked.Messages != 50 {
			t.Errorf("cursor %+v", cur)
		}
	})
}

// TestSharedOutcomeOfAnother: what a link says of a message that is another one's is answered, and changes nothing.
func TestSharedOutcomeFromWrongLink(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		a := ts.connect("a", 1)
		a.attachAll(sub, 2, 1)
		a.publishN("jobs", 1, 10)
		got := a.deliveries()
		other := 3 - got[0].Gen
		a.accept(sub, other, got...)
		a.want(fmt.Sprintf("committed 1.%d 1", other))
		if cur := ts.cursor(sub); cur.Backlog.Messages != 1 {
			t.Errorf("cursor %+v", cur)
		}
		a.accept(sub, got[0].Gen, got...)
		ts.wait()
		if cur := ts.cursor(sub); cur.Backlog.Messages != 0 {
			t.Errorf("cursor %+v", cur)
		}
	})
}

// TestSharedIsNotHoarded: who is alone and settles nothing leaves something of max-in-flight to who comes next.
func TestSharedFairShare(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{MaxInFlight: 20})
		a := ts.connect("a", 1)
		a.attachAll(sub, 1, 1000)
		a.publishN("jobs", 100, 10)
		first := a.deliveries()
		if len(first) < 10 || len(first) >= 20 {
			t.Fatalf("%d went to the first, of 20", len(first))
		}
		a.attach(sub, 2, 1000)
		second := a.deliveries()
		if len(second) == 0 || len(first)+len(second) > 20 {
			t.Fatalf("%d and %d, of 20", len(first), len(second))
		}
		// The backlog goes out as they settle, and no more than that is ever in flight.
		inFlight := append(first, second...)
		for acked := 0; acked < 100; {
			if len(inFlight) == 0 || len(inFlight) > 20 {
				t.Fatalf("%d in flight, %d confirmed", len(inFlight), acked)
			}
			a.accept(sub, inFlight[0].Gen, inFlight[0])
			acked++
			inFlight = append(inFlight[1:], a.deliveries()...)
		}
	})
}

// TestSharedReleased goes to the next one before anything new, and says so.
func TestSharedReleased(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		a := ts.connect("a", 1)
		a.attachAll(sub, 1, 3)
		a.publish("jobs", "one", "two", "three", "four")
		got := wantSeqs(t, a, "1 2 3")
		a.attach(sub, 2, 0)
		a.receive()
		a.outcome(sub, 1, rpc.Released, 0, got[1])
		a.outcome(sub, 1, rpc.Modified, rpc.FlagFailed, got[0])
		a.send(&pb.Credit{Sub: sub, Gen: 2, Limit: 3})
		a.want("committed 1.1 2", "committed 1.1 1", "deliver 1.2 #1 one count 1 again", "deliver 1.2 #2 two again", "deliver 1.2 #4 four")
	})
}

// TestSharedUndeliverableHere: it goes to the others, and if there are none, to who comes. What can't go to one holds up nothing.
func TestSharedUndeliverableHere(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		a, b := ts.connect("a", 1), ts.connect("b", 1)
		a.attachAll(sub, 1, 10)
		b.attachAll(sub, 1, 0)
		b.receive()
		a.publish("jobs", "one", "two")
		got := wantSeqs(t, a, "1 2")
		a.outcome(sub, 1, rpc.Modified, rpc.FlagUndeliverable, got[0])
		a.outcome(sub, 1, rpc.Modified, rpc.FlagUndeliverable|rpc.FlagFailed, got[1])
		a.publish("jobs", "three")
		wantSeqs(t, a, "3")
		b.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 10})
		b.want("deliver 1.1 #1 one again", "deliver 1.1 #2 two count 1 again")
		b.outcome(sub, 1, rpc.Modified, rpc.FlagUndeliverable, got[0])
		b.deliveries()
		if s := ts.stats(sub); s.Parked != 1 || s.Links != 2 {
			t.Errorf("stats %+v", s)
		}
		a.publish("jobs", "four")
		if more := append(a.deliveries(), b.deliveries()...); len(more) != 1 || more[0].Seq != 4 {
			t.Errorf("got %+v", more)
		}
		// A new leader is told by the routers.
		ts.restart()
		a, b = ts.reconnect(a), ts.reconnect(b)
		a.send(&pb.Attach{Sub: sub, Gen: 1, Credit: 10, Unacked: []*pb.UnackedDelivery{{Seq: 3}}, Parked: []uint64{1, 2}}, &pb.ReattachDone{})
		b.send(&pb.Attach{Sub: sub, Gen: 1, Credit: 10, Unacked: []*pb.UnackedDelivery{{Seq: 2, Attempts: 1}, {Seq: 4}}, Parked: []uint64{1}}, &pb.ReattachDone{})
		if more := append(a.deliveries(), b.deliveries()...); len(more) > 0 {
			t.Errorf("got %+v", more)
		}
		b.outcome(sub, 1, rpc.Released, 0, rpc.Deliver{Seq: 2, Attempts: 1})
		a.attach(sub, 2, 1)
		a.want("attached 1.2 backlog 4", "deliver 1.2 #1 one again")
		b.want("committed 1.1 2", "deliver 1.1 #2 two count 1 again")
	})
}

// TestSharedLeave: what a link has not settled goes to another one; it costs no entry, however many come and go.
func TestSharedDetach(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		a := ts.connect("a", 1)
		a.attachAll(sub, 1, 1)
		a.publish("jobs", "one")
		wantSeqs(t, a, "1")
		before := ts.raft.count()
		for gen := uint64(2); gen < 100; gen++ {
			a.attach(sub, gen, 1)
			a.send(&pb.Detach{Sub: sub, Gen: gen - 1})
			a.want(fmt.Sprintf("attached 1.%d backlog 1", gen), fmt.Sprintf("detached 1.%d", gen-1), fmt.Sprintf("deliver 1.%d #1 one again", gen))
		}
		if n := ts.raft.count() - before; n != 0 {
			t.Errorf("links that come and go cost %d entries", n)
		}
		// An outcome before it is committed first.
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		a.accept(sub, 99, rpc.Deliver{Seq: 1})
		a.send(&pb.Detach{Sub: sub, Gen: 99})
		a.want()
		ts.raft.release()
		a.want("committed 1.99 1", "detached 1.99")
		// When nobody has been there for a while the router is none that may hold anything, and what comes then is new to everybody.
		time.Sleep(2 * time.Second)
		ts.wait()
		if cur := ts.cursor(sub); len(cur.Holders) != 0 || cur.HighWaterMark != 1 {
			t.Errorf("cursor %+v", cur)
		}
		a.publish("jobs", "two")
		ts.restart()
		a = ts.reconnect(a)
		a.receive()
		a.attachAll(sub, 1, 1)
		a.want("attached 1.1 backlog 1", "deliver 1.1 #2 two")
		// What somebody was there for is not.
		a.send(&pb.Detach{Sub: sub, Gen: 1})
		time.Sleep(2 * time.Second)
		ts.restart()
		a = ts.reconnect(a)
		a.receive()
		a.attachAll(sub, 1, 1)
		a.want("attached 1.1 backlog 1", "deliver 1.1 #2 two again")
	})
}

// TestSharedSessionLost: what a router has stays its own until it says that it has not, or never will.
func TestSharedSessionLost(t *testing.T) {
	g := &fakeRegistry{}
	withShard(t, func(c *Config) { c.Registry = g }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		a, b := ts.connect("a", 1), ts.connect("b", 1)
		a.attachAll(sub, 2, 2)
		b.attachAll(sub, 1, 0)
		a.publish("jobs", "one", "two", "three", "four")
		got := byLink(a.deliveries())
		a.disconnect()
		b.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 10})
		b.publish("jobs", "five")
		time.Sleep(10 * time.Second)
		wantSeqs(t, b, "5")
		// Of one link it has both, of the other one was lost on its way; and one is settled.
		a = ts.reconnect(a)
		a.attach(sub, 1, 0, unackedOf(got[1]...)...)
		a.send(&pb.Attach{Sub: sub, Gen: 2, Unacked: unackedOf(got[2][1])})
		a.accept(sub, 2, got[2][1])
		if more := byLink(a.deliveries()); len(more) != 0 {
			t.Errorf("got %+v", more)
		}
		a.send(&pb.ReattachDone{})
		wantSeqs(t, b, fmt.Sprint(got[2][0].Seq, "!"))
		// The same router's next process knows of nothing.
		a.disconnect()
		c := ts.connect("a", 2)
		c.send(&pb.ReattachDone{})
		time.Sleep(time.Second)
		wantSeqs(t, b, fmt.Sprint(got[1][0].Seq, "! ", got[1][1].Seq, "!"))
		ts.wait()
		if cur := ts.cursor(sub); len(cur.Holders) != 1 || cur.Holders[0].Router != "b" {
			t.Errorf("holders %+v", cur.Holders)
		}
	})
}

// TestG04SharedLeaderChange: a new leader sends what came since at once. What may have been handed out before it waits for all routers: those that are back have said
// what they have, and of the one that never comes meta says that it is gone.
func TestG04SharedLeaderChange(t *testing.T) {
	g := &fakeRegistry{}
	withShard(t, func(c *Config) { c.Registry = g }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		a, b := ts.connect("a", 1), ts.connect("b", 7)
		a.attachAll(sub, 1, 3)
		b.attachAll(sub, 1, 3)
		a.publishN("jobs", 8, 10)
		fromA, fromB := a.deliveries(), b.deliveries()
		if len(fromA) != 3 || len(fromB) != 3 {
			t.Fatalf("%d and %d", len(fromA), len(fromB))
		}
		ts.restart()
		a = ts.reconnect(a)
		a.attach(sub, 1, 10, unackedOf(fromA...)...)
		a.send(&pb.ReattachDone{})
		a.accept(sub, 1, fromA[0])
		a.publishN("jobs", 1, 10)
		wantSeqs(t, a, "9")
		time.Sleep(10 * time.Second) // b has a lease
		wantSeqs(t, a, "")
		g.mu.Lock()
		g.dead = []rpc.RouterIncarnation{{Router: "b", Incarnation: 7}}
		g.mu.Unlock()
		time.Sleep(time.Second)
		want := ""
		for _, d := range fromB {
			want += fmt.Sprint(d.Seq, "! ")
		}
		rest := wantSeqs(t, a, want+"7! 8!")
		// b comes back after all. What it says of what went to others is answered, and changes nothing; what nobody has yet stays its own.
		b = ts.reconnect(b)
		a.outcome(sub, 1, rpc.Released, 0, rest[2])
		a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 0})
		b.attach(sub, 1, 0, unackedOf(fromB...)...)
		b.accept(sub, 1, fromB...)
		ts.wait()
		if cur := ts.cursor(sub); cur.Acked.Messages > 2 {
			t.Errorf("cursor %+v", cur)
		}
	})
}

// TestSharedWindow: a router that takes no more bytes holds up no other.
func TestSharedWindow(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		a, b := ts.connectWithoutWindow("a"), ts.connect("b", 1)
		a.attachAll(sub, 1, 10)
		b.attachAll(sub, 1, 10)
		b.publishN("jobs", 4, 1000)
		wantSeqs(t, b, "1 2 3 4")
		a.send(&pb.DeliveryWindow{Bytes: 1500})
		b.publishN("jobs", 4, 1000)
		wantSeqs(t, a, "5 6")
		wantSeqs(t, b, "7 8")
	})
}

// TestSharedDrain: each link that drains gets its share and then its answer, though others take everything.
func TestSharedDrain(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{MaxInFlight: 6})
		a := ts.connect("a", 1)
		a.attachAll(sub, 3, 0)
		a.receive()
		a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 5, Drain: true}, &pb.Credit{Sub: sub, Gen: 2, Limit: 5, Drain: true})
		a.want("drained 1.1 limit 5", "drained 1.2 limit 5")
		a.publishN("jobs", 10, 3)
		a.send(&pb.Credit{Sub: sub, Gen: 3, Limit: 100})
		if got := a.deliveries(); len(got) != 5 {
			t.Fatalf("got %d", len(got))
		}
		a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 7, Drain: true})
		a.want("deliver 1.1 #6 6.x", "drained 1.1 limit 7")
	})
}

// TestSharedEnded: the links of a subscription that is removed are told so.
func TestSharedRemoved(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		a := ts.connect("a", 1)
		a.attachAll(sub, 1, 10)
		a.publish("jobs", "one")
		wantSeqs(t, a, "1")
		ts.unsubscribe(sub)
		a.want("ended 1.1 amqp:resource-deleted")
		a.accept(sub, 1, rpc.Deliver{Seq: 1})
		a.want("committed 1.1 1")
		a.attach(sub, 2, 1)
		a.want("ended 1.2 amqp:resource-deleted")
		time.Sleep(5 * time.Second)
	})
}

// TestSharedGivenUp: limits act on a shared cursor as on any, also on what may be with a router that has not said so.
func TestSharedLimits(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{MaxMessages: 10, MaxInFlight: 4})
		a := ts.connect("a", 1)
		a.attachAll(sub, 2, 1)
		a.publishN("jobs", 2, 3)
		got := a.deliveries()
		a.publishN("jobs", 13, 3)
		ts.wantPending(sub, append([]uint64{1, 2}, span(8, 15)...))
		a.accept(sub, got[0].Gen, got[0])
		a.send(&pb.Credit{Sub: sub, Gen: got[0].Gen, Limit: 2})
		if next := a.deliveries(); len(next) != 1 || next[0].Seq != 8 || next[0].Gap == nil || next[0].Gap.Messages != 5 {
			t.Errorf("got %+v", next)
		}
		ts.restart()
		a = ts.reconnect(a)
		a.publishN("jobs", 5, 3)
		if cur := ts.cursor(sub); cur.Backlog.Messages != 10 || cur.ByCause[4].Messages == 0 {
			t.Errorf("cursor %+v", cur)
		}
		a.send(&pb.Attach{Sub: sub, Gen: 1, Credit: 100}, &pb.ReattachDone{})
		wantSeqs(t, a, "11! 12! 13!")
	})
}

// TestSharedMaxDeliveries: attempts count whoever made them.
func TestSharedMaxDeliveries(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{MaxDeliveries: 3})
		a := ts.connect("a", 1)
		a.attachAll(sub, 2, 10)
		a.publish("jobs", "poison")
		for range 3 {
			got := a.deliveries()
			if len(got) != 1 {
				t.Fatalf("got %+v", got)
			}
			a.outcome(sub, got[0].Gen, rpc.Modified, rpc.FlagFailed, got[0])
		}
		wantSeqs(t, a, "")
		if cur := ts.cursor(sub); cur.Backlog.Messages != 0 || cur.ByCause[model.CauseMaxDeliveries].Messages != 1 {
			t.Errorf("cursor %+v", cur)
		}
	})
}

// TestSharedNewGoesOnBesideTheRefused: a message that nobody takes holds up nothing that comes behind it, though another link has enough.
func TestSharedUndeliverableDoesNotBlock(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{MaxInFlight: 4})
		a := ts.connect("a", 1)
		a.attachAll(sub, 1, 10)
		a.publishN("jobs", 3, 10)
		wantSeqs(t, a, "1 2 3")
		a.attach(sub, 2, 10)
		a.publishN("jobs", 1, 10)
		a.outcome(sub, 2, rpc.Modified, rpc.FlagUndeliverable, wantSeqs(t, a, "4")[0])
		a.receive()
		a.publishN("jobs", 1, 10)
		if got := wantSeqs(t, a, "5"); got[0].Gen != 2 {
			t.Errorf("it went to link %d", got[0].Gen)
		}
	})
}

// TestSharedOneOfTwoIsGone: what a router held that will never say so goes on, whatever is not known of another one.
func TestSharedOneOfTwoRoutersDies(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		a, b, d := ts.connect("a", 1), ts.connect("b", 1), ts.connect("d", 1)
		a.attachAll(sub, 1, 1)
		b.attachAll(sub, 1, 1)
		a.publish("jobs", "one", "two")
		got := a.deliveries()
		d.attachAll(sub, 1, 10)
		d.receive()
		a.disconnect()
		b.disconnect()
		ts.connect("a", 2).send(&pb.ReattachDone{})
		time.Sleep(time.Second)
		wantSeqs(t, d, fmt.Sprint(got[0].Seq, "!"))
	})
}

// TestSharedExpiredElsewhere: what has expired is given up, and nothing behind it that a router may hold which has not said so yet.
func TestSharedExpirySparesAbsentRouter(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		a, b := ts.connect("a", 1), ts.connect("b", 1)
		a.attachAll(sub, 1, 1)
		a.publish("jobs", withTTL(3*time.Second))
		first := wantSeqs(t, a, "1")
		b.attachAll(sub, 1, 1)
		a.publish("jobs", withTTL(3*time.Second))
		second := wantSeqs(t, b, "2")
		ts.restart()
		a = ts.reconnect(a)
		a.attach(sub, 1, 5, unackedOf(first...)...)
		a.send(&pb.ReattachDone{})
		time.Sleep(4 * time.Second)
		a.outcome(sub, 1, rpc.Released, 0, first[0])
		ts.wait()
		b = ts.reconnect(b)
		b.attach(sub, 1, 1, unackedOf(second...)...)
		b.send(&pb.ReattachDone{})
		b.accept(sub, 1, second...)
		ts.wait()
		if cur := ts.cursor(sub); cur.Acked.Messages != 1 || cur.Dropped.Messages != 1 {
			t.Errorf("confirmed %d, given up %v", cur.Acked.Messages, cur.Dropped)
		}
	})
}

// TestSharedIdle: meta is told when nobody has used a subscription for as long as its limits allow, and it ends only if that is still so.
func TestSharedIdle(t *testing.T) {
	g := &fakeRegistry{}
	withShard(t, func(c *Config) { c.Registry = g }, func(t *testing.T, ts *testShard) {
		limits := model.Limits{ExpiresAfterMS: 60_000}
		used, unused, backlog, forever := ts.subscribeShared("used", limits), ts.subscribeShared("unused", limits), ts.subscribeShared("backlog", limits), ts.subscribeShared("forever", model.Limits{})
		a := ts.connect("a", 1)
		a.send(&pb.ReattachDone{})
		a.publish("backlog", "one")
		idle := func(want ...uint64) {
			t.Helper()
			ts.wait()
			g.mu.Lock()
			defer g.mu.Unlock()
			if !slices.Equal(g.idle, want) {
				t.Fatalf("idle are %v, want %v", g.idle, want)
			}
			g.idle = nil
		}
		for gen := range uint64(6) {
			idle()
			a.attach(used, gen+1, 1)
			a.publish("used", "something")
			got := a.deliveries()
			a.accept(used, gen+1, got...)
			a.send(&pb.Detach{Sub: used, Gen: gen + 1})
			time.Sleep(10 * time.Second)
		}
		time.Sleep(10 * time.Second)
		idle(unused)
		time.Sleep(time.Minute)
		idle(used, unused)
		a.publish("unused", "something after all")
		var out rpc.UpdateCursorsResponse
		ts.request(rpc.OpCursors, rpc.UpdateCursorsRequest{EndIdle: []uint64{used, unused, 77}}, &out)
		if len(out.Refused) != 1 || out.Refused[0].Sub != unused {
			t.Errorf("refused are %+v, want what has a backlog now", out.Refused)
		}
		// An operator's removal asks only whether something is kept: whoever is there loses nothing.
		a.attach(forever, 1, 1)
		ts.wait()
		ts.request(rpc.OpCursors, rpc.UpdateCursorsRequest{EndIdle: []uint64{forever}, EndEmpty: []uint64{backlog}}, &out)
		if len(out.Refused) != 2 {
			t.Errorf("refused are %+v, want what has a link, and what has a backlog", out.Refused)
		}
		out = rpc.UpdateCursorsResponse{}
		ts.request(rpc.OpCursors, rpc.UpdateCursorsRequest{EndEmpty: []uint64{forever, 77}}, &out)
		if len(out.Refused) != 0 {
			t.Errorf("refused are %+v", out.Refused)
		}
		for sub, want := range map[uint64]bool{used: false, unused: true, backlog: true, forever: false} {
			if _, found := ts.machine.Cursor(sub); found != want {
				t.Errorf("subscription %d is there: %v, want %v", sub, found, want)
			}
		}
	})
}

// TestSharedCutOff: what one link refuses goes to another one, though the cursor holds nothing new.
func TestSharedSuspended(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{MaxMessages: 2, MaxInFlight: 20, Overflow: model.OverflowSuspend})
		a := ts.connect("a", 1)
		a.attachAll(sub, 1, 10)
		a.publish("jobs", "one", "two", "three")
		got := wantSeqs(t, a, "1 2")
		a.attach(sub, 2, 0)
		a.receive()
		a.outcome(sub, 1, rpc.Modified, rpc.FlagUndeliverable, got...)
		a.receive()
		a.send(&pb.Credit{Sub: sub, Gen: 2, Limit: 10})
		wantSeqs(t, a, "1! 2!")
	})
}

// TestG01NothingIsTakenForAQueueThatIsNotThere: a message to an address that the policy keeps is refused while nothing is kept of it for whoever comes, though another
// subscription would take it; and a new leader says the same.
func TestG01PublishToMissingQueueIsRefused(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.subscribe("jobs", model.Limits{})
		a := ts.connect("a", 1)
		queued := func(n uint64) {
			a.send(&rpc.PublishBatch{Items: []rpc.PublishItem{{StreamSeq: n, ToQueue: true, Address: "jobs", Payload: []byte("job")}}})
		}
		queued(1)
		if got := a.receive(); !strings.Contains(got, "removed") {
			t.Errorf("it is answered %q", got)
		}
		ts.subscribeShared("jobs", model.Limits{})
		queued(2)
		if got := a.receive(); strings.Contains(got, "removed") {
			t.Errorf("it is answered %q", got)
		}
	})
}

// TestWhyWhileARouterIsAway: a new leader does not know what a router holds that has not come back. That is the reason, also where operators have made holes.
func TestStallAwaitingRouter(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{MaxInFlight: 1})
		a, b := ts.connect("a", 1), ts.connect("b", 1)
		a.attachAll(sub, 1, 1)
		b.publishN("jobs", 6, 10)
		wantSeqs(t, a, "1")
		for _, seq := range []uint64{3, 5} {
			ts.dropMessages(rpc.DropMessagesRequest{Sub: sub, Seq: seq})
		}
		ts.restart()
		b = ts.reconnect(b)
		b.attachAll(sub, 1, 10)
		b.publishN("jobs", 1, 10)
		if s := ts.stats(sub); stalledBy(s) != rpc.StallAwaitingRouter {
			t.Errorf("stats %+v", s)
		}
	})
}
