package edge_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/edge"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// A delivery that is unsettled when the edge changes parent comes again, flagged. Its late outcome settles nothing.
func TestG04EdgeFailoverRedelivers(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, e, c, joins := StartSubscriptionTest(t)
		var first PendingSub
		r := first.Attach(t, Session(t, e), joins, goamqp.ReceiverOptions{Credit: -1})
		if err := r.IssueCredit(1); err != nil {
			t.Fatal(err)
		}
		first.Sub.Has(t, "credit", "1", func() string { return fmt.Sprint(first.Sub.LinkCredit) })
		first.Consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: Payload("1")})
		m := Receive(t, r)
		c.Set(e, routers[0], true)
		second := joins.Next(t)
		second.Consumer.Attached(store.SubscriptionInfo{Source: *second.Request.Source})
		if err := r.AcceptMessage(Background(t), m); err != nil {
			t.Fatal(err)
		}
		if err := r.IssueCredit(1); err != nil {
			t.Fatal(err)
		}
		second.Sub.Has(t, "credit", "1", func() string { return fmt.Sprint(second.Sub.LinkCredit) })
		second.Consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: Payload("1"), Redelivered: true})
		again := Receive(t, r)
		if Text(again) != "1" || again.Header.FirstAcquirer {
			t.Errorf("got %s with %+v, want message 1 again, flagged", Text(again), again.Header)
		}
		if err := r.ReleaseMessage(Background(t), again); err != nil {
			t.Fatal(err)
		}
		second.Sub.Has(t, "outcomes", "[1 amqp.Released]", func() string { return fmt.Sprint(second.Sub.Outcomes) })
	})
}

// The next parent learns which drops the client has been told of, although it has not settled that delivery.
func TestG06EdgeFailoverRepeatsNoGap(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, e, c, joins := StartSubscriptionTest(t)
		var first PendingSub
		r := first.Attach(t, Session(t, e), joins, goamqp.ReceiverOptions{Credit: 1})
		first.Sub.Has(t, "credit", "1", func() string { return fmt.Sprint(first.Sub.LinkCredit) })
		mark := store.GapMark{Subscription: 7, After: 3, Through: 9, Partitioned: 2}
		first.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: Payload("1"), Gap: &store.GapReport{Mark: mark}})
		Receive(t, r)
		c.Set(e, routers[0], true)
		second := joins.Next(t)
		second.Consumer.Attached(store.SubscriptionInfo{Source: *second.Request.Source})
		if got := fmt.Sprint(second.Request.ReportedGaps); got != "{7 [{3 9}] 2}" {
			t.Errorf("the next parent is told %s, want %v", got, mark)
		}
	})
}

// A disconnected edge completes a client's drain at once.
func TestDisconnectedEdgeCompletesDrain(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, e, c, joins := StartSubscriptionTest(t)
		var first PendingSub
		r := first.Attach(t, Session(t, e), joins, goamqp.ReceiverOptions{Credit: -1})
		x := edgeSubscriptions(e)[0]
		x.Credit(0, 1, true)
		first.Sub.Has(t, "drain", "true", func() string { return fmt.Sprint(first.Sub.Drain) })
		for _, x := range routers {
			c.Set(e, x, true)
		}
		Eventually(t, "the edge has no parent", func() bool { return e.Parent() == "" })
		if x.TestingState().Draining {
			t.Error("the earlier drain is still pending")
		}
		ctx, cancel := context.WithTimeout(Background(t), 5*time.Second)
		defer cancel()
		if err := r.DrainCredit(ctx, nil); err != nil {
			t.Error(err)
		}
	})
}

// Losing the uplink does not fail a client's unsettled deliveries, whatever the link's default outcome.
func TestEdgeFailoverFailsNoDelivery(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, e, c, joins := StartSubscriptionTest(t)
		var first PendingSub
		r := first.Attach(t, Session(t, e), joins, goamqp.ReceiverOptions{Credit: 1})
		first.Sub.Has(t, "credit", "1", func() string { return fmt.Sprint(first.Sub.LinkCredit) })
		first.Consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: Payload("1")})
		Receive(t, r)
		c.Set(e, routers[0], true)
		StoredLink{Sub: first.Sub}.WantOutcomes(t, "[]") // Detach returns it, with no failure counted
	})
}

// Credit granted upstream excludes deliveries that have arrived but have not been passed to the client yet.
func TestEdgeCreditExcludesArrivedDeliveries(t *testing.T) {
	// Not simulated: the clock would stand still while a goroutine waits for the mutex.
	_, e, _, joins := StartSubscriptionTest(t)
	var first PendingSub
	r := first.Attach(t, Session(t, e), joins, goamqp.ReceiverOptions{Credit: -1})
	if err := r.IssueCredit(3); err != nil {
		t.Fatal(err)
	}
	first.Sub.Has(t, "credit", "3", func() string { return fmt.Sprint(first.Sub.LinkCredit) })
	// The first delivery shows that the uplink's reader has finished the attach, which needs the subscription's lock.
	first.Consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: Payload("1")})
	Receive(t, r)
	x := edgeSubscriptions(e)[0]
	x.TestingLocked(func(link *endpoint.Receiver, grant func(allowed uint64, drain bool)) {
		first.Consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 2}, Payload: Payload("2")})
		Eventually(t, "the second delivery arrives", func() bool { return link.Deliveries() == 2 })
		grant(3, false)
		if n := link.Credit(); n != 1 {
			t.Errorf("got credit %d, want 1", n)
		}
		grant(2, true) // the client wants nothing after this delivery
	})
	if m := Receive(t, r); Text(m) != "2" {
		t.Errorf("got %s", Text(m))
	}
	Eventually(t, "the drain completes", func() bool {
		return !x.TestingState().Draining
	})
}

// An unsubscribe completes even if the edge changes parent while it is pending.
func TestUnsubscribeSurvivesEdgeFailover(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, e, c, joins := StartSubscriptionTest(t)
		var first PendingSub
		r := first.Attach(t, Session(t, e), joins, goamqp.ReceiverOptions{})
		first.Sub.DelayDetach = true
		closed := make(chan error)
		go func() { closed <- r.Close(Background(t)) }()
		want := fmt.Sprintf("%+v", store.DetachInfo{Closed: true, Event: store.LinkDetach})
		first.Sub.Has(t, "ending", want, func() string { return first.Sub.Detached })
		c.Set(e, routers[0], true)
		second := joins.Next(t)
		second.Consumer.Attached(store.SubscriptionInfo{Source: *second.Request.Source})
		second.Sub.Has(t, "ending", want, func() string { return second.Sub.Detached })
		if err := <-closed; err != nil {
			t.Error(err)
		}
		first.Sub.DetachDone(nil)
	})
}

// An edge that attaches only to pass on a close may end its client's earlier link, but no other.
func TestG16EdgeTakesNothingOverForAClientThatHasLeft(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, e, c, joins := StartSubscriptionTest(t)
		w := ConnectJMS(t, e, "", "c")
		source := &amqp.Source{Address: "a", ExpiryPolicy: amqp.ExpireNever}
		w.Write(&amqp.Attach{Name: "n", Role: amqp.RoleReceiver, Source: source})
		first := joins.Next(t)
		first.Sub.DelayDetach = true
		first.Consumer.Attached(store.SubscriptionInfo{Source: *source, Link: "7/1", Properties: map[amqp.Symbol]any{}})
		if response, _ := NextFrame[*amqp.Attach](w); len(response.Properties) != 0 {
			t.Errorf("attached with the properties %v", response.Properties)
		}
		w.Write(&amqp.Detach{Closed: true})
		want := fmt.Sprintf("%+v", store.DetachInfo{Closed: true, Event: store.LinkDetach})
		first.Sub.Has(t, "ending", want, func() string { return first.Sub.Detached })
		c.Set(e, routers[0], true)
		second := joins.Next(t)
		if r := second.Request; !r.ClientHasLeft() || r.EarlierLink != "7/1" {
			t.Errorf("the client has left: %t, and its earlier link is %q", r.ClientHasLeft(), r.EarlierLink)
		}
		second.Consumer.Refused(unconfirmedTakeover("7/2"))
		if detach, _ := NextFrame[*amqp.Detach](w); detach.Error == nil {
			t.Error("the client was not told that its subscription stays")
		}
		w.Nc.Close()
		first.Sub.DetachDone(nil)
	})
}

func TestG16EdgeWithdrawsTheUnansweredAttachOfAClientThatHasLeft(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		_, e, _, joins := StartSubscriptionTest(t)
		w := ConnectJMS(t, e, "", "c")
		w.Write(&amqp.Attach{Name: "n", Role: amqp.RoleReceiver, Source: &amqp.Source{Address: "a", ExpiryPolicy: amqp.ExpireNever}})
		j := joins.Next(t)
		w.Nc.Close()
		want := fmt.Sprintf("%+v", store.DetachInfo{Abnormal: true, Event: store.SessionEnd})
		j.Sub.Has(t, "ending", want, func() string { return j.Sub.Detached })
	})
}

// An attach may have waited for a quorum, while its edge has frozen or lost power. So only the edge confirms a takeover.
func TestG16EdgeConfirmsEachTakeover(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		_, e, _, joins := StartSubscriptionTest(t)
		w := ConnectJMS(t, e, "", "c")
		defer w.Nc.Close()
		source := &amqp.Source{Address: "a", ExpiryPolicy: amqp.ExpireNever}
		w.Write(&amqp.Attach{Name: "n", Role: amqp.RoleReceiver, Source: source})
		j := joins.Next(t)
		for _, link := range []string{"7/1", "7/2"} {
			if !j.Request.ClientHasLeft() {
				t.Fatal("the interior router would confirm a takeover by itself")
			}
			j.Consumer.Refused(unconfirmedTakeover(link))
			if j = joins.Next(t); j.Request.EarlierLink != link {
				t.Fatalf("the next attach may displace %q, want %q", j.Request.EarlierLink, link)
			}
		}
		j.Consumer.Attached(store.SubscriptionInfo{Source: *source, Link: "7/3", Properties: map[amqp.Symbol]any{}})
		if response, _ := NextFrame[*amqp.Attach](w); response.Source == nil {
			t.Error("the client's link was refused")
		}
	})
}

func unconfirmedTakeover(link string) *amqp.Error {
	return &amqp.Error{Condition: amqp.ErrCondResourceLocked, Info: map[amqp.Symbol]any{store.InfoDisplaces: link}}
}

func edgeSubscriptions(e *Router) []*edge.TestingSubscription {
	return e.Uplink.Testing().Subscriptions()
}

// If two links attach to one subscription while the edge is disconnected, the later one wins.
func TestLaterEdgeLinkStealsSubscription(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, e, c, joins := StartSubscriptionTest(t)
		client := func() *goamqp.Session {
			conn, err := DialAMQP(t, e.Config.Clients, &goamqp.ConnOptions{ContainerID: "c"})
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { conn.Close() })
			s, err := conn.NewSession(Background(t), nil)
			if err != nil {
				t.Fatal(err)
			}
			return s
		}
		var first, second PendingSub
		before := first.Attach(t, client(), joins, goamqp.ReceiverOptions{})
		for _, x := range routers {
			c.Set(e, x, true)
		}
		Eventually(t, "the edge has no parent", func() bool { return e.Parent() == "" })
		again := client()
		stolen, ctx := make(chan error, 1), Background(t)
		go func() { // the uplink returns only after the second link has reached the edge, which ends the first
			_, err := before.Receive(ctx, nil)
			c.Set(e, routers[1], false)
			stolen <- err
		}()
		r := second.Attach(t, again, joins, goamqp.ReceiverOptions{Credit: 1})
		if err := <-stolen; err == nil || ctx.Err() != nil {
			t.Error("the first link was not stolen")
		}
		second.Sub.Has(t, "credit", "1", func() string { return fmt.Sprint(second.Sub.LinkCredit) })
		second.Consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: Payload("1")})
		if m := Receive(t, r); Text(m) != "1" {
			t.Errorf("got %s", Text(m))
		}
		if n := len(edgeSubscriptions(e)); n != 1 || len(joins) != 0 {
			t.Errorf("got %d links and %d more requests, want 1 and 0", n, len(joins))
		}
	})
}

// A refusalRecorder is a consumer that implements only Refused.
type refusalRecorder struct {
	store.Consumer
	refused chan *amqp.Error
}

func (r refusalRecorder) Refused(err *amqp.Error) { r.refused <- err }

// startUnsubscribe closes a durable link on a disconnected edge. The close stays pending and reports its result on
// closed.
func startUnsubscribe(t *testing.T) (routers []*Router, e *Router, c *Cutter, joins PendingSubs,
	before *edge.TestingSubscription, closed chan error) {
	routers, e, c, joins = StartSubscriptionTest(t)
	var first PendingSub
	r := first.Attach(t, Session(t, e), joins, goamqp.ReceiverOptions{})
	for _, x := range routers {
		c.Set(e, x, true)
	}
	Eventually(t, "the edge has no parent", func() bool { return e.Parent() == "" })
	closed = make(chan error)
	go func() { closed <- r.Close(Background(t)) }()
	before = edgeSubscriptions(e)[0]
	Eventually(t, "the operation is pending", func() bool { return before.TestingState().Ending })
	return routers, e, c, joins, before, closed
}

// A client unsubscribes while the edge is disconnected and then attaches twice. The last link gets a new subscription
// once the old one is deleted.
func TestEdgeLinkWaitsForPendingUnsubscribe(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, e, c, joins, before, closed := startUnsubscribe(t)
		second := refusalRecorder{refused: make(chan *amqp.Error, 1)}
		e.Uplink.Subscribe(before.TestingState().Request, second)
		last := e.Uplink.Subscribe(before.TestingState().Request,
			refusalRecorder{refused: make(chan *amqp.Error, 1)}).(*edge.TestingSubscription)
		if err := WaitFor(t, second.refused, "the refusal of the second link"); err.Condition != amqp.ErrCondStolen {
			t.Error(err)
		}
		c.Set(e, routers[1], false)
		j := joins.Next(t)
		e.Uplink.Tick(time.Now())
		if last.TestingState().AttachSent {
			t.Error("the last link does not wait for the pending unsubscribe")
		}

		j.Consumer.Attached(store.SubscriptionInfo{Source: *j.Request.Source})
		j.Sub.Has(t, "ending", fmt.Sprintf("%+v", store.DetachInfo{Closed: true, Event: store.LinkDetach}),
			func() string { return j.Sub.Detached })
		if err := <-closed; err != nil {
			t.Error(err)
		}
		joins.Next(t).Consumer.Refused(amqp.Errorf(amqp.ErrCondNotFound, "end of test"))
	})
}

// An edge settles deliveries for a consumer in receiver settle mode second.
func TestEdgeSettlesForAConsumerInModeSecond(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, e, _, _ := StartSubscriptionTest(t)
		r, err := Session(t, e).NewReceiver(Background(t),
			"jobs", &goamqp.ReceiverOptions{SettlementMode: goamqp.ReceiverSettleModeSecond.Ptr()})
		if err != nil {
			t.Fatal(err)
		}
		receipt, err := Sender(t, routers[1], "jobs", nil).SendWithReceipt(Background(t), goamqp.NewMessage([]byte("x")), nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := r.AcceptMessage(Background(t), Receive(t, r)); err != nil {
			t.Error(err)
		}
		if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
			t.Errorf("got %T, %v, want accepted", state, err)
		}
	})
}

// A change of parent does not start the expiry timeout of a client's subscription.
func TestEdgeFailoverStartsNoExpiry(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, e, c, joins := StartSubscriptionTest(t)
		var first PendingSub
		first.Attach(t, Session(t, e), joins, goamqp.ReceiverOptions{SourceExpiryPolicy: goamqp.ExpiryPolicySessionEnd, SourceExpiryTimeout: 1})
		c.Set(e, routers[0], true)
		second := joins.Next(t)
		second.Consumer.Attached(store.SubscriptionInfo{Source: *second.Request.Source})
		first.Sub.Has(t, "ending", fmt.Sprintf("%+v", store.DetachInfo{Abnormal: true, Event: store.LinkDetach}),
			func() string { return first.Sub.Detached })
		Eventually(t, "the old parent has dropped the edge", func() bool { return EdgeCount(routers[0]) == 0 })
		if first.Sub.ParentEnds.Load() != 0 {
			t.Error("the store saw the client's connection end")
		}
	})
}

// An edge passes on the late acceptance of an overdue delivery. It withdraws a job when it loses the parent, which
// redelivers it.
func TestEdgeWithdrawsDeliveries(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, e, c, joins := StartSubscriptionTest(t)
		var first PendingSub
		r := first.Attach(t, Session(t, e), joins, goamqp.ReceiverOptions{Credit: 5})
		first.Sub.Has(t, "credit", "5", func() string { return fmt.Sprint(first.Sub.LinkCredit) })
		late := store.Handle{Shard: 2, Seq: 1}
		first.Consumer.Deliver(store.Delivery{Handle: late, Payload: Payload("1")})
		m := Receive(t, r)
		first.Consumer.Overdue([]store.Handle{late})
		Eventually(t, "the delivery is withdrawn", func() bool { return Metric(t, routers[0], "ack_timeouts_total") == 1 })
		if err := r.AcceptMessage(Background(t), m); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the store knows of the late outcome", func() bool { return first.Sub.LateOutcomes.Load() == 1 })

		worker := Receiver(t, e, "jobs", 5)
		PublishJobs(t, Sender(t, routers[1], "jobs", nil), 0, 1)
		Receive(t, worker)
		c.Set(e, routers[0], true)
		Eventually(t, "the job is withdrawn", func() bool { return Metric(t, e, "ack_timeouts_total") == 1 })
	})
}

// A new link waits for a pending unsubscribe even if other links attached and detached in between.
func TestPendingUnsubscribeOutlivesLaterLinks(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, e, c, joins, before, closed := startUnsubscribe(t)
		for range 2 {
			e.Uplink.Subscribe(before.TestingState().Request,
				refusalRecorder{refused: make(chan *amqp.Error, 1)}).Detach(store.DetachInfo{Event: store.LinkDetach}, func(*amqp.Error) {})
		}
		last := e.Uplink.Subscribe(before.TestingState().Request,
			refusalRecorder{refused: make(chan *amqp.Error, 1)}).(*edge.TestingSubscription)
		if !last.TestingState().AwaitsPrevious {
			t.Error("the last link does not wait for the pending unsubscribe")
		}
		c.Set(e, routers[1], false)
		j := joins.Next(t)
		j.Consumer.Attached(store.SubscriptionInfo{Source: *j.Request.Source})
		j.Sub.Has(t, "ending", fmt.Sprintf("%+v", store.DetachInfo{Closed: true, Event: store.LinkDetach}),
			func() string { return j.Sub.Detached })
		if err := <-closed; err != nil {
			t.Error(err)
		}
		joins.Next(t).Consumer.Refused(amqp.Errorf(amqp.ErrCondNotFound, "end of test"))
		Eventually(t, "the edge has no subscription state left", func() bool {
			return len(edgeSubscriptions(e)) == 0 && e.Uplink.Testing().Holders() == 0
		})
	})
}

func TestEdgePassesOnItsClientsSettleMode(t *testing.T) {
	for _, mode := range []goamqp.ReceiverSettleMode{goamqp.ReceiverSettleModeFirst, goamqp.ReceiverSettleModeSecond} {
		SimulateSubtest(t, mode.String(), func(t *testing.T) {
			_, e, _, joins := StartSubscriptionTest(t)
			var sub PendingSub
			sub.Attach(t, Session(t, e), joins, goamqp.ReceiverOptions{SettlementMode: &mode})
			if got, want := sub.Request.SettlesFirst, mode == goamqp.ReceiverSettleModeFirst; got != want {
				t.Errorf("SettlesFirst is %t, want %t", got, want)
			}
		})
	}
}

// After a failover an edge asks for the subscription that its client has. If that is gone, the client's link ends.
func TestG02EdgeDoesNotRecreateASubscription(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, e, c, joins := StartSubscriptionTest(t)
		var first PendingSub
		r := first.Attach(t, Session(t, e), joins, goamqp.ReceiverOptions{})
		c.Set(e, routers[0], true)
		second := joins.Next(t)
		if first.Request.Reattach || !second.Request.Reattach {
			t.Fatalf("Reattach is %v and then %v, want it only after the failover", first.Request.Reattach, second.Request.Reattach)
		}
		second.Consumer.Refused(amqp.Errorf(amqp.ErrCondResourceDeleted, "it is gone"))
		if _, err := r.Receive(Background(t), nil); !strings.Contains(fmt.Sprint(err), "it is gone") {
			t.Errorf("got %v, want the store's refusal", err)
		}
	})
}

// A client in settle mode second must not take an outcome for committed that may have had no effect.
func TestEdgeConfirmsNoLostOutcome(t *testing.T) {
	SimulateSubtest(t, "the edge loses its parent", func(t *testing.T) { testEdgeConfirmsNoLostOutcome(t, true) })
	SimulateSubtest(t, "the store ignores the outcome", func(t *testing.T) { testEdgeConfirmsNoLostOutcome(t, false) })
}

func testEdgeConfirmsNoLostOutcome(t *testing.T, failover bool) {
	routers, e, c, joins := StartSubscriptionTest(t)
	source := &amqp.Source{Address: "a", Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever}
	w := DialRawAttach(t, e, &amqp.Attach{Role: amqp.RoleReceiver, RcvSettleMode: amqp.ReceiverSecond, Source: source}, 100)
	first := joins.Next(t)
	first.Consumer.Attached(store.SubscriptionInfo{Source: *first.Request.Source})
	first.Sub.Has(t, "credit", "10", func() string { return fmt.Sprint(first.Sub.LinkCredit) })
	first.Consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: Payload("1")})
	transfer, _ := NextFrame[*amqp.Transfer](w)
	w.Write(&amqp.Disposition{Role: amqp.RoleReceiver, First: transfer.DeliveryID.Value, State: amqp.Accepted{}})
	first.Sub.Has(t, "outcomes", "[1 amqp.Accepted]", func() string { return fmt.Sprint(first.Sub.Outcomes) })

	if failover {
		c.Set(e, routers[0], true)
	} else {
		first.Consumer.Unconfirmed([]store.Handle{{Shard: 2, Seq: 1}})
	}
	settlement, _ := NextFrame[*amqp.Disposition](w)
	if state, _ := settlement.State.(amqp.Modified); !settlement.Settled || !state.DeliveryFailed {
		t.Errorf("got %+v, want a settlement as failed", settlement)
	}
}
