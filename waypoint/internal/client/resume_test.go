package client

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A resuming link's attach is answered once its outcomes are committed, even across a leader change, and those messages
// are not redelivered.
func TestG04ResumeUnsettled(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		l := w.startLeaders()
		s, c := w.subscribe(request())
		id := s.link.sub
		w.shard.fill(id, 7)
		c.allow(s, 7, false)
		c.take()
		s.Detach(store.DetachInfo{Abnormal: true}, nil)
		c.take()

		claim := func(seq uint64, count uint32, state amqp.DeliveryState) store.Unsettled {
			return store.Unsettled{Handle: store.Handle{Shard: 1, Seq: seq, Count: count}, State: state}
		}
		req := request()
		req.Unsettled = []store.Unsettled{
			claim(1, 0, amqp.Accepted{}), claim(3, 0, amqp.Modified{DeliveryFailed: true}),
			claim(4, 0, amqp.Rejected{}), claim(5, 0, amqp.Released{}),
			claim(2, 0, amqp.Accepted{}), claim(2, 1, nil), // the outcome is that of a delivery before a seek
			claim(99, 0, nil), claim(1, 0, nil), claim(0, 0, amqp.Accepted{}),
			{Handle: store.Handle{Shard: 7, Seq: 6}, State: amqp.Accepted{}},
			claim(6, 0, amqp.Received{}),
			claim(7, 0, amqp.Modified{MessageAnnotations: map[amqp.Symbol]any{"x-opt-a": "b"}}),
		}
		l.noOutcomeAcks = true
		c = &consumer{t: t}
		s = w.client.Subscribe(req, c).(*subscription)
		w.wait("the outcomes", func() bool { return len(w.shard.cursor(id).acked) == 2 })
		if calls := c.take(); len(calls) != 0 {
			t.Fatalf("got calls %q before the outcomes were acknowledged", calls)
		}
		w.shard.lead("b", 2)
		w.wait("the attach response", func() bool { c.mu.Lock(); defer c.mu.Unlock(); return len(c.calls) > 0 })
		if got := c.info.Undecided; len(got) != 1 || got[0] != (store.Handle{Shard: 1, Seq: 2}) {
			t.Errorf("undecided: %+v", got)
		}
		c.allow(s, 10, false)
		want(t, c.take(), "attached", "deliver 2", "deliver 3", "deliver 5", "deliver 6", "deliver 7")
		if len(c.got[4].Annotations) == 0 {
			t.Error("the annotations of 7 are lost")
		}
		for _, m := range w.shard.messages("Outcome") {
			for _, o := range m.(*rpc.Outcome).Items {
				if o.Seq == 99 || o.Seq == 0 {
					t.Errorf("unexpected outcome for %d", o.Seq)
				}
			}
		}
	})
}
