package leader

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// TestMaxDeliveries gives a message up with the failure that is its last, and tells its subscriber, whatever the leaders.
func TestMaxDeliveries(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub, other := w.start("jobs", model.Limits{MaxDeliveries: 3}), w.start("jobs", model.Limits{})
		p, c := w.agent("r1", 1), w.agent("r2", 1)
		p.publishN("jobs", 2, 2)
		c.attach(sub, 1, 10)
		d := wantSeqs(t, c, "1 2")
		c.outcome(sub, 1, rpc.Modified, rpc.FlagFailed, d[0])
		d = wantSeqs(t, c, "1x1!")
		c.outcome(sub, 1, rpc.Released, 0, d[0]) // says nothing of a failure
		d = wantSeqs(t, c, "1x1!")
		w.restart()
		c = w.reopen(c)
		c.attach(sub, 1, 10, held(d[0], rpc.Deliver{Seq: 2})...)
		c.outcome(sub, 1, rpc.Modified, rpc.FlagFailed, d[0])
		d = wantSeqs(t, c, "1x2!")
		c.outcome(sub, 1, rpc.Modified, rpc.FlagFailed|rpc.FlagUndeliverable, d[0])
		c.want("committed 1.1 1")
		w.wantPending(sub, span(2, 2))
		w.wantPending(other, span(1, 2))
		if got := w.causes(sub); got != "max-deliveries:1" {
			t.Fatalf("given up: %s", got)
		}
		p = w.reopen(p)
		p.publish("jobs", "3")
		c.want("deliver 1.1 #3 3 gap 1 max-deliveries:1")
	})
}

// TestMaxDeliveriesLowered acts at once on what nobody has, and on the rest when it comes back or its turn comes.
func TestMaxDeliveriesLowered(t *testing.T) {
	for _, c := range []struct {
		name string
		then func(w *world, a *agent, sub uint64, d []rpc.Deliver)
	}{
		{"nobody attached", func(w *world, a *agent, sub uint64, d []rpc.Deliver) {
			a.outcome(sub, 1, rpc.Released, 0, d...)
			a.say(&pb.Detach{Sub: sub, Gen: 1})
			w.setLimits(sub, model.Limits{MaxDeliveries: 2})
		}},
		{"in flight", func(w *world, a *agent, sub uint64, d []rpc.Deliver) {
			w.setLimits(sub, model.Limits{MaxDeliveries: 2})
			w.wantPending(sub, span(1, 3))
			a.outcome(sub, 1, rpc.Released, 0, d...)
		}},
		{"waiting for credit", func(w *world, a *agent, sub uint64, d []rpc.Deliver) {
			a.say(&pb.Credit{Sub: sub, Gen: 1})
			a.outcome(sub, 1, rpc.Released, 0, d...)
			w.setLimits(sub, model.Limits{MaxDeliveries: 2})
			a.say(&pb.Credit{Sub: sub, Gen: 1, Limit: 100})
		}},
		{"after a new leader", func(w *world, a *agent, sub uint64, d []rpc.Deliver) {
			a.outcome(sub, 1, rpc.Released, 0, d...)
			a.say(&pb.Detach{Sub: sub, Gen: 1})
			w.raft.set(func(f *fakeRaft) { f.hold = true })
			go w.tryRequest(rpc.OpCursors, rpc.UpdateCursorsRequest{Limits: []rpc.CursorLimits{{Sub: sub, Limits: model.Limits{MaxDeliveries: 2}}}}, nil)
			w.settle()
			w.depose()
			w.raft.release() // the limits are the last that the old leader did
			w.elect()
		}},
		{"a new link", func(w *world, a *agent, sub uint64, d []rpc.Deliver) {
			a.lost()
			w.setLimits(sub, model.Limits{MaxDeliveries: 2})
			w.agent("r3", 1).attach(sub, 2, 100)
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			inWorld(t, nil, func(t *testing.T, w *world) {
				sub := w.start("jobs", model.Limits{})
				p, a := w.agent("r1", 1), w.agent("r2", 1)
				p.publishN("jobs", 3, 2)
				a.attach(sub, 1, 100)
				d := wantSeqs(t, a, "1 2 3")
				a.outcome(sub, 1, rpc.Modified, rpc.FlagFailed, d[1])
				d = wantSeqs(t, a, "2x1!")
				a.outcome(sub, 1, rpc.Modified, rpc.FlagFailed, d...)
				d = wantSeqs(t, a, "2x2!")
				c.then(w, a, sub, d)
				time.Sleep(time.Second)
				w.settle()
				w.wantPending(sub, []uint64{1, 3})
				if got := w.causes(sub); got != "max-deliveries:1" {
					t.Fatalf("given up: %s", got)
				}
			})
		})
	}
}
