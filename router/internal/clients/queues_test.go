package clients_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

func receiverOf(t *testing.T, r *Router, o *goamqp.ReceiverOptions) (*goamqp.Receiver, error) {
	t.Helper()
	return Session(t, r).NewReceiver(Background(t), "a", o)
}

// wantForced waits until the link is detached with amqp:link:detach-forced, which makes clients reattach.
func wantForced(t *testing.T, rcv *goamqp.Receiver) {
	t.Helper()
	_, err := rcv.Receive(Background(t), nil)
	var linkErr *goamqp.LinkError
	if !errors.As(err, &linkErr) || linkErr.RemoteErr == nil || linkErr.RemoteErr.Condition != goamqp.ErrCondDetachForced {
		t.Errorf("got %v, want amqp:link:detach-forced", err)
	}
}

// A non-durable receiver on a queue subscribes through the store and gets no direct copies. Its source has
// distribution-mode move.
func TestPlainReceiverConsumesFromQueue(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := NewQueueStore(store.Queue)
		r := Start(t, func(c *router.Config) { c.Store = st })[0]
		settled := goamqp.SenderSettleModeSettled
		rcv, err := receiverOf(t, r, &goamqp.ReceiverOptions{Credit: 3, Name: "random",
			SourceCapabilities: []string{"queue", "other"}, RequestedSenderSettleMode: &settled})
		if err != nil {
			t.Fatal(err)
		}
		if req := st.Requests[0]; !req.Queue || req.Lookup || req.Source.DistributionMode != amqp.DistributionMove ||
			!slices.Equal(req.Source.Capabilities, []amqp.Symbol{"queue"}) {
			t.Errorf("got request %+v with source %+v", req, req.Source)
		}
		if n := DestinationCount(r, "a"); n != 0 {
			t.Errorf("got %d direct destinations, want 0", n)
		}
		sub := st.Subs[0]
		Eventually(t, "the store has the credit", func() bool { return sub.Get(func() string { return fmt.Sprint(sub.LinkCredit) }) == "3" })
		sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: Payload("x")})
		if m := Receive(t, rcv); Text(m) != "x" {
			t.Errorf("got %s", Text(m))
		}
		Eventually(t, "the presettled delivery is acknowledged",
			func() bool { return sub.Get(func() string { return fmt.Sprint(sub.Outcomes) }) == "[1 amqp.Accepted]" })
		for name, o := range map[string]goamqp.ReceiverOptions{
			"a filter": {Filters: []goamqp.LinkFilter{goamqp.NewLinkFilter("xquery", 0x0000468c00000005, "x")}},
		} {
			_, err := receiverOf(t, r, &o)
			var refused *goamqp.Error
			if !errors.As(err, &refused) || refused.Condition != goamqp.ErrCondNotImplemented {
				t.Errorf("%s: got %v, want amqp:not-implemented", name, err)
			}
		}
		if n := st.Subscribed(); n != 1 {
			t.Errorf("got %d subscriptions, want 1", n)
		}
	})
}

// When an address changes between topic and queue, its receivers are detached so that they reattach under the new
// policy.
func TestReceiversFollowThePolicy(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := NewQueueStore(store.Multicast)
		r := Start(t, func(c *router.Config) { c.Store = st })[0]
		direct, err := receiverOf(t, r, nil)
		if err != nil {
			t.Fatal(err)
		}
		Reaches(t, r, "a", 1)
		st.SetDistribution(store.Queue)
		wantForced(t, direct)
		Reaches(t, r, "a", 0)
		shared, err := receiverOf(t, r, nil)
		if err != nil || st.Subscribed() != 1 {
			t.Fatalf("got error %v and %d subscriptions, want 1", err, st.Subscribed())
		}
		st.SetDistribution(store.Queue) // a policy change that does not affect this address
		st.SetDistribution(store.Multicast)
		wantForced(t, shared)
		Eventually(t, "the store has the detach", func() bool { return st.Subs[0].Get(func() string { return st.Subs[0].Detached }) != "" })
		if _, err := receiverOf(t, r, nil); err != nil || st.Subscribed() != 1 {
			t.Errorf("got error %v and %d subscriptions, want 1", err, st.Subscribed())
		}
		Reaches(t, r, "a", 1)
	})
}

// Queue consumers with the same container-id and link name do not evict each other.
func TestQueueConsumersWithEqualNamesCoexist(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := NewQueueStore(store.Queue)
		r := Start(t, func(c *router.Config) { c.Store = st })[0]
		attach := func() *goamqp.Receiver {
			t.Helper()
			conn, err := DialAMQP(t, r.Config.Clients, &goamqp.ConnOptions{ContainerID: "worker"})
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { conn.Close() })
			s, err := conn.NewSession(Background(t), nil)
			if err != nil {
				t.Fatal(err)
			}
			rcv, err := s.NewReceiver(Background(t), "a", &goamqp.ReceiverOptions{Name: "jobs"})
			if err != nil {
				t.Fatal(err)
			}
			return rcv
		}
		for _, rcv := range []*goamqp.Receiver{attach(), attach()} {
			if err := rcv.Close(Background(t)); err != nil {
				t.Error(err)
			}
		}
		for _, sub := range st.Subs {
			if got := sub.Get(func() string { return sub.Detached }); !strings.Contains(got, "Abnormal:false") {
				t.Errorf("the link ended as %q, want a close by its client", got)
			}
		}
		Eventually(t, "no queue link is left", func() bool {
			return r.Clients.Testing().QueueLinks() == 0
		})
	})
}
