package clients_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/clients"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// startingStore is the store of a node that has not heard from its cluster, in which "jobs" is a queue.
type startingStore struct {
	*FakeStore
	sub      *FakeSubscription
	received atomic.Bool
	onPolicy atomic.Pointer[func()] // set when the router starts, which may be after the test has begun
}

func (s *startingStore) OnPolicy(f func()) { s.onPolicy.Store(&f) }

func newStartingStore() *startingStore {
	st, sub := DurableStore()
	return &startingStore{FakeStore: st, sub: sub}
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
	defer time.AfterFunc(clients.PersistedPolicyWait/2, s.receivePolicy).Stop()
	Receiver(t, r, "jobs", 10)
	if !s.received.Load() {
		t.Fatal("the attach was answered before the policy had arrived")
	}
	s.sub.HasCredit(t, "10")
}

func TestClientsWaitForTheFirstPolicy(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := newStartingStore()
		st.wantAttachToWaitForPolicy(t, Start(t, func(c *router.Config) { c.Store = st })[0])
	})
}

// A node that cannot reach its cluster serves clients after all. Those that turn out to use a queue keep their links.
func TestG09ClientsAreServedWithoutTheFirstPolicy(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := newStartingStore()
		r := Start(t, func(c *router.Config) { c.Store, c.TimeScale = st, 100 })[0]
		worker := Receiver(t, r, "jobs", 10)
		st.receivePolicy()
		st.sub.HasCredit(t, "10")
		st.sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: Payload("job")})
		Receive(t, worker)
	})
}

func TestEdgeClientsWaitForTheFirstPolicy(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := newStartingStore()
		st.Distributions = map[string]store.Distribution{"jobs": store.Queue} // for Policies
		e := BuildEdge(t, "e", nil, Start(t, func(c *router.Config) { c.Store = st })[0])
		Run(t, []*Router{e})
		st.wantAttachToWaitForPolicy(t, e)
	})
}
