package client

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// keeping runs a test with a cluster whose policy keeps notify.#.
func keepsNotify(t *testing.T, f func(t *testing.T, w *world)) {
	t.Helper()
	run(t, Config{}, func(t *testing.T, w *world) {
		w.meta.policy = model.Policy{Rules: []model.Rule{{Pattern: "notify.#", Type: model.Queue}}}
		w.meta.mayKeep = true
		w.leased()
		f(t, w)
	})
}

func (w *world) asked(want ...string) {
	w.t.Helper()
	synctest.Wait()
	w.meta.set(func() {
		if !slices.Equal(w.meta.keeps, want) {
			w.t.Fatalf("meta was asked to keep %v, want %v", w.meta.keeps, want)
		}
		w.meta.keeps = nil
	})
}

// TestKeepIsAskedOnce: what is published to an address that the policy keeps waits until it is kept, however many publish, and goes the way of what is
// captured from there on. That somebody else has it captured is not enough.
func TestKeepIsAskedOnce(t *testing.T) {
	keepsNotify(t, func(t *testing.T, w *world) {
		w.meta.capture([]string{"notify.b"}, nil)
		for _, address := range []string{"notify.a", "notify.b"} {
			w.meta.set(func() { w.meta.mayKeep = false })
			for range 100 {
				if v := w.verdict(address); v != store.Wait {
					t.Fatalf("%s: %v before it is stored", address, v)
				}
			}
			synctest.Wait()
			w.asked(address)
			before := w.change.Load()
			w.meta.set(func() { w.meta.mayKeep = true })
			w.wait("it is captured", func() bool { return w.verdict(address) == store.Durable }) // asked again, when there was no answer
			if w.change.Load() == before {
				t.Error("nobody was told that publishes may go on")
			}
			w.asked(address)
		}
		if v := w.verdict("other"); v != store.Direct {
			t.Errorf("%v to an address that is not to be stored", v)
		}
		// One that nobody has used ends; the next publish asks for another.
		w.meta.capture(nil, []string{"notify.a"})
		synctest.Wait()
		if v := w.verdict("notify.a"); v != store.Wait {
			t.Errorf("%v when it is gone", v)
		}
		w.wait("it is captured", func() bool { return w.verdict("notify.a") == store.Durable })
		w.asked("notify.a")
	})
}

// TestKeepRefused: why an address can't be kept is its publishers' answer, for a moment without another question.
func TestKeepRefused(t *testing.T) {
	keepsNotify(t, func(t *testing.T, w *world) {
		w.meta.set(func() { w.meta.keepErr = rpc.Errorf("amqp:resource-limit-exceeded", "too many subscriptions") })
		w.verdict("notify.a")
		synctest.Wait()
		for range 10 {
			if a := w.client.Admit("notify.a"); a.Kind != store.Reject || a.Err.Condition != amqp.ErrCondResourceLimitExceeded || a.Err.Description != "too many subscriptions" {
				t.Fatalf("%+v", a)
			}
		}
		w.asked("notify.a")
		w.meta.set(func() { w.meta.keepErr = nil })
		pass(queueErrorTTL)
		w.verdict("notify.a")
		synctest.Wait()
		if v := w.verdict("notify.a"); v != store.Durable {
			t.Errorf("%v when there is room again", v)
		}
	})
}

// TestG07KeepingIsBounded: a publisher that names another address in each message makes the router neither ask nor remember without bound.
func TestG07KeepingIsBounded(t *testing.T) {
	keepsNotify(t, func(t *testing.T, w *world) {
		w.meta.set(func() { w.meta.mayKeep = false })
		refused := 0
		for i := range 2 * maxQueueCalls {
			if w.verdict(fmt.Sprint("notify.", i)) == store.Reject {
				refused++
			}
		}
		synctest.Wait()
		w.meta.set(func() {
			if refused != maxQueueCalls || len(w.meta.keeps) != maxQueueWorkers {
				t.Errorf("%d refused, %d asked for at a time", refused, len(w.meta.keeps))
			}
			w.meta.mayKeep = true
		})
		w.wait("all are stored", func() bool { return w.verdict(fmt.Sprint("notify.", maxQueueCalls-1)) == store.Durable })
		w.verdict("notify.more")
		synctest.Wait()
		if v := w.verdict("notify.more"); v != store.Durable {
			t.Errorf("%v when the others are stored", v)
		}
	})
}

// TestG09KeptWhileIsolated: a router that is cut off from meta hands such messages to the shard, which may be there; none goes directly. And if the shard has nobody
// who wants it, the message is refused, since somebody was to find it.
func TestG09KeptWhileIsolated(t *testing.T) {
	keepsNotify(t, func(t *testing.T, w *world) {
		l := w.led()
		w.meta.depose()
		w.wait("it is isolated", func() bool { return w.verdict("other") == store.Direct && w.client.lease.currentMode() == partitioned })
		if v := w.verdict("notify.a"); v != store.Durable {
			t.Fatalf("%v to an address that is to be stored", v)
		}
		w.shard.mu.Lock()
		l.publish = func(uint64, *rpc.PublishItem) fate { return noView }
		w.shard.mu.Unlock()
		r := newReceipts()
		w.client.Publish(store.Publish{Address: "notify.a", Payload: []byte("x"), Receipt: &receipt{r, "x"}})
		w.client.Publish(store.Publish{Address: "other", Payload: []byte("y"), Receipt: &receipt{r, "y"}})
		w.wait("they are answered", func() bool { return r.count() == 2 })
		if a := r.of("x"); a.Kind != store.Rejected || a.Err.Info[infoReason] != "removed" {
			t.Errorf("%+v", a)
		}
		if a := r.of("y"); a.Kind != store.Unmatched {
			t.Errorf("%+v", a)
		}
	})
}

// TestReceiveKept: ordinary receivers on a kept address join its subscription. meta is asked once for all of them, and hears nothing when they go; a subscription that is
// gone meanwhile is made anew.
func TestReceiveKept(t *testing.T) {
	keepsNotify(t, func(t *testing.T, w *world) {
		w.led()
		receive := func() (*subscription, *consumer) {
			s, c := w.subscribe(store.SubscribeRequest{Owner: "anna", ContainerID: "c", LinkName: "l", Queue: true, Source: &amqp.Source{Address: "notify.a"}})
			c.allow(s, 10, false)
			return s, c
		}
		s, c := receive()
		w.wait("it is attached", func() bool { return slices.Contains(c.take(), "attached") })
		w.asked("notify.a")
		first := s.link.sub
		w.shard.fill(first, 2)
		w.shard.leader.dispatch()
		w.wait("it gets them", func() bool { return len(c.deliveries()) == 2 })
		detached := false
		s.Detach(store.DetachInfo{Closed: true}, func(*amqp.Error) { detached = true })
		w.wait("it has left", func() bool { return detached })
		s, c = receive()
		w.wait("it is attached", func() bool { return slices.Contains(c.take(), "attached") })
		w.asked()
		if s.link.sub != first || s.link.gen == 1 {
			t.Errorf("the second is %+v, the first was of subscription %d", s.link, first)
		}
		s.Detach(store.DetachInfo{Closed: true}, nil)
		synctest.Wait()
		w.shard.mu.Lock()
		delete(w.shard.cursors, first)
		w.shard.mu.Unlock()
		w.meta.capture(nil, []string{"notify.a"})
		s, c = receive()
		w.wait("it is attached", func() bool { return slices.Contains(c.take(), "attached") })
		if s.link.sub == first {
			t.Errorf("it is on %d, which is gone", s.link.sub)
		}
		w.asked("notify.a")
		w.meta.set(func() {
			if len(w.meta.removed)+len(w.meta.left)+len(w.meta.opened) > 0 {
				t.Errorf("meta has heard of links: removed %v, left %v, opened %v", w.meta.removed, w.meta.left, w.meta.opened)
			}
		})
		time.Sleep(time.Second)
	})
}

// TestAllHeldIsSaidLast: each leader hears when all that this router holds was named, behind the attach of every link.
func TestAllHeldIsSaidLast(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *world) {
		w.led()
		for i := range 3 {
			req := request()
			req.LinkName = fmt.Sprint(i)
			_, c := w.subscribe(req)
			w.wait("it is attached", func() bool { return slices.Contains(c.take(), "attached") })
		}
		for term := range uint64(2) {
			w.shard.mu.Lock()
			w.shard.seen = nil
			w.shard.mu.Unlock()
			w.shard.lead("c", term+7)
			w.wait("all is said", func() bool { return len(w.shard.messages("ReattachDone")) == 1 })
			w.shard.mu.Lock()
			attached := 0
			for _, m := range w.shard.seen {
				if rpc.Name(m) == "Attach" {
					attached++
				}
				if rpc.Name(m) == "ReattachDone" && attached != 3 {
					t.Errorf("it is said after %d of 3 links", attached)
				}
			}
			w.shard.mu.Unlock()
		}
	})
}

func TestG01QueueIsNotCreatedWithoutQuorum(t *testing.T) {
	keepsNotify(t, func(t *testing.T, w *world) {
		w.meta.depose()
		w.wait("it is isolated", func() bool { return w.client.lease.currentMode() == partitioned })
		created := make(chan *amqp.Error, 1)
		w.client.createQueue("work", func(err *amqp.Error) { created <- err })
		if a := w.client.AdmitQueue("work"); a.Kind != store.Wait || a.Timeout == 0 {
			t.Errorf("got %+v, want the publish withheld with a timeout", a)
		}
		if err := <-created; err == nil || err.Info[infoReason] != "no-quorum" {
			t.Errorf("got %v, want no-quorum", err)
		}
	})
}
