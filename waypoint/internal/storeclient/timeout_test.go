package storeclient

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

func TestAttachTimesOutWithoutShardLeader(t *testing.T) {
	queue := store.SubscribeRequest{Source: &amqp.Source{Address: "notify.a"}, Queue: true}
	for name, req := range map[string]store.SubscribeRequest{"durable": request(), "queue": queue} {
		t.Run(name, func(t *testing.T) {
			withQueuePolicy(t, func(t *testing.T, w *harness) {
				_, c := w.subscribe(req)
				want(t, c.take(), "refused amqp:internal-error")
				if n := w.client.Status().Shards[0].Links; n != 0 {
					t.Errorf("%d links are left", n)
				}
				if !req.Queue {
					w.wait("meta learns that the link is gone", func() bool { return len(w.meta.left) == 1 })
				}
			})
		})
	}
}

func TestDrainCompletesWithoutShardLeader(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		s, c := w.subscribe(request())
		want(t, c.take(), "attached")
		w.shard.depose()
		c.allow(s, 10, true)
		advance(time.Second)
		want(t, c.take()) // it may be a leader change
		advance(w.client.cfg.LeaderTimeout)
		want(t, c.take(), "drained")
		c.allow(s, 10, true)
		want(t, c.take(), "drained")

		// The link outlives the attach timeout, and the next leader does not use the drained credit.
		advance(w.client.cfg.OpenTimeout)
		w.shard.fill(100, 2)
		w.shard.lead("c", 2)
		advance(5 * time.Second)
		want(t, c.take())
		c.allow(s, 1, false)
		want(t, c.take(), "deliver 1")
	})
}

func TestDrainCompletesOnLookup(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		req := request()
		w.subscribe(req)
		req.Lookup = true
		s, c := w.subscribe(req)
		c.allow(s, 10, true)
		want(t, c.take(), "attached", "drained")
	})
}
