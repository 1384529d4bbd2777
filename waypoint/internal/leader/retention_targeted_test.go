package leader

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// publishOnly publishes in one message, and so in one command, a message for each of these subscriptions alone; 0: for all.
func (a *agent) publishOnly(address string, subs ...uint64) {
	p := &rpc.PublishBatch{}
	for _, sub := range subs {
		a.n++
		p.Items = append(p.Items, rpc.PublishItem{StreamSeq: a.n, Address: address, Payload: []byte("x"), TargetSub: sub})
	}
	a.say(p)
}

// TestForOthersIsNoneOfItsLimits: what is for another subscription alone brings none to its limit, whatever it does there.
func TestForOthersIsNoneOfItsLimits(t *testing.T) {
	for overflow, want := range map[model.Overflow]string{
		model.OverflowDropOldest: "[7 8]",
		model.OverflowDropNewest: "[4 5]",
		model.OverflowSuspend:    "[4 5]",
		model.OverflowReject:     "[4 5]",
	} {
		t.Run(fmt.Sprint(overflow), func(t *testing.T) {
			inWorld(t, nil, func(t *testing.T, w *world) {
				one, near := w.start("jobs", model.Limits{}), w.start("jobs", model.Limits{MaxMessages: 2, Overflow: overflow})
				p := w.agent("r1", 1)
				p.hear()
				p.publishOnly("jobs", one, one, one, 0, 0)
				if s := p.hear(); strings.Contains(s, "refused") {
					t.Errorf("it has room: %s", s)
				}
				w.wantPending(near, span(4, 5))
				w.wantPending(one, span(1, 5))
				p.publishOnly("jobs", one, 0, 0)
				if got := fmt.Sprint(w.pending(near)); got != want {
					t.Errorf("it has %s, want %s", got, want)
				}
			})
		})
	}
}

// TestForOneThatHasNoRoom is refused, so that it stays where it comes from: it would be given up as it comes.
func TestForOneThatHasNoRoom(t *testing.T) {
	for _, overflow := range []model.Overflow{model.OverflowDropNewest, model.OverflowSuspend} {
		t.Run(fmt.Sprint(overflow), func(t *testing.T) {
			inWorld(t, nil, func(t *testing.T, w *world) {
				one, near := w.start("jobs", model.Limits{}), w.start("jobs", model.Limits{MaxMessages: 2, Overflow: overflow})
				p := w.agent("r1", 1)
				p.hear()
				p.publishOnly("jobs", one, near, near, near)
				p.want("answers through 4 refused 4(limit s2 2/2)")
				w.wantPending(near, span(2, 3))
				p.publish("jobs", "for all")
				if cur := w.cursor(near); cur.SuspendCause == 0 {
					t.Fatal("it is not cut off")
				}
				p.hear()
				p.publishOnly("jobs", near)
				p.want("answers through 6 refused 6(limit s2 2/2)")
			})
		})
	}
}

// TestForOneThatIsRemoved is refused, too, while it may still come back: what it has goes with it.
func TestForOneThatIsRemoved(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("jobs", model.Limits{})
		w.request(rpc.OpCursors, rpc.UpdateCursorsRequest{Limits: []rpc.CursorLimits{{Sub: sub, Removed: true, Version: 1}}}, nil)
		p := w.agent("r1", 1)
		p.hear()
		p.publishOnly("jobs", sub)
		p.want("answers through 1 refused 1(removed)")
	})
}

// TestForOthersIsNoNews: nobody is told that a subscription has lost, or will be full of, what is for another one alone.
func TestForOthersIsNoNews(t *testing.T) {
	var told []rpc.Event
	inWorld(t, func(c *Config) { c.Events = func(e rpc.Event) { told = append(told, e) } }, func(t *testing.T, w *world) {
		one, other := w.start("jobs", model.Limits{}), w.start("jobs", model.Limits{MaxMessages: 100})
		p := w.agent("r1", 1)
		w.rest(time.Minute)
		p.publishOnly("jobs", one, one, one)
		w.rest(20 * time.Second)
		if o := w.stats(other).Forecast; o == nil || o.In.Messages != 0 {
			t.Errorf("its outlook is %+v", o)
		}
		if len(told) > 0 {
			t.Errorf("operators are told %+v", told)
		}
	})
}
