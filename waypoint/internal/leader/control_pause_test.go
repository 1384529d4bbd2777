package leader

import (
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

func (w *world) pause(sub uint64, until int64) {
	w.t.Helper()
	request := rpc.PauseRequest{Sub: sub, Until: until}
	if until == rpc.UntilResumed {
		request = rpc.PauseRequest{Sub: sub, For: rpc.UntilResumed}
	}
	for range 2 { // asked again
		w.request(rpc.OpPause, request, &struct{}{})
		got := int64(0)
		for _, s := range w.stats(sub).Stalls {
			got = max(got, s.Until)
		}
		if got != until {
			w.t.Fatalf("paused until %d, want %d", got, until)
		}
	}
	w.settle()
}

// TestPause has a link get nothing for a while, and be told so. A new leader knows.
func TestPause(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{})
		p, c := w.agent("r1", 1), w.agent("r2", 1)
		c.attach(sub, 1, 100)
		p.publish("news", "1")
		d := wantSeqs(t, c, "1")
		time.Sleep(5 * time.Second)
		c.hear()
		w.pause(sub, rpc.UntilResumed)
		if got := showStalls(w.stats(sub).Stalls); got != "paused #0 0/0" {
			t.Fatalf("nothing flows because of [%s]", got)
		}
		p.publish("news", "2", "3")
		time.Sleep(5 * time.Second)
		c.want("state 1.1 backlog 3 gap 0 paused")
		c.accept(sub, 1, d...)
		c.want("committed 1.1 1") // what it has counts
		c.say(&pb.Credit{Sub: sub, Gen: 1, Limit: 100, Drain: true})
		c.want("drained 1.1 limit 100")

		w.restart()
		c = w.reopen(c)
		c.attach(sub, 1, 100)
		p = w.reopen(p)
		p.publish("news", "4")
		wantSeqs(t, c, "")
		w.pause(sub, 0)
		wantSeqs(t, c, "2! 3! 4") // below the mark of the leader before
	})
}

// TestPauseUntil has it go on by itself when its time has come, by the group's clock.
func TestPauseUntil(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{})
		p, c := w.agent("r1", 1), w.agent("r2", 1)
		w.pause(sub, time.Now().Add(time.Hour).UnixMilli())
		c.attach(sub, 1, 100)
		p.publish("news", "1")
		time.Sleep(59 * time.Minute)
		wantSeqs(t, c, "")
		time.Sleep(2 * time.Minute)
		wantSeqs(t, c, "1")
		if got := showStalls(w.stats(sub).Stalls); got != "unconfirmed #1 1/0" {
			t.Fatalf("nothing flows because of [%s]", got)
		}
	})
}

// TestPauseShared has several links get nothing, and drain all the same.
func TestPauseShared(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.share("jobs", model.Limits{})
		p, a := w.agent("p", 1), w.agent("a", 1)
		w.pause(sub, rpc.UntilResumed)
		a.attachAll(sub, 3, 10)
		a.hear()
		p.publishN("jobs", 6, 10)
		a.say(&pb.Credit{Sub: sub, Gen: 2, Limit: 10, Drain: true})
		if got := a.hear(); got != "drained 1.2 limit 10" {
			t.Fatalf("heard %s", got)
		}
		w.pause(sub, 0)
		if got := by(a.deliveries()); len(got[1]) != 3 || len(got[3]) != 3 {
			t.Fatalf("delivered %v", got)
		}
	})
}

// TestRemovedAndBack has a subscription be removed, with a link that still has something to say, and come back under another name.
func TestRemovedAndBack(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		limits := model.Limits{MaxMessages: 3, MaxInFlight: 3, Overflow: model.OverflowReject}
		sub := w.start("news", limits)
		p, c := w.agent("r1", 1), w.agent("r2", 1)
		c.attach(sub, 1, 2)
		p.publish("news", "1", "2", "3")
		d := wantSeqs(t, c, "1 2")
		say := func(removed bool, version uint64, name string) {
			t.Helper()
			said := rpc.CursorLimits{Sub: sub, Limits: limits, Removed: removed, Version: version, Name: name}
			if removed {
				said.Limits.Overflow = model.OverflowDropOldest
			}
			w.request(rpc.OpCursors, rpc.UpdateCursorsRequest{Limits: []rpc.CursorLimits{said}}, nil)
			w.settle()
		}
		say(true, 10, "s1")
		c.want("ended 1.1 amqp:resource-deleted", "topics cleared news")
		c.accept(sub, 1, d[0])
		c.want("committed 1.1 1") // it was settled before the link was over
		c.attach(sub, 1, 9)
		c.want("ended 1.1 amqp:resource-deleted")
		w.restart()
		c = w.reopen(c)
		c.hear()
		c.attach(sub, 1, 9)
		c.want("ended 1.1 amqp:resource-deleted")
		p = w.reopen(p)
		p.hear()
		p.publish("news", "4", "5", "6") // it stops nobody, and keeps to its limits
		if got := p.hear(); !strings.HasPrefix(got, "answers through 6") || strings.Contains(got, "refused") {
			t.Fatalf("publishing for a removed subscription: %s", got)
		}

		say(false, 20, "other")
		say(true, 10, "s1") // late, by a leader of meta that is no more
		cur := w.cursor(sub)
		if cur.Name != "other" || cur.Status.Removed || cur.Limits.Overflow != model.OverflowReject {
			t.Fatalf("cursor %+v", cur)
		}
		c.attach(sub, 2, 9)
		if got := c.deliveries(); len(got) != 3 || got[0].Seq != 4 || got[0].Gap.Messages != 2 {
			t.Fatalf("deliveries %s", seqs(got))
		}
	})
}
