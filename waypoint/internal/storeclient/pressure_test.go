package storeclient

import (
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// setPressure makes the shard's leader report a pressure.
func (w *harness) setPressure(l *fakeLeader, p rpc.Pressure) {
	w.t.Helper()
	w.shard.mu.Lock()
	l.session.Send(&pb.AddressStatus{Pressure: p.Proto()})
	l.session.Flush()
	w.shard.mu.Unlock()
	synctest.Wait()
}

var (
	warnDisk = rpc.Pressure{Level: rpc.LevelWarn, Reason: model.ReasonDisk, RetryAfterMS: 1000}
	lowDisk  = rpc.Pressure{Level: rpc.LevelLow, Reason: model.ReasonDisk, RetryAfterMS: 1000}
	fullDisk = rpc.Pressure{Level: rpc.LevelFull, Reason: model.ReasonDisk, RetryAfterMS: 1000}
)

// Low disk space throttles publishers without rejecting anything, and they are notified when it ends.
func TestG10LowPressureShrinksStream(t *testing.T) {
	run(t, Config{StreamMessages: 640}, func(t *testing.T, w *harness) {
		w.meta.durable["a"] = true
		w.waitLeased()
		l := w.shard.lead("b", 1)
		w.wait("a session", func() bool { return w.client.Status().Shards[0].Leader == "b" })
		notified := atomic.Int64{}
		w.setPressure(l, warnDisk)
		s := w.client.shards[1]
		s.mu.Lock()
		n, _ := s.bounds()
		s.mu.Unlock()
		if n != 640 || w.client.shardPressure("a") != warnDisk {
			t.Fatalf("at level warn: got stream bound %d, pressure %+v", n, w.client.shardPressure("a"))
		}
		w.client.OnPressure(func() { notified.Add(1) })
		w.setPressure(l, lowDisk)
		if notified.Load() != 1 || w.client.shardPressure("a") != lowDisk || w.client.shardPressure("other") != (rpc.Pressure{}) {
			t.Fatalf("got %d pressure callbacks; a %+v, other %+v", notified.Load(), w.client.shardPressure("a"),
				w.client.shardPressure("other"))
		}
		r := newReceipts()
		l.publish = func(uint64, *rpc.PublishItem) publishAction { return lost }
		fill := func(n int) {
			t.Helper()
			for range n {
				i := w.client.Status().Shards[0].Unanswered
				if v := w.client.Admit("a").Kind; v != store.Durable {
					t.Fatalf("publish %d: %v", i, v)
				}
				w.publish(r, fmt.Sprint(i))
			}
			synctest.Wait()
			if v := w.client.Admit("a").Kind; v != store.Wait {
				t.Fatalf("after %d: %v", n, v)
			}
		}
		fill(10)
		before := w.admissionChanges.Load()
		w.setPressure(l, rpc.Pressure{})
		if v := w.client.Admit("a").Kind; v != store.Durable || w.admissionChanges.Load() == before || notified.Load() != 2 {
			t.Fatalf("got %v, %d admission callbacks, %d pressure callbacks", v, w.admissionChanges.Load()-before, notified.Load())
		}
		fill(630)
		w.setPressure(l, lowDisk) // the stream exceeds the new bound, and nothing is rejected
		if n := w.client.Status().Shards[0].Unanswered; n != 640 || r.count() != 0 {
			t.Errorf("%d unanswered, %d answered", n, r.count())
		}
		// One of the two stalls is attributed to the disk.
		if c := &w.client.counters; c.stalled[model.ReasonDisk].Load() != 1 || c.stalled[0].Load() != 1 {
			t.Errorf("stalls: %d for the disk, %d for the window", c.stalled[model.ReasonDisk].Load(), c.stalled[0].Load())
		}
	})
}

// A publish that would be refused gets no sequence number. It then takes no log space on the full disk, and live
// subscribers get no copy.
func TestG10FullPressureRejectsAtAdmission(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.meta.durable["a"] = true
		w.waitLeased()
		l := w.shard.lead("b", 1)
		w.wait("admitted", func() bool { return w.client.Admit("a").Kind == store.Durable })
		w.setPressure(l, fullDisk)
		a := w.client.Admit("a")
		if a.Kind != store.Reject || a.Err.Condition != amqp.ErrCondResourceLimitExceeded || a.Err.Info[infoReason] != "disk" ||
			a.Err.Info[infoRetryAfter] != uint32(1000) {
			t.Fatalf("%+v %+v", a, a.Err)
		}
		if a := w.client.Admit("other"); a.Kind != store.Direct {
			t.Errorf("address without subscriptions: got %+v", a)
		}
		before := w.admissionChanges.Load()
		w.setPressure(l, lowDisk)
		if a := w.client.Admit("a"); a.Kind != store.Durable || w.admissionChanges.Load() == before {
			t.Errorf("%+v, %d changes", a, w.admissionChanges.Load()-before)
		}
	})
}

func TestPressureResetsWithSession(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.meta.durable["a"] = true
		w.waitLeased()
		l := w.shard.lead("b", 1)
		w.wait("admitted", func() bool { return w.client.Admit("a").Kind == store.Durable })
		notified := atomic.Int64{}
		w.client.OnPressure(func() { notified.Add(1) })
		w.setPressure(l, fullDisk)
		w.shard.pressure = lowDisk
		w.shard.lead("c", 2)
		w.wait("the new leader", func() bool { return w.client.Status().Shards[0].Leader == "c" })
		if v := w.client.Admit("a").Kind; v != store.Durable || w.client.shardPressure("a") != lowDisk || notified.Load() != 2 {
			t.Errorf("got %v, %+v, %d pressure callbacks", v, w.client.shardPressure("a"), notified.Load())
		}
		w.shard.pressure = rpc.Pressure{}
		w.shard.lead("b", 3)
		w.wait("credit", func() bool { return w.client.shardPressure("a") == rpc.Pressure{} })
		if n := w.client.pressured.Load(); n != 0 || notified.Load() != 3 {
			t.Errorf("got %d shards under pressure, %d pressure callbacks", n, notified.Load())
		}
	})
}

// An address comes under its shard's pressure when it becomes durable.
func TestPressureFollowsAddressTable(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.waitLeased()
		l := w.shard.lead("b", 1)
		w.wait("a session", func() bool { return w.client.Status().Shards[0].Leader == "b" })
		w.setPressure(l, lowDisk)
		notified := atomic.Int64{}
		w.client.OnPressure(func() { notified.Add(1) })
		w.meta.setDurable([]string{"a"}, nil)
		w.wait("captured", func() bool { return w.client.shardPressure("a") == lowDisk && notified.Load() == 1 })
		w.meta.setDurable(nil, []string{"a"})
		w.wait("no pressure", func() bool { return w.client.shardPressure("a") == rpc.Pressure{} && notified.Load() == 2 })
	})
}
