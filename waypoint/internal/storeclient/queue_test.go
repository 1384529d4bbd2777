package storeclient

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// withQueuePolicy runs a test with a policy that declares notify.# as queues.
func withQueuePolicy(t *testing.T, f func(t *testing.T, w *harness)) {
	t.Helper()
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.meta.policy = model.Policy{Rules: []model.Rule{{Pattern: "notify.#", Type: model.Queue}}}
		w.meta.answerQueues = true
		w.waitLeased()
		f(t, w)
	})
}

func (w *harness) wantQueueRequests(want ...string) {
	w.t.Helper()
	synctest.Wait()
	w.meta.set(func() {
		if !slices.Equal(w.meta.queueRequests, want) {
			w.t.Fatalf("got queue requests %v, want %v", w.meta.queueRequests, want)
		}
		w.meta.queueRequests = nil
	})
}

// Publishes to a declared queue wait until it exists, and cause one request however many they are. A durable
// subscription on the address is not enough.
func TestQueueIsRequestedOnce(t *testing.T) {
	withQueuePolicy(t, func(t *testing.T, w *harness) {
		w.meta.setDurable([]string{"notify.b"}, nil)
		for _, address := range []string{"notify.a", "notify.b"} {
			w.meta.set(func() { w.meta.answerQueues = false })
			for range 100 {
				if v := w.admit(address); v != store.Wait {
					t.Fatalf("%s: %v before it is stored", address, v)
				}
			}
			synctest.Wait()
			w.wantQueueRequests(address)
			before := w.admissionChanges.Load()
			w.meta.set(func() { w.meta.answerQueues = true })
			// the unanswered request is retried
			w.wait("durable admission", func() bool { return w.admit(address) == store.Durable })
			if w.admissionChanges.Load() == before {
				t.Error("no admission callback")
			}
			w.wantQueueRequests(address)
		}
		if v := w.admit("other"); v != store.Direct {
			t.Errorf("%v to an address that is not to be stored", v)
		}
		// An unused queue is deleted, and the next publish requests a new one.
		w.meta.setDurable(nil, []string{"notify.a"})
		synctest.Wait()
		if v := w.admit("notify.a"); v != store.Wait {
			t.Errorf("after the deletion: got %v, want wait", v)
		}
		w.wait("durable admission", func() bool { return w.admit("notify.a") == store.Durable })
		w.wantQueueRequests("notify.a")
	})
}

func TestQueueRefusalIsCached(t *testing.T) {
	withQueuePolicy(t, func(t *testing.T, w *harness) {
		w.meta.set(func() { w.meta.queueErr = rpc.Errorf("amqp:resource-limit-exceeded", "too many subscriptions") })
		w.admit("notify.a")
		synctest.Wait()
		for range 10 {
			if a := w.client.AdmitQueue(store.QueueRequest{Address: "notify.a"}); a.Kind != store.Reject ||
				a.Err.Condition != amqp.ErrCondResourceLimitExceeded ||
				a.Err.Description != "too many subscriptions" {
				t.Fatalf("%+v", a)
			}
		}
		w.wantQueueRequests("notify.a")
		w.meta.set(func() { w.meta.queueErr = nil })
		advance(queueErrorTTL)
		w.admit("notify.a")
		synctest.Wait()
		if v := w.admit("notify.a"); v != store.Durable {
			t.Errorf("after the cached refusal expired: got %v", v)
		}
	})
}

// A publisher that names a new address in every message causes a bounded number of requests and cache entries.
func TestG07QueueRequestsAreBounded(t *testing.T) {
	withQueuePolicy(t, func(t *testing.T, w *harness) {
		w.meta.set(func() { w.meta.answerQueues = false })
		refused := 0
		for i := range 2 * maxQueueCalls {
			if w.admit(fmt.Sprint("notify.", i)) == store.Reject {
				refused++
			}
		}
		synctest.Wait()
		w.meta.set(func() {
			if refused != maxQueueCalls || len(w.meta.queueRequests) != maxQueueWorkers {
				t.Errorf("got %d rejections and %d concurrent requests", refused, len(w.meta.queueRequests))
			}
			w.meta.answerQueues = true
		})
		w.wait("all are stored", func() bool { return w.admit(fmt.Sprint("notify.", maxQueueCalls-1)) == store.Durable })
		w.admit("notify.more")
		synctest.Wait()
		if v := w.admit("notify.more"); v != store.Durable {
			t.Errorf("%v when the others are stored", v)
		}
	})
}

// Without a lease, a publish to a declared queue goes to the shard, which may be reachable, and is never direct. The
// shard rejects it if the queue does not exist.
func TestG09QueuePublishGoesToTheShardWhilePartitioned(t *testing.T) {
	withQueuePolicy(t, func(t *testing.T, w *harness) {
		l := w.startLeaders()
		w.meta.depose()
		w.wait("the partition", func() bool { return w.admit("other") == store.Direct && w.client.lease.currentMode() == partitioned })
		if v := w.admit("notify.a"); v != store.Durable {
			t.Fatalf("%v to an address that is to be stored", v)
		}
		w.shard.mu.Lock()
		l.publish = func(uint64, *rpc.PublishItem) publishAction { return noView }
		w.shard.mu.Unlock()
		r := newReceipts()
		w.client.Publish(store.Publish{Address: "notify.a", Payload: []byte("x"), Receipt: &receipt{r, "x"}})
		w.client.Publish(store.Publish{Address: "other", Payload: []byte("y"), Receipt: &receipt{r, "y"}})
		w.wait("the results", func() bool { return r.count() == 2 })
		if a := r.of("x"); a.Kind != store.Rejected || a.Err.Info[infoReason] != "removed" {
			t.Errorf("%+v", a)
		}
		if a := r.of("y"); a.Kind != store.Unmatched {
			t.Errorf("%+v", a)
		}
	})
}

// Receivers on a queue share its subscription. Meta gets one request for all of them and no detach reports, and a
// deleted queue is created again.
func TestQueueReceiversShareOneSubscriptionUntilItIsDeleted(t *testing.T) {
	withQueuePolicy(t, func(t *testing.T, w *harness) {
		w.startLeaders()
		receive := func() (*subscription, *consumer) {
			s, c := w.subscribe(store.SubscribeRequest{Owner: "anna", ContainerID: "c", LinkName: "l", Queue: true,
				Source: &amqp.Source{Address: "notify.a"}})
			c.allow(s, 10, false)
			return s, c
		}
		s, c := receive()
		w.wait("the attach", func() bool { return slices.Contains(c.take(), "attached") })
		w.wantQueueRequests("notify.a")
		first := s.link.sub
		w.shard.fill(first, 2)
		w.shard.leader.dispatch()
		w.wait("the deliveries", func() bool { return len(c.deliveries()) == 2 })
		detached := false
		s.Detach(store.DetachInfo{Closed: true}, func(*amqp.Error) { detached = true })
		w.wait("the detach", func() bool { return detached })
		s, c = receive()
		w.wait("the attach", func() bool { return slices.Contains(c.take(), "attached") })
		w.wantQueueRequests()
		if s.link.sub != first || s.link.gen == 1 {
			t.Errorf("got second link %+v, want subscription %d", s.link, first)
		}
		s.Detach(store.DetachInfo{Closed: true}, nil)
		synctest.Wait()
		w.shard.mu.Lock()
		delete(w.shard.cursors, first)
		w.shard.mu.Unlock()
		w.meta.setDurable(nil, []string{"notify.a"})
		s, c = receive()
		w.wait("the attach", func() bool { return slices.Contains(c.take(), "attached") })
		if s.link.sub == first {
			t.Errorf("attached to the deleted subscription %d", s.link.sub)
		}
		w.wantQueueRequests("notify.a")
		w.meta.set(func() {
			if len(w.meta.removed)+len(w.meta.left)+len(w.meta.opened) > 0 {
				t.Errorf("meta got link requests: deletes %v, detaches %v, opens %v", w.meta.removed, w.meta.left, w.meta.opened)
			}
		})
		time.Sleep(time.Second)
	})
}

func TestReattachDoneFollowsAttaches(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		for i := range 3 {
			req := request()
			req.LinkName = fmt.Sprint(i)
			_, c := w.subscribe(req)
			w.wait("the attach", func() bool { return slices.Contains(c.take(), "attached") })
		}
		for term := range uint64(2) {
			w.shard.mu.Lock()
			w.shard.seen = nil
			w.shard.mu.Unlock()
			w.shard.lead("c", term+7)
			w.wait("ReattachDone", func() bool { return len(w.shard.messages("ReattachDone")) == 1 })
			w.shard.mu.Lock()
			attached := 0
			for _, m := range w.shard.seen {
				if rpc.Name(m) == "Attach" {
					attached++
				}
				if rpc.Name(m) == "ReattachDone" && attached != 3 {
					t.Errorf("ReattachDone came after %d of 3 attaches", attached)
				}
			}
			w.shard.mu.Unlock()
		}
	})
}

func TestG01QueueIsNotCreatedWithoutQuorum(t *testing.T) {
	withQueuePolicy(t, func(t *testing.T, w *harness) {
		w.meta.depose()
		w.wait("the partition", func() bool { return w.client.lease.currentMode() == partitioned })
		created := make(chan *amqp.Error, 1)
		w.client.createQueue(store.QueueRequest{Address: "work", AutoCreate: true}, func(err *amqp.Error) { created <- err })
		if a := w.client.AdmitQueue(store.QueueRequest{Address: "work", AutoCreate: true}); a.Kind != store.Wait || a.Timeout == 0 {
			t.Errorf("got %+v, want the publish withheld with a timeout", a)
		}
		if err := <-created; err == nil || err.Info[infoReason] != "no-quorum" {
			t.Errorf("got %v, want no-quorum", err)
		}
	})
}

func TestG15QueueRequestsOfOneUserDelayNoOther(t *testing.T) {
	withQueuePolicy(t, func(t *testing.T, w *harness) {
		w.meta.set(func() { w.meta.answerQueues = false })
		for i := range 2 * maxQueueCalls {
			w.client.AdmitQueue(store.QueueRequest{Address: fmt.Sprint("notify.", i), User: "bob"})
		}
		synctest.Wait()
		w.meta.set(func() { w.meta.queueRequests = nil })
		w.client.AdmitQueue(store.QueueRequest{Address: "notify.alice", User: "alice"})
		w.wantQueueRequests("notify.alice")
	})
}

// An operator may have shared the subscription, although the link does not ask for that.
func TestG16FencedLinkOpensAgain(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.meta.lead("b", 1)
		c := &consumer{t: t}
		s := w.client.Subscribe(request(), c).(*subscription)
		w.wait("meta's response", func() bool {
			s.mu.Lock()
			defer s.mu.Unlock()
			return s.phase == joining
		})
		s.handleEnded(string(amqp.ErrCondDetachForced), "the subscription was taken for unused")
		w.shard.lead("b", 1)
		w.wait("the attach", func() bool { return slices.Contains(c.take(), "attached") })
	})
}
