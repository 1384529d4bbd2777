package router

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/edge"
)

var errTestNoQuorum = &amqp.Error{Condition: amqp.ErrCondInternalError, Info: map[amqp.Symbol]any{"reason": "no-quorum"}}

func wantNoQuorum(t *testing.T, state goamqp.DeliveryState) {
	t.Helper()
	if r, ok := state.(*goamqp.StateRejected); !ok || r.Error == nil || r.Error.Info["reason"] != "no-quorum" {
		t.Errorf("got %T %+v, want rejected with reason no-quorum", state, state)
	}
}

// wantDelivered checks that a message is accepted and is the next one that r receives.
func wantDelivered(t *testing.T, s *goamqp.Sender, r *goamqp.Receiver, body string) {
	t.Helper()
	receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte(body)), nil)
	if err != nil {
		t.Fatal(err)
	}
	m := receive(t, r)
	if text(m) != body {
		t.Errorf("received %q, want %q", text(m), body)
	}
	if err := r.AcceptMessage(background(t), m); err != nil {
		t.Fatal(err)
	}
	if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateAccepted](state) {
		t.Errorf("got %T, %v, want accepted", state, err)
	}
}

// countingStore counts the calls of CountPartitioned.
type countingStore struct {
	fakeStore
	passed atomic.Int64
}

func (s *countingStore) CountPartitioned(string) bool {
	s.passed.Add(1)
	return true
}

func TestG01PartitionedTopicNeedsLiveSubscriber(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &countingStore{fakeStore: fakeStore{admission: store.Admission{Kind: store.Direct, Partitioned: true, Err: errTestNoQuorum}}}
		a := start(t, func(c *Config) { c.Store = st })[0]
		e := startEdge(t, "e", nil, a)
		for _, at := range []*Router{a, e} {
			address := "news." + at.cfg.Node
			st.passed.Store(0)
			s := sender(t, at, address, nil)
			wantNoQuorum(t, send(t, s, "rejected"))
			if n := st.passed.Load(); n != 0 {
				t.Errorf("%s: %d rejected messages were counted as loss", address, n)
			}
			r := receiver(t, at, address, 10)
			reaches(t, a, address, 1)
			wantDelivered(t, s, r, "accepted")
			if n := st.passed.Load(); n != 1 {
				t.Errorf("%s: %d messages were counted as loss, want 1", address, n)
			}
		}
	})
}

func TestG01RejectedWithoutQuorumIsNotDelivered(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &fakeStore{admission: store.Admission{Kind: store.Durable, Partitioned: true, Err: errTestNoQuorum, Timeout: time.Nanosecond}}
		st.rejectsInOutage = true
		a := start(t, withStore(st))[0]
		s, r := sender(t, a, "orders", nil), receiver(t, a, "orders", 10)
		wantNoQuorum(t, send(t, s, "rejected"))
		if n := st.len(); n != 0 {
			t.Errorf("the store got %d rejected messages", n)
		}
		st.admit(store.Admission{})
		wantDelivered(t, s, r, "accepted")
	})
}

// fakeEdgeState is an EdgeState in memory.
type fakeEdgeState struct {
	reports chan map[string]int

	mu       sync.Mutex
	policies []byte
	durable  map[string]bool
	passed   map[string]int
}

func newFakeEdgeState() *fakeEdgeState {
	return &fakeEdgeState{reports: make(chan map[string]int, 8), durable: map[string]bool{}, passed: map[string]int{}}
}

func (s *fakeEdgeState) Policies() []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.policies
}

func (s *fakeEdgeState) SetPolicies(document []byte) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.policies = document
	return nil
}

func (s *fakeEdgeState) Durable(address string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.durable[address]
}

func (s *fakeEdgeState) SetDurable(address string, durable bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.durable[address] = durable
}

func (s *fakeEdgeState) CountPartitioned(address string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.passed[address]++
	return true
}

func (s *fakeEdgeState) Report() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.passed) > 0 {
		s.reports <- s.passed
		s.passed = map[string]int{}
	}
}

func TestG01EdgeRestartsDisconnected(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &selectiveStore{fakeStore{distribution: map[string]store.Distribution{"jobs": store.Queue},
			onPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}}
		a := start(t, func(c *Config) { c.Store = st })[0]
		build := func(state EdgeState) *Router {
			e := buildEdge(t, "e", nil, a)
			if err := e.SetEdgeState(state); err != nil {
				t.Fatal(err)
			}
			return e
		}
		state := newFakeEdgeState()
		e := build(state)
		runEdge(t, e)
		send(t, sender(t, e, "kept", nil), "x")
		eventually(t, "the edge persists the durable address", func() bool { return state.Durable("kept") })

		for _, c := range []struct {
			state   EdgeState
			address string
			want    store.AdmissionKind
		}{
			{state, "kept", store.Wait},
			{state, "jobs", store.Wait},
			{state, "news", store.Direct},
			{newFakeEdgeState(), "news", store.Wait},
		} {
			e := build(c.state)
			e.cfg.Clients.Close()
			e.uplink.Testing().UpdatePartition(time.Now().Add(edge.TestingDisconnectTimeout))
			if got := e.store.Admit(c.address); got.Kind != c.want || got.Err == nil {
				t.Errorf("%s (persisted: %t): got %+v, want kind %d", c.address, c.state == state, got, c.want)
			}
		}
	})
}

// An interior router that has lost its disk knows only its configured policies until it reaches the cluster.
func TestG01EdgeKeepsPoliciesUnderPartitionedInterior(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &fakeStore{distribution: map[string]store.Distribution{"new": store.Queue}}
		st.partitioned.Store(true)
		e, state := buildEdge(t, "e", nil, start(t, withStore(st))[0]), newFakeEdgeState()
		state.policies = (&fakeStore{distribution: map[string]store.Distribution{"jobs": store.Queue}}).Policies()
		if err := e.SetEdgeState(state); err != nil {
			t.Fatal(err)
		}
		runEdge(t, e)
		if e.store.Distribution("jobs") != store.Queue {
			t.Error("the edge forgot a queue")
		}
		st.partitioned.Store(false)
		eventually(t, "the edge gets the current policies", func() bool { return e.store.Distribution("new") == store.Queue })
	})
}

func TestUncommittedOutcomeEndsLinkInModeSecond(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, sub := durableStore()
		st.rejectsInOutage = true
		r := start(t, func(c *Config) { c.Store, c.outageTimeout = st, time.Millisecond })[0]
		w := dialDurable(t, r, amqp.ReceiverSecond, 10)
		eventually(t, "the store has credit", func() bool { return sub.get(func() string { return fmt.Sprint(sub.credit) }) == "10" })
		sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: payload("x")})
		next[*amqp.Transfer](w)
		w.write(&amqp.Disposition{Role: amqp.RoleReceiver, State: amqp.Accepted{}})
		if d, _ := next[*amqp.Detach](w); d.Error == nil || d.Error.Condition != amqp.ErrCondDetachForced {
			t.Errorf("the link ended with %+v", d)
		}
	})
}

func TestG09AnycastKeepsWorkingOnADisconnectedEdge(t *testing.T) {
	simulate(t, func(t *testing.T) {
		a := start(t, withStore(&fakeStore{distribution: map[string]store.Distribution{"jobs": store.Balanced, "rpc": store.Closest}}))[0]
		c := newCutter()
		e := buildEdge(t, "e", c, a)
		e.uplink.Testing().SetDisconnectTimeout(0)
		runEdge(t, e)
		jobs, before := sender(t, e, "jobs", nil), receiver(t, e, "jobs", 1)
		c.set(e, a, true)
		eventually(t, "the edge is disconnected", e.uplink.Testing().Disconnected)
		for i := range 3 {
			wantDelivered(t, jobs, before, fmt.Sprint(i))
		}
		during := receiver(t, e, "rpc", 1)
		wantDelivered(t, sender(t, e, "rpc", nil), during, "local")

		c.set(e, a, false)
		reaches(t, a, "rpc", 1)
		wantDelivered(t, sender(t, a, "rpc", nil), during, "remote")
		reaches(t, a, "jobs", 1)
		eventually(t, "the edge is connected", func() bool { return !e.uplink.Testing().Disconnected() })
		wantDelivered(t, jobs, before, "after")
	})
}

func (s *fakeEdgeState) OnChange(func()) {}
