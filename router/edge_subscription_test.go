package router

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
)

// A pendingSub is a durable subscribe request that the store has not answered yet.
type pendingSub struct {
	request  store.SubscribeRequest
	consumer store.Consumer
	sub      *fakeSubscription
}

type pendingSubs chan pendingSub

func (c pendingSubs) next(t *testing.T) (j pendingSub) {
	t.Helper()
	select {
	case j = <-c:
	case <-time.After(testTimeout):
		t.Fatal("timed out waiting for a subscribe request")
	}
	return j
}

// startSubscriptionTest starts two nodes and an edge connected to the first. The test answers the stores' subscribe
// requests.
func startSubscriptionTest(t *testing.T) (routers []*Router, e *Router, c *cutter, joins pendingSubs) {
	joins = make(pendingSubs, 10)
	st := func() *fakeStore {
		return &fakeStore{distribution: map[string]store.Distribution{"jobs": store.Balanced},
			subscribe: func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
				sub := &fakeSubscription{consumer: c}
				joins <- pendingSub{r, c, sub}
				return sub
			}}
	}
	routers = start(t, withStore(st()), withStore(st()))
	c = newCutter()
	return routers, startEdge(t, "e", c, routers...), c, joins
}

// attach subscribes a client to "a" with link name "n", and accepts the request on behalf of the store.
func (j *pendingSub) attach(t *testing.T, s *goamqp.Session, joins pendingSubs, o goamqp.ReceiverOptions) *goamqp.Receiver {
	t.Helper()
	o.Name, o.SourceDurability = "n", goamqp.DurabilityUnsettledState
	if o.SourceExpiryPolicy == "" {
		o.SourceExpiryPolicy = goamqp.ExpiryPolicyNever
	}
	done := make(chan *goamqp.Receiver, 1)
	go func() {
		r, err := s.NewReceiver(background(t), "a", &o)
		if err != nil {
			t.Error(err)
		}
		done <- r
	}()
	*j = joins.next(t)
	j.consumer.Attached(store.SubscriptionInfo{Source: *j.request.Source})
	return <-done
}

func (s *fakeSubscription) has(t *testing.T, what, want string, f func() string) {
	t.Helper()
	eventually(t, what+" "+want, func() bool { return s.get(f) == want })
}

// A delivery that is unsettled when the edge changes parent comes again, flagged. Its late outcome settles nothing.
func TestG04EdgeFailoverRedelivers(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, e, c, joins := startSubscriptionTest(t)
		var first pendingSub
		r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{Credit: -1})
		if err := r.IssueCredit(1); err != nil {
			t.Fatal(err)
		}
		first.sub.has(t, "credit", "1", func() string { return fmt.Sprint(first.sub.credit) })
		first.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: payload("1")})
		m := receive(t, r)
		c.set(e, routers[0], true)
		second := joins.next(t)
		second.consumer.Attached(store.SubscriptionInfo{Source: *second.request.Source})
		if err := r.AcceptMessage(background(t), m); err != nil {
			t.Fatal(err)
		}
		if err := r.IssueCredit(1); err != nil {
			t.Fatal(err)
		}
		second.sub.has(t, "credit", "1", func() string { return fmt.Sprint(second.sub.credit) })
		second.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: payload("1"), Redelivered: true})
		again := receive(t, r)
		if text(again) != "1" || again.Header.FirstAcquirer {
			t.Errorf("got %s with %+v, want message 1 again, flagged", text(again), again.Header)
		}
		if err := r.ReleaseMessage(background(t), again); err != nil {
			t.Fatal(err)
		}
		second.sub.has(t, "outcomes", "[1 amqp.Released]", func() string { return fmt.Sprint(second.sub.outcomes) })
	})
}

// The next parent learns which drops the client has been told of, although it has not settled that delivery.
func TestG06EdgeFailoverRepeatsNoGap(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, e, c, joins := startSubscriptionTest(t)
		var first pendingSub
		r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{Credit: 1})
		first.sub.has(t, "credit", "1", func() string { return fmt.Sprint(first.sub.credit) })
		mark := store.GapMark{Subscription: 7, GapSpan: store.GapSpan{After: 3, Through: 9}, Partitioned: 2}
		first.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: payload("1"), Gap: &store.GapReport{Mark: mark}})
		receive(t, r)
		c.set(e, routers[0], true)
		second := joins.next(t)
		second.consumer.Attached(store.SubscriptionInfo{Source: *second.request.Source})
		if got := fmt.Sprint(second.request.ReportedGaps); got != "{7 [{3 9}] 2}" {
			t.Errorf("the next parent is told %s, want %v", got, mark)
		}
	})
}

// A disconnected edge completes a client's drain at once.
func TestDisconnectedEdgeCompletesDrain(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, e, c, joins := startSubscriptionTest(t)
		var first pendingSub
		r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{Credit: -1})
		x := edgeSubscriptions(e)[0]
		x.Credit(0, 1, true)
		first.sub.has(t, "drain", "true", func() string { return fmt.Sprint(first.sub.drain) })
		for _, x := range routers {
			c.set(e, x, true)
		}
		eventually(t, "the edge has no parent", func() bool { return e.Parent() == "" })
		if x.TestingState().Draining {
			t.Error("the earlier drain is still pending")
		}
		ctx, cancel := context.WithTimeout(background(t), 5*time.Second)
		defer cancel()
		if err := r.DrainCredit(ctx, nil); err != nil {
			t.Error(err)
		}
	})
}

// Losing the uplink does not fail a client's unsettled deliveries, whatever the link's default outcome.
func TestEdgeFailoverFailsNoDelivery(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, e, c, joins := startSubscriptionTest(t)
		var first pendingSub
		r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{Credit: 1})
		first.sub.has(t, "credit", "1", func() string { return fmt.Sprint(first.sub.credit) })
		first.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: payload("1")})
		receive(t, r)
		c.set(e, routers[0], true)
		storedLink{sub: first.sub}.wantOutcomes(t, "[]") // Detach returns it, with no failure counted
	})
}

// Credit granted upstream excludes deliveries that have arrived but have not been passed to the client yet.
func TestEdgeCreditExcludesArrivedDeliveries(t *testing.T) {
	// Not simulated: the clock would stand still while a goroutine waits for the mutex.
	_, e, _, joins := startSubscriptionTest(t)
	var first pendingSub
	r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{Credit: -1})
	if err := r.IssueCredit(3); err != nil {
		t.Fatal(err)
	}
	first.sub.has(t, "credit", "3", func() string { return fmt.Sprint(first.sub.credit) })
	// The first delivery shows that the uplink's reader has finished the attach, which needs the subscription's lock.
	first.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: payload("1")})
	receive(t, r)
	x := edgeSubscriptions(e)[0]
	x.TestingLocked(func(link *endpoint.Receiver, grant func(allowed uint64, drain bool)) {
		first.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 2}, Payload: payload("2")})
		eventually(t, "the second delivery arrives", func() bool { return link.Deliveries() == 2 })
		grant(3, false)
		if n := link.Credit(); n != 1 {
			t.Errorf("got credit %d, want 1", n)
		}
		grant(2, true) // the client wants nothing after this delivery
	})
	if m := receive(t, r); text(m) != "2" {
		t.Errorf("got %s", text(m))
	}
	eventually(t, "the drain completes", func() bool {
		return !x.TestingState().Draining
	})
}

// An unsubscribe completes even if the edge changes parent while it is pending.
func TestUnsubscribeSurvivesEdgeFailover(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, e, c, joins := startSubscriptionTest(t)
		var first pendingSub
		r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{})
		first.sub.delayDetach = true
		closed := make(chan error)
		go func() { closed <- r.Close(background(t)) }()
		want := fmt.Sprintf("%+v", store.DetachInfo{Closed: true, Event: store.LinkDetach})
		first.sub.has(t, "ending", want, func() string { return first.sub.detached })
		c.set(e, routers[0], true)
		second := joins.next(t)
		second.consumer.Attached(store.SubscriptionInfo{Source: *second.request.Source})
		second.sub.has(t, "ending", want, func() string { return second.sub.detached })
		if err := <-closed; err != nil {
			t.Error(err)
		}
		first.sub.detachDone(nil)
	})
}

// An edge that attaches only to pass on a close may end its client's earlier link, but no other.
func TestG16EdgeTakesNothingOverForAClientThatHasLeft(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, e, c, joins := startSubscriptionTest(t)
		w := connectJMS(t, e, "", "c")
		source := &amqp.Source{Address: "a", ExpiryPolicy: amqp.ExpireNever}
		w.write(&amqp.Attach{Name: "n", Role: amqp.RoleReceiver, Source: source})
		first := joins.next(t)
		first.sub.delayDetach = true
		first.consumer.Attached(store.SubscriptionInfo{Source: *source, Link: "7/1", Properties: map[amqp.Symbol]any{}})
		if response, _ := next[*amqp.Attach](w); len(response.Properties) != 0 || first.request.ClientHasLeft() {
			t.Errorf("attached with the properties %v, and the client has left: %t", response.Properties, first.request.ClientHasLeft())
		}
		w.write(&amqp.Detach{Closed: true})
		want := fmt.Sprintf("%+v", store.DetachInfo{Closed: true, Event: store.LinkDetach})
		first.sub.has(t, "ending", want, func() string { return first.sub.detached })
		c.set(e, routers[0], true)
		second := joins.next(t)
		if r := second.request; !r.ClientHasLeft() || r.EarlierLink != "7/1" {
			t.Errorf("the client has left: %t, and its earlier link is %q", r.ClientHasLeft(), r.EarlierLink)
		}
		second.consumer.Refused(amqp.Errorf(amqp.ErrCondResourceLocked, "in use"))
		if detach, _ := next[*amqp.Detach](w); detach.Error == nil {
			t.Error("the client was not told that its subscription stays")
		}
		w.nc.Close()
		first.sub.detachDone(nil)
	})
}

func TestG16EdgeWithdrawsTheUnansweredAttachOfAClientThatHasLeft(t *testing.T) {
	simulate(t, func(t *testing.T) {
		_, e, _, joins := startSubscriptionTest(t)
		w := connectJMS(t, e, "", "c")
		w.write(&amqp.Attach{Name: "n", Role: amqp.RoleReceiver, Source: &amqp.Source{Address: "a", ExpiryPolicy: amqp.ExpireNever}})
		j := joins.next(t)
		w.nc.Close()
		want := fmt.Sprintf("%+v", store.DetachInfo{Abnormal: true, Event: store.SessionEnd})
		j.sub.has(t, "ending", want, func() string { return j.sub.detached })
	})
}

func edgeSubscriptions(e *Router) []*edge.TestingSubscription {
	return e.uplink.Testing().Subscriptions()
}

// If two links attach to one subscription while the edge is disconnected, the later one wins.
func TestLaterEdgeLinkStealsSubscription(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, e, c, joins := startSubscriptionTest(t)
		client := func() *goamqp.Session {
			conn, err := dialAMQP(t, e.cfg.Clients, &goamqp.ConnOptions{ContainerID: "c"})
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { conn.Close() })
			s, err := conn.NewSession(background(t), nil)
			if err != nil {
				t.Fatal(err)
			}
			return s
		}
		var first, second pendingSub
		before := first.attach(t, client(), joins, goamqp.ReceiverOptions{})
		for _, x := range routers {
			c.set(e, x, true)
		}
		eventually(t, "the edge has no parent", func() bool { return e.Parent() == "" })
		again := client()
		stolen, ctx := make(chan error, 1), background(t)
		go func() { // the uplink returns only after the second link has reached the edge, which ends the first
			_, err := before.Receive(ctx, nil)
			c.set(e, routers[1], false)
			stolen <- err
		}()
		r := second.attach(t, again, joins, goamqp.ReceiverOptions{Credit: 1})
		if err := <-stolen; err == nil || ctx.Err() != nil {
			t.Error("the first link was not stolen")
		}
		second.sub.has(t, "credit", "1", func() string { return fmt.Sprint(second.sub.credit) })
		second.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: payload("1")})
		if m := receive(t, r); text(m) != "1" {
			t.Errorf("got %s", text(m))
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
func startUnsubscribe(t *testing.T) (routers []*Router, e *Router, c *cutter, joins pendingSubs,
	before *edge.TestingSubscription, closed chan error) {
	routers, e, c, joins = startSubscriptionTest(t)
	var first pendingSub
	r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{})
	for _, x := range routers {
		c.set(e, x, true)
	}
	eventually(t, "the edge has no parent", func() bool { return e.Parent() == "" })
	closed = make(chan error)
	go func() { closed <- r.Close(background(t)) }()
	before = edgeSubscriptions(e)[0]
	eventually(t, "the operation is pending", func() bool { return before.TestingState().Ending })
	return routers, e, c, joins, before, closed
}

// A client unsubscribes while the edge is disconnected and then attaches twice. The last link gets a new subscription
// once the old one is deleted.
func TestEdgeLinkWaitsForPendingUnsubscribe(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, e, c, joins, before, closed := startUnsubscribe(t)
		second := refusalRecorder{refused: make(chan *amqp.Error, 1)}
		e.uplink.Subscribe(before.TestingState().Request, second)
		last := e.uplink.Subscribe(before.TestingState().Request,
			refusalRecorder{refused: make(chan *amqp.Error, 1)}).(*edge.TestingSubscription)
		if err := waitFor(t, second.refused, "the refusal of the second link"); err.Condition != amqp.ErrCondStolen {
			t.Error(err)
		}
		c.set(e, routers[1], false)
		j := joins.next(t)
		e.uplink.Tick(time.Now())
		if last.TestingState().AttachSent {
			t.Error("the last link does not wait for the pending unsubscribe")
		}

		j.consumer.Attached(store.SubscriptionInfo{Source: *j.request.Source})
		j.sub.has(t, "ending", fmt.Sprintf("%+v", store.DetachInfo{Closed: true, Event: store.LinkDetach}),
			func() string { return j.sub.detached })
		if err := <-closed; err != nil {
			t.Error(err)
		}
		joins.next(t).consumer.Refused(amqp.Errorf(amqp.ErrCondNotFound, "end of test"))
	})
}

// An edge settles deliveries for a consumer in receiver settle mode second.
func TestEdgeSettlesForAConsumerInModeSecond(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, e, _, _ := startSubscriptionTest(t)
		r, err := session(t, e).NewReceiver(background(t),
			"jobs", &goamqp.ReceiverOptions{SettlementMode: goamqp.ReceiverSettleModeSecond.Ptr()})
		if err != nil {
			t.Fatal(err)
		}
		receipt, err := sender(t, routers[1], "jobs", nil).SendWithReceipt(background(t), goamqp.NewMessage([]byte("x")), nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := r.AcceptMessage(background(t), receive(t, r)); err != nil {
			t.Error(err)
		}
		if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateAccepted](state) {
			t.Errorf("got %T, %v, want accepted", state, err)
		}
	})
}

// A change of parent does not start the expiry timeout of a client's subscription.
func TestEdgeFailoverStartsNoExpiry(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, e, c, joins := startSubscriptionTest(t)
		var first pendingSub
		first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{SourceExpiryPolicy: goamqp.ExpiryPolicySessionEnd, SourceExpiryTimeout: 1})
		c.set(e, routers[0], true)
		second := joins.next(t)
		second.consumer.Attached(store.SubscriptionInfo{Source: *second.request.Source})
		first.sub.has(t, "ending", fmt.Sprintf("%+v", store.DetachInfo{Abnormal: true, Event: store.LinkDetach}),
			func() string { return first.sub.detached })
		eventually(t, "the old parent has dropped the edge", func() bool { return edgeCount(routers[0]) == 0 })
		if first.sub.parentEnds.Load() != 0 {
			t.Error("the store saw the client's connection end")
		}
	})
}

// An edge passes on the late acceptance of an overdue delivery. It withdraws a job when it loses the parent, which
// redelivers it.
func TestEdgeWithdrawsDeliveries(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, e, c, joins := startSubscriptionTest(t)
		var first pendingSub
		r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{Credit: 5})
		first.sub.has(t, "credit", "5", func() string { return fmt.Sprint(first.sub.credit) })
		late := store.Handle{Shard: 2, Seq: 1}
		first.consumer.Deliver(store.Delivery{Handle: late, Payload: payload("1")})
		m := receive(t, r)
		first.consumer.Overdue([]store.Handle{late})
		eventually(t, "the delivery is withdrawn", func() bool { return counter(t, routers[0].metrics.overdue) == 1 })
		if err := r.AcceptMessage(background(t), m); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the store knows of the late outcome", func() bool { return first.sub.lateOutcomes.Load() == 1 })

		worker := receiver(t, e, "jobs", 5)
		publishJobs(t, sender(t, routers[1], "jobs", nil), 0, 1)
		receive(t, worker)
		c.set(e, routers[0], true)
		eventually(t, "the job is withdrawn", func() bool { return counter(t, e.metrics.overdue) == 1 })
	})
}

// A new link waits for a pending unsubscribe even if other links attached and detached in between.
func TestPendingUnsubscribeOutlivesLaterLinks(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, e, c, joins, before, closed := startUnsubscribe(t)
		for range 2 {
			e.uplink.Subscribe(before.TestingState().Request,
				refusalRecorder{refused: make(chan *amqp.Error, 1)}).Detach(store.DetachInfo{Event: store.LinkDetach}, func(*amqp.Error) {})
		}
		last := e.uplink.Subscribe(before.TestingState().Request,
			refusalRecorder{refused: make(chan *amqp.Error, 1)}).(*edge.TestingSubscription)
		if !last.TestingState().AwaitsPrevious {
			t.Error("the last link does not wait for the pending unsubscribe")
		}
		c.set(e, routers[1], false)
		j := joins.next(t)
		j.consumer.Attached(store.SubscriptionInfo{Source: *j.request.Source})
		j.sub.has(t, "ending", fmt.Sprintf("%+v", store.DetachInfo{Closed: true, Event: store.LinkDetach}),
			func() string { return j.sub.detached })
		if err := <-closed; err != nil {
			t.Error(err)
		}
		joins.next(t).consumer.Refused(amqp.Errorf(amqp.ErrCondNotFound, "end of test"))
		eventually(t, "the edge has no subscription state left", func() bool {
			return len(edgeSubscriptions(e)) == 0 && e.uplink.Testing().Holders() == 0
		})
	})
}

// After a failover an edge asks for the subscription that its client has. If that is gone, the client's link ends.
func TestG02EdgeDoesNotRecreateASubscription(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, e, c, joins := startSubscriptionTest(t)
		var first pendingSub
		r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{})
		c.set(e, routers[0], true)
		second := joins.next(t)
		if first.request.Reattach || !second.request.Reattach {
			t.Fatalf("Reattach is %v and then %v, want it only after the failover", first.request.Reattach, second.request.Reattach)
		}
		second.consumer.Refused(amqp.Errorf(amqp.ErrCondResourceDeleted, "it is gone"))
		if _, err := r.Receive(background(t), nil); !strings.Contains(fmt.Sprint(err), "it is gone") {
			t.Errorf("got %v, want the store's refusal", err)
		}
	})
}

// A client in settle mode second must not take an outcome for committed that may have had no effect.
func TestEdgeConfirmsNoLostOutcome(t *testing.T) {
	simulateSubtest(t, "the edge loses its parent", func(t *testing.T) { testEdgeConfirmsNoLostOutcome(t, true) })
	simulateSubtest(t, "the store ignores the outcome", func(t *testing.T) { testEdgeConfirmsNoLostOutcome(t, false) })
}

func testEdgeConfirmsNoLostOutcome(t *testing.T, failover bool) {
	routers, e, c, joins := startSubscriptionTest(t)
	source := &amqp.Source{Address: "a", Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever}
	w := dialRawAttach(t, e, &amqp.Attach{Role: amqp.RoleReceiver, RcvSettleMode: amqp.ReceiverSecond, Source: source}, 100)
	first := joins.next(t)
	first.consumer.Attached(store.SubscriptionInfo{Source: *first.request.Source})
	first.sub.has(t, "credit", "10", func() string { return fmt.Sprint(first.sub.credit) })
	first.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: payload("1")})
	transfer, _ := next[*amqp.Transfer](w)
	w.write(&amqp.Disposition{Role: amqp.RoleReceiver, First: transfer.DeliveryID.Value, State: amqp.Accepted{}})
	first.sub.has(t, "outcomes", "[1 amqp.Accepted]", func() string { return fmt.Sprint(first.sub.outcomes) })

	if failover {
		c.set(e, routers[0], true)
	} else {
		first.consumer.Unconfirmed([]store.Handle{{Shard: 2, Seq: 1}})
	}
	settlement, _ := next[*amqp.Disposition](w)
	if state, _ := settlement.State.(amqp.Modified); !settlement.Settled || !state.DeliveryFailed {
		t.Errorf("got %+v, want a settlement as failed", settlement)
	}
}
