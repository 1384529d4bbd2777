package forward_test

import (
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/edge"
	. "github.com/posthouse/posthouse/router/internal/routertest"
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
	receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte(body)), nil)
	if err != nil {
		t.Fatal(err)
	}
	m := Receive(t, r)
	if Text(m) != body {
		t.Errorf("received %q, want %q", Text(m), body)
	}
	if err := r.AcceptMessage(Background(t), m); err != nil {
		t.Fatal(err)
	}
	if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
		t.Errorf("got %T, %v, want accepted", state, err)
	}
}

// countingStore counts the calls of CountPartitioned.
type countingStore struct {
	FakeStore
	passed atomic.Int64
}

func (s *countingStore) CountPartitioned(string) bool {
	s.passed.Add(1)
	return true
}

func TestG01PartitionedTopicNeedsLiveSubscriber(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &countingStore{Admission: store.Admission{Kind: store.Direct, Partitioned: true, Err: errTestNoQuorum}}
		a := Start(t, func(c *router.Config) { c.Store = st })[0]
		e := StartEdge(t, "e", nil, a)
		for _, at := range []*Router{a, e} {
			address := "news." + at.Config.Node
			st.passed.Store(0)
			s := Sender(t, at, address, nil)
			wantNoQuorum(t, Send(t, s, "rejected"))
			if n := st.passed.Load(); n != 0 {
				t.Errorf("%s: %d rejected messages were counted as loss", address, n)
			}
			r := Receiver(t, at, address, 10)
			Reaches(t, a, address, 1)
			wantDelivered(t, s, r, "accepted")
			if n := st.passed.Load(); n != 1 {
				t.Errorf("%s: %d messages were counted as loss, want 1", address, n)
			}
		}
	})
}

func TestG01RejectedWithoutQuorumIsNotDelivered(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Durable, Partitioned: true, Err: errTestNoQuorum, Timeout: time.Nanosecond}}
		st.OutageRejects = true
		a := Start(t, WithStore(st))[0]
		s, r := Sender(t, a, "orders", nil), Receiver(t, a, "orders", 10)
		wantNoQuorum(t, Send(t, s, "rejected"))
		if n := st.Len(); n != 0 {
			t.Errorf("the store got %d rejected messages", n)
		}
		st.SetAdmission(store.Admission{})
		wantDelivered(t, s, r, "accepted")
	})
}

func TestG01EdgeRestartsDisconnected(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &SelectiveStore{Distributions: map[string]store.Distribution{"jobs": store.Queue},
			OnPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
		a := Start(t, func(c *router.Config) { c.Store = st })[0]
		build := func(state router.EdgeState) *Router {
			e := BuildEdge(t, "e", nil, a)
			if err := e.SetEdgeState(state); err != nil {
				t.Fatal(err)
			}
			return e
		}
		state := NewFakeEdgeState()
		e := build(state)
		RunEdge(t, e)
		Send(t, Sender(t, e, "kept", nil), "x")
		Eventually(t, "the edge persists the durable address", func() bool { return state.Durable("kept") })

		for _, c := range []struct {
			state   router.EdgeState
			address string
			want    store.AdmissionKind
		}{
			{state, "kept", store.Wait},
			{state, "jobs", store.Wait},
			{state, "news", store.Direct},
			{NewFakeEdgeState(), "news", store.Wait},
		} {
			e := build(c.state)
			e.Config.Clients.Close()
			e.Uplink.Testing().UpdatePartition(time.Now().Add(edge.TestingDisconnectTimeout))
			if got := e.Uplink.Admit(c.address); got.Kind != c.want || got.Err == nil {
				t.Errorf("%s (persisted: %t): got %+v, want kind %d", c.address, c.state == state, got, c.want)
			}
		}
	})
}

// An interior router that has lost its disk knows only its configured policies until it reaches the cluster.
func TestG01EdgeKeepsPoliciesUnderPartitionedInterior(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Distributions: map[string]store.Distribution{"new": store.Queue}}
		st.Partitioned.Store(true)
		e, state := BuildEdge(t, "e", nil, Start(t, WithStore(st))[0]), NewFakeEdgeState()
		state.EncodedPolicies = (&FakeStore{Distributions: map[string]store.Distribution{"jobs": store.Queue}}).Policies()
		if err := e.SetEdgeState(state); err != nil {
			t.Fatal(err)
		}
		RunEdge(t, e)
		if e.Uplink.Distribution("jobs") != store.Queue {
			t.Error("the edge forgot a queue")
		}
		st.Partitioned.Store(false)
		Eventually(t, "the edge gets the current policies", func() bool { return e.Uplink.Distribution("new") == store.Queue })
	})
}

func TestUncommittedOutcomeEndsLinkInModeSecond(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, sub := DurableStore()
		st.OutageRejects = true
		r := Start(t, func(c *router.Config) { c.Store, c.Testing.OutageTimeout = st, time.Millisecond })[0]
		w := DialDurable(t, r, amqp.ReceiverSecond, 10)
		Eventually(t, "the store has credit", func() bool { return sub.Get(func() string { return fmt.Sprint(sub.LinkCredit) }) == "10" })
		sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: Payload("x")})
		NextFrame[*amqp.Transfer](w)
		w.Write(&amqp.Disposition{Role: amqp.RoleReceiver, State: amqp.Accepted{}})
		if d, _ := NextFrame[*amqp.Detach](w); d.Error == nil || d.Error.Condition != amqp.ErrCondDetachForced {
			t.Errorf("the link ended with %+v", d)
		}
	})
}

func TestG09AnycastKeepsWorkingOnADisconnectedEdge(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a := Start(t, WithStore(&FakeStore{Distributions: map[string]store.Distribution{"jobs": store.Balanced, "rpc": store.Closest}}))[0]
		c := NewCutter()
		e := BuildEdge(t, "e", c, a)
		e.Uplink.Testing().SetDisconnectTimeout(0)
		RunEdge(t, e)
		jobs, before := Sender(t, e, "jobs", nil), Receiver(t, e, "jobs", 1)
		c.Set(e, a, true)
		Eventually(t, "the edge is disconnected", e.Uplink.Testing().Disconnected)
		for i := range 3 {
			wantDelivered(t, jobs, before, fmt.Sprint(i))
		}
		during := Receiver(t, e, "rpc", 1)
		wantDelivered(t, Sender(t, e, "rpc", nil), during, "local")

		c.Set(e, a, false)
		Reaches(t, a, "rpc", 1)
		wantDelivered(t, Sender(t, a, "rpc", nil), during, "remote")
		Reaches(t, a, "jobs", 1)
		Eventually(t, "the edge is connected", func() bool { return !e.Uplink.Testing().Disconnected() })
		wantDelivered(t, jobs, before, "after")
	})
}
