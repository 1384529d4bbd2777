package leader

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// subscribeShared creates a shared cursor and returns its subscription ID.
func (ts *testShard) subscribeShared(address string, limits model.Limits) uint64 {
	ts.t.Helper()
	ts.subs++
	ts.request(&pb.UpdateCursorsRequest{Start: []*pb.StartCursor{{Sub: ts.subs, Address: address,
		Owner: model.QueueOwner, Name: address, Limits: limits.Encode(), Shared: true}}}, nil)
	if !ts.cursor(ts.subs).Shared {
		ts.t.Fatal("the cursor is not shared")
	}
	return ts.subs
}

// byLink groups deliveries by link generation.
func byLink(list []rpc.Deliver) map[uint64][]rpc.Deliver {
	out := map[uint64][]rpc.Deliver{}
	for _, d := range list {
		out[d.Gen] = append(out[d.Gen], d)
	}
	return out
}

// attachments describes several links to one subscription, each with the same credit.
type attachments struct {
	sub    uint64
	links  int
	credit uint64
}

// attachAll attaches links with generations from 1 on, and then sends ReattachDone.
func (a *fakeClient) attachAll(all attachments) {
	for i := range all.links {
		a.attach(attachment{sub: all.sub, gen: uint64(i) + 1, credit: all.credit})
	}
	a.send(&pb.ReattachDone{})
}

// Each message goes to the one link with the fewest unsettled deliveries, on any router.
func TestSharedBalancesLinks(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		p, a, b := ts.connect("p", 1), ts.connect("a", 1), ts.connect("b", 1)
		p.publishN("jobs", bodySet{count: 2, size: 10}) // before any link attaches
		a.attachAll(attachments{sub: sub, links: 2, credit: 100})
		b.attachAll(attachments{sub: sub, links: 1, credit: 100})
		p.publishN("jobs", bodySet{count: 28, size: 10})
		fromA, fromB := byLink(a.deliveries()), b.deliveries()
		seen := map[uint64]bool{}
		for _, d := range slices.Concat(fromA[1], fromA[2], fromB) {
			if seen[d.Seq] || d.Redelivered {
				t.Errorf("message %d was redelivered", d.Seq)
			}
			seen[d.Seq] = true
		}
		if len(fromA[1]) != 10 || len(fromA[2]) != 10 || len(fromB) != 10 || len(seen) != 30 {
			t.Fatalf("got %d, %d and %d deliveries, want 10 each", len(fromA[1]), len(fromA[2]), len(fromB))
		}
		// A link that settles gets the new messages.
		for range 20 {
			b.accept(onLink{sub: sub, gen: 1}, fromB...)
			p.publishN("jobs", bodySet{count: 1, size: 10})
			fromB = b.deliveries()
			if len(fromB) != 1 {
				t.Fatalf("the link with the fewest unsettled deliveries did not get the message")
			}
		}
		if more := a.deliveries(); len(more) > 0 {
			t.Errorf("links that settle nothing got %d more messages", len(more))
		}
		b.accept(onLink{sub: sub, gen: 1}, fromB...)
		a.accept(onLink{sub: sub, gen: 1}, fromA[1]...)
		a.accept(onLink{sub: sub, gen: 2}, fromA[2]...)
		ts.wait()
		if cur := ts.cursor(sub); cur.Backlog.Messages != 0 || cur.Acknowledged.Messages != 50 {
			t.Errorf("unexpected cursor %+v", cur)
		}
	})
}

// Each link has a window of its own.
func TestG14MaxInFlightIsPerConsumer(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{MaxInFlight: 10})
		a := ts.connect("a", 1)
		a.attachAll(attachments{sub: sub, links: 1, credit: 1000})
		a.publishN("jobs", bodySet{count: 100, size: 10})
		first := a.deliveries()
		a.attach(attachment{sub: sub, gen: 2, credit: 1000})
		second := a.deliveries()
		if len(first) != 10 || len(second) != 10 {
			t.Fatalf("the links got %d and %d deliveries, want 10 each", len(first), len(second))
		}
		// The backlog drains without ever exceeding the two windows.
		inFlight := append(first, second...)
		for acked := 0; acked < 100; {
			if len(inFlight) == 0 || len(inFlight) > 20 {
				t.Fatalf("%d deliveries in flight after %d acknowledgements, want 1 to 20", len(inFlight), acked)
			}
			a.accept(onLink{sub: sub, gen: inFlight[0].Gen}, inFlight[0])
			acked++
			inFlight = append(inFlight[1:], a.deliveries()...)
		}
	})
}

// A detaching link's unsettled deliveries go to another link. Links come and go without commands.
func TestSharedLinkHandsOverItsDeliveriesOnDetach(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		a := ts.connect("a", 1)
		a.attachAll(attachments{sub: sub, links: 1, credit: 1})
		a.publish("jobs", "one")
		wantSeqs(t, a, "1")
		before := ts.raft.count()
		for gen := uint64(2); gen < 100; gen++ {
			a.attach(attachment{sub: sub, gen: gen, credit: 1})
			a.send(&pb.Detach{Sub: sub, Gen: gen - 1})
			a.want(fmt.Sprintf("attached 1.%d backlog 1", gen), fmt.Sprintf("detached 1.%d", gen-1),
				fmt.Sprintf("deliver 1.%d #1 one again", gen))
		}
		if n := ts.raft.count() - before; n != 0 {
			t.Errorf("attaching and detaching took %d commands, want 0", n)
		}
		// A detach waits for the link's outcomes to be committed.
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		a.accept(onLink{sub: sub, gen: 99}, rpc.Deliver{Seq: 1})
		a.send(&pb.Detach{Sub: sub, Gen: 99})
		a.want()
		ts.raft.release()
		a.want("committed 1.99 1", "detached 1.99")
		// A router without links stops being a holder, which lowers the high-water mark. Later messages are not
		// flagged.
		time.Sleep(2 * time.Second)
		ts.wait()
		if cur := ts.cursor(sub); len(cur.Holders) != 0 || cur.HighWaterMark != 1 {
			t.Errorf("unexpected cursor %+v", cur)
		}
		a.publish("jobs", "two")
		ts.restart()
		a = ts.reconnect(a)
		a.receive()
		a.attachAll(attachments{sub: sub, links: 1, credit: 1})
		a.want("attached 1.1 backlog 1", "deliver 1.1 #2 two")
		// A message that was dispatched stays flagged.
		a.send(&pb.Detach{Sub: sub, Gen: 1})
		time.Sleep(2 * time.Second)
		ts.restart()
		a = ts.reconnect(a)
		a.receive()
		a.attachAll(attachments{sub: sub, links: 1, credit: 1})
		a.want("attached 1.1 backlog 1", "deliver 1.1 #2 two again")
	})
}

// The node that stops leads the shard, and had the queue's only consumer. The next leader need not wait for its router.
func TestG12PlannedStopKeepsTheOrderOfAQueue(t *testing.T) {
	withShard(t, func(c *Config) { c.Meta = &fakeMeta{} }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		a := ts.connect("a", 1)
		a.attachAll(attachments{sub: sub, links: 1, credit: 1})
		a.publish("jobs", "one", "two", "three")
		a.accept(onLink{sub: sub, gen: 1}, a.deliveries()...)
		a.send(&pb.Detach{Sub: sub, Gen: 1})
		a.want("committed 1.1 1", "detached 1.1")
		a.disconnect()

		ts.leader.ReleaseHolders(t.Context())
		ts.restart()

		b := ts.connect("b", 1)
		b.receive()
		b.attachAll(attachments{sub: sub, links: 1, credit: 10})
		b.want("attached 1.1 backlog 2", "deliver 1.1 #2 two", "deliver 1.1 #3 three")
	})
}

// After a lost session, a router retains its deliveries until it reattaches without them or is found dead.
func TestRouterKeepsSharedDeliveriesUntilItReattaches(t *testing.T) {
	g := &fakeMeta{}
	withShard(t, func(c *Config) { c.Meta = g }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		a, b := ts.connect("a", 1), ts.connect("b", 1)
		a.attachAll(attachments{sub: sub, links: 2, credit: 2})
		b.attachAll(attachments{sub: sub, links: 1, credit: 0})
		a.publish("jobs", "one", "two", "three", "four")
		got := byLink(a.deliveries())
		a.disconnect()
		b.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 10})
		b.publish("jobs", "five")
		time.Sleep(10 * time.Second)
		wantSeqs(t, b, "5")
		// Link 1 has both messages. Link 2 lost one in transit and settles the other.
		a = ts.reconnect(a)
		a.attach(attachment{sub: sub, gen: 1, credit: 0}, unackedOf(got[1]...)...)
		a.send(&pb.Attach{Sub: sub, Gen: 2, Unacked: unackedOf(got[2][1])})
		a.accept(onLink{sub: sub, gen: 2}, got[2][1])
		if more := byLink(a.deliveries()); len(more) != 0 {
			t.Errorf("got %+v", more)
		}
		a.send(&pb.ReattachDone{})
		wantSeqs(t, b, fmt.Sprint(got[2][0].Seq))
		// The router restarts and holds nothing.
		a.disconnect()
		c := ts.connect("a", 2)
		c.send(&pb.ReattachDone{})
		time.Sleep(time.Second)
		wantSeqs(t, b, fmt.Sprint(got[1][0].Seq, "! ", got[1][1].Seq, "!"))
		ts.wait()
		if cur := ts.cursor(sub); len(cur.Holders) != 1 || cur.Holders[0].Router != "b" {
			t.Errorf("got holders %+v, want only b", cur.Holders)
		}
	})
}

// A new leader dispatches new messages at once. Older ones wait until every holder has reattached or meta reports it
// dead.
func TestG04NewLeaderHoldsOldSharedMessagesForTheirRouters(t *testing.T) {
	g := &fakeMeta{}
	withShard(t, func(c *Config) { c.Meta = g }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		a, b := ts.connect("a", 1), ts.connect("b", 7)
		a.attachAll(attachments{sub: sub, links: 1, credit: 3})
		b.attachAll(attachments{sub: sub, links: 1, credit: 3})
		a.publishN("jobs", bodySet{count: 8, size: 10})
		fromA, fromB := a.deliveries(), b.deliveries()
		if len(fromA) != 3 || len(fromB) != 3 {
			t.Fatalf("got %d and %d deliveries, want 3 each", len(fromA), len(fromB))
		}
		ts.restart()
		a = ts.reconnect(a)
		a.attach(attachment{sub: sub, gen: 1, credit: 10}, unackedOf(fromA...)...)
		a.send(&pb.ReattachDone{})
		a.accept(onLink{sub: sub, gen: 1}, fromA[0])
		a.publishN("jobs", bodySet{count: 1, size: 10})
		wantSeqs(t, a, "9")
		time.Sleep(10 * time.Second) // b still has its lease
		wantSeqs(t, a, "")
		g.mu.Lock()
		g.dead = []*pb.RouterIncarnation{{Router: "b", Incarnation: 7}}
		g.mu.Unlock()
		time.Sleep(time.Second)
		want := ""
		for _, d := range fromB {
			want += fmt.Sprint(d.Seq, "! ")
		}
		rest := wantSeqs(t, a, want+"7! 8!")
		// b returns after all. Its outcomes for messages that went to other links are ignored, but it retains the one
		// that no link has.
		b = ts.reconnect(b)
		a.outcome(onLink{sub: sub, gen: 1}, rpc.Released, 0, rest[2])
		a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 0})
		b.attach(attachment{sub: sub, gen: 1, credit: 0}, unackedOf(fromB...)...)
		b.accept(onLink{sub: sub, gen: 1}, fromB...)
		ts.wait()
		if cur := ts.cursor(sub); cur.Acknowledged.Messages > 2 {
			t.Errorf("unexpected cursor %+v", cur)
		}
	})
}

// No link opens such a queue at the new leader, which must still find out that its holder has gone.
func TestQueueExpiresIfItsLastConsumerLeftDuringALeaderChange(t *testing.T) {
	meta := &fakeMeta{}
	withShard(t, func(c *Config) { c.Meta = meta }, func(t *testing.T, ts *testShard) {
		limits := model.Limits{ExpiresAfterMS: 60_000}
		abandoned := ts.subscribeShared("abandoned", limits)
		held := ts.subscribeShared("held", limits)
		ts.connect("returns", 1).attach(attachment{sub: abandoned, gen: 1, credit: 1})
		ts.connect("cut-off", 1).attach(attachment{sub: held, gen: 1, credit: 1})
		ts.wait()

		ts.depose()
		ts.elect()
		ts.connect("returns", 1).send(&pb.ReattachDone{})
		time.Sleep(2 * time.Minute)

		meta.mu.Lock()
		defer meta.mu.Unlock()
		if want := []uint64{abandoned}; !slices.Equal(meta.idle, want) {
			t.Errorf("got idle queues %v, want %v", meta.idle, want)
		}
	})
}

// A subscription that is idle for expires-after is reported to meta, and is deleted only if it is still idle then.
func TestIdleSubscriptionIsReportedAndEndsOnlyIfStillIdle(t *testing.T) {
	g := &fakeMeta{}
	withShard(t, func(c *Config) { c.Meta = g }, func(t *testing.T, ts *testShard) {
		limits := model.Limits{ExpiresAfterMS: 60_000}
		used, unused, backlog, forever := ts.subscribeShared("used", limits),
			ts.subscribeShared("unused", limits), ts.subscribeShared("backlog", limits), ts.subscribeShared("forever", model.Limits{})
		a := ts.connect("a", 1)
		a.send(&pb.ReattachDone{})
		a.publish("backlog", "one")
		ts.pause(ts.subscribeShared("paused", limits), rpc.UntilResumed)
		idle := func(want ...uint64) {
			t.Helper()
			ts.wait()
			g.mu.Lock()
			defer g.mu.Unlock()
			if !slices.Equal(g.idle, want) {
				t.Fatalf("got idle subscriptions %v, want %v", g.idle, want)
			}
			g.idle = nil
		}
		for gen := range uint64(6) {
			idle()
			a.attach(attachment{sub: used, gen: gen + 1, credit: 1})
			a.publish("used", "something")
			got := a.deliveries()
			a.accept(onLink{sub: used, gen: gen + 1}, got...)
			a.send(&pb.Detach{Sub: used, Gen: gen + 1})
			time.Sleep(10 * time.Second)
		}
		time.Sleep(10 * time.Second)
		idle(unused)
		time.Sleep(time.Minute)
		idle(used, unused)
		a.publish("unused", "something after all")
		out := new(pb.UpdateCursorsResponse)
		ts.request(&pb.UpdateCursorsRequest{EndIdle: []uint64{used, unused, 77}}, out)
		if len(out.Refused) != 1 || out.Refused[0].Sub != unused {
			t.Errorf("got refusals %+v, want only the subscription that has a backlog now", out.Refused)
		}
		// EndEmpty, unlike EndIdle, ignores links.
		a.attach(attachment{sub: forever, gen: 1, credit: 1})
		ts.wait()
		ts.request(&pb.UpdateCursorsRequest{EndIdle: []uint64{forever}, EndEmpty: []uint64{backlog}}, out)
		if len(out.Refused) != 2 {
			t.Errorf("got refusals %+v, want the subscription with a link and the one with a backlog", out.Refused)
		}
		out = &pb.UpdateCursorsResponse{}
		ts.request(&pb.UpdateCursorsRequest{EndEmpty: []uint64{forever, 77}}, out)
		if len(out.Refused) != 0 {
			t.Errorf("got refusals %+v, want none", out.Refused)
		}
		for sub, want := range map[uint64]bool{used: false, unused: true, backlog: true, forever: false} {
			if _, found := ts.machine.Cursor(sub); found != want {
				t.Errorf("subscription %d exists: got %v, want %v", sub, found, want)
			}
		}
	})
}

// A publish to a queue is refused while the queue has no cursor, even if another subscription would store it.
func TestG01PublishToMissingQueueIsRefused(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.subscribe("jobs", model.Limits{})
		a := ts.connect("a", 1)
		queued := func(n uint64) {
			a.send(&rpc.PublishBatch{Items: []rpc.PublishItem{{StreamSeq: n, ToQueue: true, Address: "jobs", Payload: []byte("job")}}})
		}
		queued(1)
		if got := a.receive(); !strings.Contains(got, "removed") {
			t.Errorf("unexpected response %q", got)
		}
		ts.subscribeShared("jobs", model.Limits{})
		queued(2)
		if got := a.receive(); strings.Contains(got, "removed") {
			t.Errorf("unexpected response %q", got)
		}
	})
}

// A publish from a router without a lease is refused only if its address has no subscription in this shard.
func TestG02PublishWithoutLeaseNeedsASubscription(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.subscribe("orders", model.Limits{})
		ts.subscribeSelector("selected", "color = 'red'", model.Limits{})
		a := ts.connect("a", 1)
		for i, c := range []struct {
			address          string
			noLease, refused bool
		}{{"orders", true, false}, {"selected", true, false}, {"moved", false, false}, {"moved", true, true}} {
			item := rpc.PublishItem{StreamSeq: uint64(i + 1), NoLease: c.noLease, Address: c.address,
				Payload: []byte("x")}
			a.send(&rpc.PublishBatch{Items: []rpc.PublishItem{item}})
			if got := a.receive(); strings.Contains(got, "removed") != c.refused {
				t.Errorf("%+v: unexpected response %q", c, got)
			}
		}
	})
}

// A router that has not reattached is reported as the stall, even if an operator's drops have left gaps in the backlog.
func TestRouterThatHasNotReattachedIsReportedAsTheStall(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{MaxInFlight: 1})
		a, b := ts.connect("a", 1), ts.connect("b", 1)
		a.attachAll(attachments{sub: sub, links: 1, credit: 1})
		b.publishN("jobs", bodySet{count: 6, size: 10})
		wantSeqs(t, a, "1")
		for _, seq := range []uint64{3, 5} {
			ts.dropMessages(&pb.DropMessagesRequest{Sub: sub, Seq: seq})
		}
		ts.restart()
		b = ts.reconnect(b)
		b.attachAll(attachments{sub: sub, links: 1, credit: 10})
		b.publishN("jobs", bodySet{count: 1, size: 10})
		if s := ts.stats(sub); stalledBy(s) != rpc.StallAwaitingRouter {
			t.Errorf("unexpected stats %+v", s)
		}
	})
}
