package leader

import (
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/limiter"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

func (ts *testShard) pause(sub uint64, until int64) {
	ts.t.Helper()
	request := &pb.PauseRequest{Sub: sub, Until: until}
	if until == rpc.UntilResumed {
		request = &pb.PauseRequest{Sub: sub, For: rpc.UntilResumed}
	}
	for range 2 { // the request is idempotent
		ts.request(request, nil)
		got := int64(0)
		for _, s := range ts.stats(sub).Stalls {
			got = max(got, s.Until)
		}
		if got != until {
			ts.t.Fatalf("paused until %d, want %d", got, until)
		}
	}
	ts.wait()
}

// A paused link gets no messages and is notified. The pause survives a leader change.
func TestPauseStopsDeliveriesAndSurvivesALeaderChange(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 100})
		p.publish("news", "1")
		d := wantSeqs(t, c, "1")
		time.Sleep(5 * time.Second)
		c.receive()
		ts.pause(sub, rpc.UntilResumed)
		if got := showStalls(ts.stats(sub).Stalls); got != "paused #0 0/0" {
			t.Fatalf("got stalls [%s]", got)
		}
		p.publish("news", "2", "3")
		time.Sleep(5 * time.Second)
		c.want("status 1.1 backlog 3 gap 0 paused")
		c.accept(onLink{sub: sub, gen: 1}, d...)
		c.want("committed 1.1 1") // outcomes still count
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 100, Drain: true})
		c.want("drained 1.1 limit 100")

		ts.restart()
		c = ts.reconnect(c)
		c.attach(attachment{sub: sub, gen: 1, credit: 100})
		p = ts.reconnect(p)
		p.publish("news", "4")
		wantSeqs(t, c, "")
		ts.pause(sub, 0)
		wantSeqs(t, c, "2! 3! 4") // below the previous leader's high-water mark
	})
}

// A timed pause ends by itself, by the group's clock.
func TestTimedPauseEndsByItself(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		ts.pause(sub, time.Now().Add(time.Hour).UnixMilli())
		c.attach(attachment{sub: sub, gen: 1, credit: 100})
		p.publish("news", "1")
		time.Sleep(59 * time.Minute)
		wantSeqs(t, c, "")
		time.Sleep(2 * time.Minute)
		wantSeqs(t, c, "1")
		if got := showStalls(ts.stats(sub).Stalls); got != "unacknowledged #1 1/0, slow-consumer #1 1/0" {
			t.Fatalf("got stalls [%s]", got)
		}
	})
}

// The links of a paused shared subscription get no messages but complete their drains.
func TestPausedSharedLinksGetNoMessagesButCanDrain(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		p, a := ts.connect("p", 1), ts.connect("a", 1)
		ts.pause(sub, rpc.UntilResumed)
		a.attachAll(attachments{sub: sub, links: 3, credit: 10})
		a.receive()
		p.publishN("jobs", bodySet{count: 6, size: 10})
		a.send(&pb.Credit{Sub: sub, Gen: 2, Limit: 10, Drain: true})
		if got := a.receive(); got != "drained 1.2 limit 10" {
			t.Fatalf("got %q", got)
		}
		ts.pause(sub, 0)
		if got := byLink(a.deliveries()); len(got[1]) != 3 || len(got[3]) != 3 {
			t.Fatalf("got deliveries %v, want 3 each for links 1 and 3", got)
		}
	})
}

// A removed subscription ends its link, still commits that link's outcomes, and can be restored under another name.
func TestRemovedSubscriptionEndsItsLinkAndCanBeRestored(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		limits := model.Limits{MaxMessages: 3, MaxInFlight: 3, Overflow: model.OverflowReject}
		sub := ts.subscribe("news", limits)
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 2})
		p.publish("news", "1", "2", "3")
		d := wantSeqs(t, c, "1 2")
		update := func(removed bool, version uint64, name string) {
			t.Helper()
			settings := &pb.CursorLimits{Sub: sub, Limits: limits.Encode(), Removed: removed, Version: version, Name: name}
			if removed {
				settings.Limits = model.Limits{Overflow: model.OverflowDropOldest}.Or(limits).Encode()
			}
			ts.request(&pb.UpdateCursorsRequest{Limits: []*pb.CursorLimits{settings}}, nil)
			ts.wait()
		}
		update(true, 10, "s1")
		c.want("ended 1.1 amqp:resource-deleted", "addresses cleared news")
		c.accept(onLink{sub: sub, gen: 1}, d[0])
		c.want("committed 1.1 1") // the client settled it before the link ended
		c.attach(attachment{sub: sub, gen: 1, credit: 9})
		c.want("ended 1.1 amqp:resource-deleted")
		ts.restart()
		c = ts.reconnect(c)
		c.receive()
		c.attach(attachment{sub: sub, gen: 1, credit: 9})
		c.want("ended 1.1 amqp:resource-deleted")
		time.Sleep(limiter.ReattachGrace + time.Second)
		p = ts.reconnect(p)
		p.receive()
		p.publish("news", "4", "5", "6") // it drops the oldest instead of refusing
		if got := p.receive(); !strings.HasPrefix(got, "ack through 6") || strings.Contains(got, "refused") {
			t.Fatalf("publish to a removed subscription: got %q, want no refusal", got)
		}

		update(false, 20, "other")
		update(true, 10, "s1") // a late request from a deposed meta leader
		cur := ts.cursor(sub)
		if cur.Name != "other" || cur.Status.Removed || cur.Limits.Overflow != model.OverflowReject {
			t.Fatalf("unexpected cursor %+v", cur)
		}
		c.attach(attachment{sub: sub, gen: 2, credit: 9})
		if got := c.deliveries(); len(got) != 3 || got[0].Seq != 4 || got[0].Gap.Messages != 2 {
			t.Fatalf("got deliveries [%s], want 3 from seq 4 on, with a gap of 2", seqs(got))
		}
	})
}
