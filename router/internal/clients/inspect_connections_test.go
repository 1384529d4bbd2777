package clients_test

import (
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/clients"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Connections can be listed by page, user and address, and closed with a reason that reaches the client.
func TestConnectionsAreListedAndClosed(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain)[0]
		var conns []*goamqp.Conn
		for i := range 5 {
			conns = append(conns, DialContainer(t, r, fmt.Sprint("client ", i)))
		}
		s, err := conns[3].NewSession(Background(t), nil)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := s.NewSender(Background(t), "orders", nil); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "all connections are open", func() bool { all, _ := r.Connections(router.Filter{}, 0, 10); return len(all) == 5 })
		var seen []string
		pages := 0
		for from := uint64(0); from != 0 || pages == 0; pages++ {
			var page []router.ConnectionInfo
			page, from = r.Connections(router.Filter{}, from, 2)
			for _, i := range page {
				seen = append(seen, i.ContainerID)
				if i.User != auth.Anonymous || i.Product != "tester 1.0" || i.Remote == "" || i.TLS != "" || i.IdleTimeout != time.Minute ||
					i.PeerIdleTimeout != 30*time.Second || i.Stats.FramesIn == 0 || time.Since(i.Since) > time.Minute {
					t.Errorf("%+v", i)
				}
			}
		}
		if pages != 3 || fmt.Sprint(seen) != "[client 0 client 1 client 2 client 3 client 4]" {
			t.Errorf("got %d pages with %q, want 3 pages with all clients in order", pages, seen)
		}
		if found, _ := r.Connections(router.Filter{User: "nobody"}, 0, 10); len(found) != 0 {
			t.Errorf("unknown user has %d connections, want 0", len(found))
		}
		found, _ := r.Connections(router.Filter{User: auth.Anonymous, Address: "orders"}, 0, 10)
		if len(found) != 1 || found[0].ContainerID != "client 3" || found[0].Stats.Sessions != 1 || found[0].Stats.Links != 1 {
			t.Fatalf("connections with a link on orders = %+v, want client 3", found)
		}
		if _, ok := r.CloseConnection(found[0].Number, "move to another node"); !ok {
			t.Fatal("CloseConnection did not find the connection")
		}
		<-conns[3].Done()
		var closed *goamqp.ConnError
		if err := conns[3].Err(); !errors.As(err, &closed) || closed.RemoteErr == nil ||
			closed.RemoteErr.Condition != goamqp.ErrCondConnectionForced || closed.RemoteErr.Description != "move to another node" {
			t.Errorf("client got %v, want amqp:connection:forced with the reason", err)
		}
		Eventually(t, "the connection is gone", func() bool { _, ok := r.Connection(found[0].Number); return !ok })
		if _, ok := r.CloseConnection(found[0].Number, "again"); ok {
			t.Error("CloseConnection found a closed connection")
		}
		if _, err := r.TraceConnection(found[0].Number, 0); !errors.Is(err, endpoint.ErrClosed) {
			t.Errorf("TraceConnection on a closed connection = %v, want ErrClosed", err)
		}
	})
}

// The status of a subscriber without credit shows its backlog and stall time, until it grants credit.
func TestStatusShowsASubscribersStallUntilItGrantsCredit(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) {
			c.SubscriberWindow = router.Window{Copies: 2, Bytes: 1 << 20, Timeout: time.Minute}
		})[0]
		s, err := Session(t, r).NewReceiver(Background(t), "slow", &goamqp.ReceiverOptions{Credit: -1})
		if err != nil {
			t.Fatal(err)
		}
		WantStallReason(t, r, "slow", "")
		p := Sender(t, r, "slow", nil)
		for range 3 {
			if _, err := p.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("x")), nil); err != nil {
				t.Fatal(err)
			}
		}
		of := func(publisher bool) router.LinkInfo {
			links, _, _ := r.Links(router.Filter{Address: "slow"}, 0, router.LinkPosition{}, 10)
			for _, l := range links {
				if l.Publisher() == publisher {
					return l
				}
			}
			return router.LinkInfo{}
		}
		Eventually(t, "two copies wait and one is dropped", func() bool { l := of(false); return l.Waiting == 2 && l.Dropped == 1 })
		if l := of(false); l.Stalled.Reason != "the client gives no credit" || l.Credit != 0 ||
			l.Subscription != "" || l.User != auth.Anonymous {
			t.Errorf("unexpected subscriber status %+v", l)
		}
		Eventually(t, "the publisher's deliveries are settled", func() bool {
			l := of(true)
			return l.Deliveries == 3 && l.Unsettled == 0 && l.Stalled == (router.Stall{})
		})
		if err := s.IssueCredit(2); err != nil {
			t.Fatal(err)
		}
		for range 2 {
			if err := s.AcceptMessage(Background(t), Receive(t, s)); err != nil {
				t.Fatal(err)
			}
		}
		Eventually(t, "the stall ends", func() bool {
			l := of(false)
			return l.Stalled == (router.Stall{}) && l.Deliveries == 2 && l.Waiting == 0 && l.Unsettled == 0
		})
	})
}

// The status of a stalled publisher gives the reason.
func TestStatusSaysWhyAPublisherIsStalled(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		kept := store.Admission{Kind: store.Durable}
		st := &FakeStore{Admission: store.Admission{Kind: store.Wait}}
		r := Start(t, func(c *router.Config) { c.Store, c.LinkCredit = st, 2 })[0]
		p := Sender(t, r, "a", nil)
		WantStallReason(t, r, "a", "")
		for range 2 {
			if _, err := p.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("x")), nil); err != nil {
				t.Fatal(err)
			}
		}
		WantStallReason(t, r, "a", "messages are waiting for admission by the store")
		Eventually(t, "both messages wait", func() bool { l := LinkOn(t, r, "a"); return l.Waiting == 2 && l.Credit == 0 })
		st.SetAdmission(kept)
		WantStallReason(t, r, "a", "no credit: its messages wait for their outcomes")
		Eventually(t, "the store has both messages", func() bool { return st.Len() == 2 })
		for _, p := range st.Published {
			p.Receipt.Done(store.Result{Kind: store.Committed})
		}
		WantStallReason(t, r, "a", "")
		st.SetPressure(store.PressureLow, "disk", kept)
		WantStallReason(t, r, "a", "disk is low: credit is reduced")
		if l := LinkOn(t, r, "a"); l.Withheld != 1 {
			t.Errorf("link status = %+v, want Withheld 1", l)
		}
		st.SetPressure(store.PressureNone, "", kept)
		WantStallReason(t, r, "a", "")
	})
}

// On an anycast address, a publisher stalls until a consumer attaches, and a consumer's status counts the whole
// backlog.
func TestStatusSaysWhyAnycastLinksAreStalled(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, WithJobs(store.Balanced))[0]
		p := Sender(t, r, "jobs", nil)
		WantStallReason(t, r, "jobs", "the anycast address has no consumers")
		if _, err := Session(t, r).NewReceiver(Background(t), "jobs", &goamqp.ReceiverOptions{Credit: -1}); err != nil {
			t.Fatal(err)
		}
		if _, err := p.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("x")), nil); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the consumer is stalled", func() bool {
			links, _, _ := r.Links(router.Filter{Address: "jobs"}, 0, router.LinkPosition{}, 10)
			return len(links) == 2 && links[0].Publisher() && links[0].Stalled == (router.Stall{}) && links[0].Unsettled == 1 &&
				links[1].Waiting == 1 && links[1].Stalled.Reason == "the client gives no credit" && !links[1].Stalled.Since.IsZero()
		})
	})
}

// The status of a durable link shows its subscription and backlog, and is pending until the store answers.
func TestDurableLinkStatusShowsSubscriptionBacklogAndStall(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		var consumer store.Consumer
		begun := make(chan struct{})
		st := &FakeStore{OnSubscribe: func(_ store.SubscribeRequest, c store.Consumer) store.Subscription {
			consumer = c
			close(begun)
			return store.NoSubscription{}
		}}
		r := Start(t, WithStore(st))[0]
		attached := make(chan error, 1)
		s := Session(t, r)
		go func() {
			_, err := s.NewReceiver(Background(t), "orders", &goamqp.ReceiverOptions{Name: "x", Credit: 1,
				SourceExpiryPolicy: goamqp.ExpiryPolicyNever, Properties: map[string]any{string(wire.PropSubscription): "billing"}})
			attached <- err
		}()
		<-begun
		Eventually(t, "the link is listed", func() bool {
			links, _, _ := r.Links(router.Filter{}, 0, router.LinkPosition{}, 10)
			return len(links) == 1
		})
		if l := LinkOn(t, r, "orders"); !l.Pending || l.Subscription != "billing" || l.Stalled.Reason == "" {
			t.Errorf("status before the store answers = %+v, want pending", l)
		}
		consumer.Attached(store.SubscriptionInfo{Name: "billing", Source: amqp.Source{Address: "orders"}})
		if err := <-attached; err != nil {
			t.Fatal(err)
		}
		consumer.State(store.SubscriptionState{Backlog: 7})
		Eventually(t, "the link has credit", func() bool { return LinkOn(t, r, "orders").Credit == 1 })
		if l := LinkOn(t, r, "orders"); l.Pending || l.Subscription != "billing" || l.Backlog != 7 || l.Stalled != (router.Stall{}) || l.Publisher() {
			t.Errorf("with credit: %+v", l)
		}
		m := amqp.Message{Data: [][]byte{[]byte("x")}}
		consumer.Deliver(store.Delivery{Payload: m.Append(nil)})
		Eventually(t, "the link stalls", func() bool {
			l := LinkOn(t, r, "orders")
			return l.Stalled.Reason == "the client gives no credit" && !l.Stalled.Since.IsZero() && l.Unsettled == 1
		})

		// Without a backlog, only the age of the delivery shows that the client is hung.
		consumer.State(store.SubscriptionState{Backlog: 1})
		l := LinkOn(t, r, "orders")
		if l.Stalled != (router.Stall{}) || l.OldestSince.IsZero() {
			t.Fatalf("with a recent delivery: %+v", l)
		}
		l.OldestSince = l.OldestSince.Add(-time.Minute)
		clients.Describe(consumer, &l)
		if l.Stalled != (router.Stall{Since: l.OldestSince, Reason: "the client has not settled its oldest delivery"}) {
			t.Errorf("with an old delivery: %+v", l)
		}
	})
}

// Listing and tracing are safe while links attach and detach, and never expose a partly initialized link.
func TestLinksAreListedWhileTheyChange(t *testing.T) {
	// Not simulated: the clients never pause, so the clock would stand still.
	r := Start(t, Plain)[0]
	stop := make(chan struct{})
	var wg sync.WaitGroup
	for i := range 3 {
		s := Session(t, r)
		wg.Go(func() {
			for n := 0; ; n++ {
				select {
				case <-stop:
					return
				default:
				}
				address := fmt.Sprint("a", (i+n)%3)
				rcv, err := s.NewReceiver(Background(t), address,
					&goamqp.ReceiverOptions{Credit: 10_000, RequestedSenderSettleMode: goamqp.SenderSettleModeSettled.Ptr()})
				if err != nil {
					t.Error(err)
					return
				}
				p, err := s.NewSender(Background(t), address, nil)
				if err != nil {
					t.Error(err)
					return
				}
				if err := p.Send(Background(t), goamqp.NewMessage([]byte("x")), nil); err != nil {
					t.Error(err)
					return
				}
				_ = rcv.Close(Background(t))
				_ = p.Close(Background(t))
			}
		})
	}
	seen, traced := 0, 0
	for deadline := time.Now().Add(time.Second); time.Now().Before(deadline) || seen == 0 || traced == 0; {
		all, _ := r.Connections(router.Filter{Address: "a1"}, 0, 10)
		links, _, _ := r.Links(router.Filter{}, 0, router.LinkPosition{}, 100)
		for _, l := range links {
			if l.Address == "" || l.User == "" {
				t.Fatalf("partly initialized link %+v", l)
			}
		}
		if seen += len(links); len(all) == 0 {
			continue
		}
		trace, err := r.TraceConnection(all[0].Number, 8)
		if err != nil {
			t.Fatal(err)
		}
		select {
		case <-trace.Ready():
		case <-time.After(Timeout):
			t.Fatal("timed out waiting for a traced frame")
		}
		frames, _, _ := trace.Next(100)
		traced += len(frames)
		trace.Close()
	}
	close(stop)
	wg.Wait()
}
