package router

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/store"
)

// startingStore is the store of a node that has not heard from its cluster, in which "jobs" is a queue.
type startingStore struct {
	*fakeStore
	sub      *fakeSubscription
	received atomic.Bool
	onPolicy atomic.Pointer[func()] // set when the router starts, which may be after the test has begun
}

func (s *startingStore) OnPolicy(f func()) { s.onPolicy.Store(&f) }

func newStartingStore() *startingStore {
	st, sub := durableStore()
	return &startingStore{fakeStore: st, sub: sub}
}

func (s *startingStore) PolicyOrigin() store.PolicyOrigin {
	if s.received.Load() {
		return store.PolicyReceived
	}
	return store.PolicyConfigured
}

func (s *startingStore) Distribution(address string) store.Distribution {
	if s.received.Load() && address == "jobs" {
		return store.Queue
	}
	return store.Multicast
}

func (s *startingStore) receivePolicy() {
	s.received.Store(true)
	if f := s.onPolicy.Load(); f != nil {
		(*f)()
	}
}

// wantAttachToWaitForPolicy attaches to the queue at r. The policy arrives before any router would stop waiting.
func (s *startingStore) wantAttachToWaitForPolicy(t *testing.T, r *Router) {
	t.Helper()
	defer time.AfterFunc(persistedPolicyWait/2, s.receivePolicy).Stop()
	receiver(t, r, "jobs", 10)
	if !s.received.Load() {
		t.Fatal("the attach was answered before the policy had arrived")
	}
	s.sub.hasCredit(t, "10")
}

func TestClientsWaitForTheFirstPolicy(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := newStartingStore()
		st.wantAttachToWaitForPolicy(t, start(t, func(c *Config) { c.Store = st })[0])
	})
}

// A node that cannot reach its cluster serves clients after all. Those that turn out to use a queue keep their links.
func TestG09ClientsAreServedWithoutTheFirstPolicy(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := newStartingStore()
		r := start(t, func(c *Config) { c.Store, c.TimeScale = st, 100 })[0]
		worker := receiver(t, r, "jobs", 10)
		st.receivePolicy()
		st.sub.hasCredit(t, "10")
		st.sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: payload("job")})
		receive(t, worker)
	})
}

func TestEdgeClientsWaitForTheFirstPolicy(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := newStartingStore()
		st.distribution = map[string]store.Distribution{"jobs": store.Queue} // for Policies
		e := buildEdge(t, "e", nil, start(t, func(c *Config) { c.Store = st })[0])
		run(t, []*Router{e})
		st.wantAttachToWaitForPolicy(t, e)
	})
}
