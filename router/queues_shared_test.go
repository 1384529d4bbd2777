package router

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

// queueStore records its subscriptions.
type queueStore struct {
	fakeStore
	mu       sync.Mutex
	requests []store.SubscribeRequest
	subs     []*fakeSubscription
}

func newQueueStore(distribution store.Distribution) *queueStore {
	s := &queueStore{}
	s.distribution = map[string]store.Distribution{"a": distribution}
	s.subscribe = func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
		sub := &fakeSubscription{consumer: c}
		s.mu.Lock()
		defer s.mu.Unlock()
		s.requests, s.subs = append(s.requests, r), append(s.subs, sub)
		go c.Attached(store.SubscriptionInfo{Name: "a", Source: *r.Source})
		return sub
	}
	return s
}

func (s *queueStore) subscribed() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.requests)
}

// setDistribution changes the distribution of address "a".
func (s *queueStore) setDistribution(d store.Distribution) {
	s.fakeStore.mu.Lock()
	s.distribution["a"] = d
	s.fakeStore.mu.Unlock()
	s.policyChanged()
}

func receiverOf(t *testing.T, r *Router, o *goamqp.ReceiverOptions) (*goamqp.Receiver, error) {
	t.Helper()
	return session(t, r).NewReceiver(background(t), "a", o)
}

// wantForced waits until the link is detached with amqp:link:detach-forced, which makes clients reattach.
func wantForced(t *testing.T, rcv *goamqp.Receiver) {
	t.Helper()
	_, err := rcv.Receive(background(t), nil)
	var linkErr *goamqp.LinkError
	if !errors.As(err, &linkErr) || linkErr.RemoteErr == nil || linkErr.RemoteErr.Condition != goamqp.ErrCondDetachForced {
		t.Errorf("got %v, want amqp:link:detach-forced", err)
	}
}

// A non-durable receiver on a queue subscribes through the store and gets no direct copies. Its source has
// distribution-mode move.
func TestPlainReceiverConsumesFromQueue(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := newQueueStore(store.Queue)
		r := start(t, func(c *Config) { c.Store = st })[0]
		settled := goamqp.SenderSettleModeSettled
		rcv, err := receiverOf(t, r, &goamqp.ReceiverOptions{Credit: 3, Name: "random",
			SourceCapabilities: []string{"queue", "other"}, RequestedSenderSettleMode: &settled})
		if err != nil {
			t.Fatal(err)
		}
		if req := st.requests[0]; !req.Queue || req.Lookup || req.Source.DistributionMode != amqp.DistributionMove ||
			!slices.Equal(req.Source.Capabilities, []amqp.Symbol{"queue"}) {
			t.Errorf("got request %+v with source %+v", req, req.Source)
		}
		if n := destinationCount(r, "a"); n != 0 {
			t.Errorf("got %d direct destinations, want 0", n)
		}
		sub := st.subs[0]
		eventually(t, "the store has the credit", func() bool { return sub.get(func() string { return fmt.Sprint(sub.credit) }) == "3" })
		sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: payload("x")})
		if m := receive(t, rcv); text(m) != "x" {
			t.Errorf("got %s", text(m))
		}
		eventually(t, "the presettled delivery is acknowledged",
			func() bool { return sub.get(func() string { return fmt.Sprint(sub.outcomes) }) == "[1 amqp.Accepted]" })
		for name, o := range map[string]goamqp.ReceiverOptions{
			"a filter": {Filters: []goamqp.LinkFilter{goamqp.NewLinkFilter("xquery", 0x0000468c00000005, "x")}},
		} {
			_, err := receiverOf(t, r, &o)
			var refused *goamqp.Error
			if !errors.As(err, &refused) || refused.Condition != goamqp.ErrCondNotImplemented {
				t.Errorf("%s: got %v, want amqp:not-implemented", name, err)
			}
		}
		if n := st.subscribed(); n != 1 {
			t.Errorf("got %d subscriptions, want 1", n)
		}
	})
}

// When an address changes between topic and queue, its receivers are detached so that they reattach under the new
// policy.
func TestReceiversFollowThePolicy(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := newQueueStore(store.Multicast)
		r := start(t, func(c *Config) { c.Store = st })[0]
		direct, err := receiverOf(t, r, nil)
		if err != nil {
			t.Fatal(err)
		}
		reaches(t, r, "a", 1)
		st.setDistribution(store.Queue)
		wantForced(t, direct)
		reaches(t, r, "a", 0)
		shared, err := receiverOf(t, r, nil)
		if err != nil || st.subscribed() != 1 {
			t.Fatalf("got error %v and %d subscriptions, want 1", err, st.subscribed())
		}
		st.setDistribution(store.Queue) // a policy change that does not affect this address
		st.setDistribution(store.Multicast)
		wantForced(t, shared)
		eventually(t, "the store has the detach", func() bool { return st.subs[0].get(func() string { return st.subs[0].detached }) != "" })
		if _, err := receiverOf(t, r, nil); err != nil || st.subscribed() != 1 {
			t.Errorf("got error %v and %d subscriptions, want 1", err, st.subscribed())
		}
		reaches(t, r, "a", 1)
	})
}

// Queue consumers with the same container-id and link name do not evict each other.
func TestQueueConsumersWithEqualNamesCoexist(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := newQueueStore(store.Queue)
		r := start(t, func(c *Config) { c.Store = st })[0]
		attach := func() *goamqp.Receiver {
			t.Helper()
			conn, err := dialAMQP(t, r.cfg.Clients, &goamqp.ConnOptions{ContainerID: "worker"})
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { conn.Close() })
			s, err := conn.NewSession(background(t), nil)
			if err != nil {
				t.Fatal(err)
			}
			rcv, err := s.NewReceiver(background(t), "a", &goamqp.ReceiverOptions{Name: "jobs"})
			if err != nil {
				t.Fatal(err)
			}
			return rcv
		}
		for _, rcv := range []*goamqp.Receiver{attach(), attach()} {
			if err := rcv.Close(background(t)); err != nil {
				t.Error(err)
			}
		}
		for _, sub := range st.subs {
			if got := sub.get(func() string { return sub.detached }); !strings.Contains(got, "Abnormal:false") {
				t.Errorf("the link ended as %q, want a close by its client", got)
			}
		}
		eventually(t, "no queue link is left", func() bool {
			return len(r.queueLinks.List()) == 0
		})
	})
}
