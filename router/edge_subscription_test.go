package router

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/edge"
	"github.com/posthouse/posthouse/router/store"
)

// joiner is a link on a durable subscription that a store was asked for, and which it has not answered.
type joiner struct {
	request  store.SubscribeRequest
	consumer store.Consumer
	sub      *fakeSubscription
}

type joiners chan joiner

func (c joiners) next(t *testing.T) (j joiner) {
	t.Helper()
	select {
	case j = <-c:
	case <-time.After(testTimeout):
		t.Fatal("nobody subscribes")
	}
	return j
}

// joining are two nodes whose stores leave each durable subscriber to the test, and an edge below the first.
func joining(t *testing.T) (routers []*Router, e *Router, c *cutter, joins joiners) {
	joins = make(joiners, 10)
	st := func() *fakeStore {
		return &fakeStore{distribution: map[string]store.Distribution{"jobs": store.Balanced}, subscribe: func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
			sub := &fakeSubscription{consumer: c}
			joins <- joiner{r, c, sub}
			return sub
		}}
	}
	routers = start(t, withStore(st()), withStore(st()))
	c = newCutter()
	return routers, startEdge(t, "e", c, routers...), c, joins
}

// attach has a client subscribe to "a" as n, and the store agree.
func (j *joiner) attach(t *testing.T, s *goamqp.Session, joins joiners, o goamqp.ReceiverOptions) *goamqp.Receiver {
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

// What a client has goes on below another node without taking any of its credit: one that asks for one message at a time gets the next.
func TestWhatAClientHasTakesNoCredit(t *testing.T) {
	routers, e, c, joins := joining(t)
	var first joiner
	r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{Credit: -1})
	if err := r.IssueCredit(1); err != nil {
		t.Fatal(err)
	}
	first.sub.has(t, "credit", "1", func() string { return fmt.Sprint(first.sub.credit) })
	first.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: payload("1")})
	m := receive(t, r)
	c.set(e, routers[0], true)
	second := joins.next(t)
	second.consumer.Attached(store.SubscriptionInfo{Source: *second.request.Source, Undecided: []store.Handle{{Shard: 2, Seq: 1}}})
	second.sub.has(t, "credit", "1", func() string { return fmt.Sprint(second.sub.credit) })
	second.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: payload("1"), Redelivered: true})
	if err := r.AcceptMessage(background(t), m); err != nil {
		t.Fatal(err)
	}
	second.sub.has(t, "outcomes", "[1 amqp.Accepted]", func() string { return fmt.Sprint(second.sub.outcomes) })
	if err := r.IssueCredit(1); err != nil {
		t.Fatal(err)
	}
	second.sub.has(t, "credit", "1 at 1", func() string { return fmt.Sprint(second.sub.credit, " at ", second.sub.seen) })
	second.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 2}, Payload: payload("2")})
	if m := receive(t, r); text(m) != "2" {
		t.Errorf("got %s", text(m))
	}
}

// What a client has decided while there was no node above may be too much for a frame. Its link is still on the same subscription then.
func TestMuchThatIsDecidedFitsIntoAnAttach(t *testing.T) {
	routers, e, c, joins := joining(t)
	var first joiner
	const n = 300
	r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{Credit: n})
	first.sub.has(t, "credit", fmt.Sprint(n), func() string { return fmt.Sprint(first.sub.credit) })
	var all []*goamqp.Message
	for i := range n {
		first.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: uint64(i) + 1}, Payload: payload("x")})
		all = append(all, receive(t, r))
	}
	for _, x := range routers {
		c.set(e, x, true)
	}
	eventually(t, "nobody is above", func() bool { return e.Parent() == "" })
	for _, m := range all {
		if err := r.RejectMessage(background(t), m, &goamqp.Error{Condition: "app:broken", Description: strings.Repeat("why ", 100)}); err != nil {
			t.Fatal(err)
		}
	}
	eventually(t, "all is decided", func() bool {
		x := subsOf(e)[0]
		if s := x.TestingState(); s.Decided < s.Open {
			return false
		}
		return true
	})
	c.set(e, routers[1], false)
	second := joins.next(t)
	second.consumer.Attached(store.SubscriptionInfo{Source: *second.request.Source})
	if a, b := first.request, second.request; a.Owner != b.Owner || a.ContainerID != b.ContainerID || a.LinkName != b.LinkName {
		t.Errorf("%q %q %q subscribes, and then %q %q %q", a.Owner, a.ContainerID, a.LinkName, b.Owner, b.ContainerID, b.LinkName)
	}
	rejected := 0
	for _, claim := range second.request.Unsettled {
		if _, ok := claim.State.(amqp.Rejected); ok {
			rejected++
		}
	}
	if rejected != n {
		t.Errorf("%d of %d are rejected", rejected, n)
	}
}

// What clients have decided while there is no node above counts in the edge's memory, and says less when it is much.
func TestG07WhatIsDecidedIsCounted(t *testing.T) {
	routers, e, c, joins := joining(t)
	var first joiner
	r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{Credit: 2})
	first.sub.has(t, "credit", "2", func() string { return fmt.Sprint(first.sub.credit) })
	var all []*goamqp.Message
	for i := range 2 {
		first.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: uint64(i) + 1}, Payload: payload("x")})
		all = append(all, receive(t, r))
	}
	for _, x := range routers {
		c.set(e, x, true)
	}
	eventually(t, "nobody is above", func() bool { return e.Parent() == "" })
	const much = 10_000
	said := func(m *goamqp.Message, bytes string, enough func(n int64) bool) {
		before := e.uplink.Testing().OutcomeBytes().Load()
		if err := r.RejectMessage(background(t), m, &goamqp.Error{Condition: "app:broken", Description: strings.Repeat("x", much)}); err != nil {
			t.Fatal(err)
		}
		eventually(t, "it takes "+bytes, func() bool {
			n := e.uplink.Testing().OutcomeBytes().Load() - before
			return n > 0 && enough(n) && e.fwd.Budget.Used() >= n
		})
	}
	said(all[0], "much", func(n int64) bool { return n > much })
	e.uplink.Testing().OutcomeBytes().Add(e.fwd.Budget.Limit())
	said(all[1], "little", func(n int64) bool { return n < 300 })
	e.uplink.Testing().OutcomeBytes().Add(-e.fwd.Budget.Limit())
	c.set(e, routers[1], false)
	second := joins.next(t)
	second.consumer.Attached(store.SubscriptionInfo{Source: *second.request.Source})
	eventually(t, "nothing is left of it", func() bool { return e.uplink.Testing().OutcomeBytes().Load() == 0 })
}

// What an edge that stops could tell nobody is not counted any more: runEdge looks at that.
func TestWhatIsNeverToldIsLetGo(t *testing.T) {
	routers, e, c, joins := joining(t)
	var first joiner
	r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{Credit: 1})
	first.sub.has(t, "credit", "1", func() string { return fmt.Sprint(first.sub.credit) })
	first.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: payload("x")})
	m := receive(t, r)
	for _, x := range routers {
		c.set(e, x, true)
	}
	eventually(t, "nobody is above", func() bool { return e.Parent() == "" })
	if err := r.RejectMessage(background(t), m, &goamqp.Error{Condition: "app:broken", Description: "for some reason"}); err != nil {
		t.Fatal(err)
	}
	eventually(t, "it is decided", func() bool { return e.uplink.Testing().OutcomeBytes().Load() > 0 })
}

// A client that asks for what there is now hears that there is nothing, when there is no node above: it does not wait for one.
func TestADrainWithoutANodeAbove(t *testing.T) {
	routers, e, c, joins := joining(t)
	var first joiner
	r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{Credit: -1})
	x := subsOf(e)[0]
	x.Credit(0, 1, true)
	first.sub.has(t, "drain", "true", func() string { return fmt.Sprint(first.sub.drain) })
	for _, x := range routers {
		c.set(e, x, true)
	}
	eventually(t, "nobody is above", func() bool { return e.Parent() == "" })
	if x.TestingState().Draining {
		t.Error("what was asked for before is still waited for")
	}
	ctx, cancel := context.WithTimeout(background(t), 5*time.Second)
	defer cancel()
	if err := r.DrainCredit(ctx, nil); err != nil {
		t.Error(err)
	}
}

// What a client below an edge has when the edge loses its connection has not failed, whatever the outcome is of what the client loses: it goes on.
func TestAnEdgeThatMovesFailsNothing(t *testing.T) {
	routers, e, c, joins := joining(t)
	var first joiner
	r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{Credit: 1})
	first.sub.has(t, "credit", "1", func() string { return fmt.Sprint(first.sub.credit) })
	first.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: payload("1")})
	receive(t, r)
	c.set(e, routers[0], true)
	storedLink{sub: first.sub}.wantOutcomes(t, "[]") // Detach returns it, with no failure counted
}

// Credit that a client gives while deliveries have come for it that it was not given yet does not count for these.
func TestCreditCountsWhatHasCome(t *testing.T) {
	_, e, _, joins := joining(t)
	var first joiner
	r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{Credit: -1})
	if err := r.IssueCredit(3); err != nil {
		t.Fatal(err)
	}
	first.sub.has(t, "credit", "3", func() string { return fmt.Sprint(first.sub.credit) })
	// The first delivery shows that the uplink's reader has finished the attach, for which it needs x.mu.
	first.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: payload("1")})
	receive(t, r)
	x := subsOf(e)[0]
	x.TestingLocked(func(link *endpoint.Receiver, grant func(allowed uint64, drain bool)) {
		first.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 2}, Payload: payload("2")})
		eventually(t, "it has come", func() bool { return link.Deliveries() == 2 })
		grant(3, false)
		if n := link.Credit(); n != 1 {
			t.Errorf("there is credit for %d more", n)
		}
		grant(2, true) // the client wants no more than this one
	})
	if m := receive(t, r); text(m) != "2" {
		t.Errorf("got %s", text(m))
	}
	eventually(t, "the drain is answered", func() bool {
		return !x.TestingState().Draining
	})
}

// A client below an edge that moves may have thousands of deliveries: they stay with it.
func TestManyDeliveriesGoOnBelowAnother(t *testing.T) {
	routers, e, c, joins := joining(t)
	const n = 10_000
	var first joiner
	r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{Credit: n})
	first.sub.has(t, "has credit", "true", func() string { return fmt.Sprint(first.sub.credit > 0) })
	var handles []store.Handle
	var last *goamqp.Message
	for i := range n {
		h := store.Handle{Shard: 2, Seq: 1_000_000 + uint64(i)}
		handles = append(handles, h)
		first.consumer.Deliver(store.Delivery{Handle: h, Payload: payload("x")})
		last = receive(t, r)
	}
	c.set(e, routers[0], true)
	second := joins.next(t)
	if got := len(second.request.Unsettled); got != n {
		t.Errorf("the next node hears of %d", got)
	}
	second.consumer.Attached(store.SubscriptionInfo{Source: *second.request.Source, Undecided: handles})
	second.sub.has(t, "has credit", "true", func() string { return fmt.Sprint(second.sub.credit > 0) })
	for _, h := range handles {
		second.consumer.Deliver(store.Delivery{Handle: h, Payload: payload("x"), Redelivered: true})
	}
	if err := r.AcceptMessage(background(t), last); err != nil {
		t.Fatal(err)
	}
	second.sub.has(t, "outcomes", fmt.Sprintf("[%d amqp.Accepted]", handles[n-1].Seq), func() string { return fmt.Sprint(second.sub.outcomes) })
	if taken := counter(t, e.metrics.overdue); taken != 0 {
		t.Errorf("%v are taken back from the client", taken)
	}
}

// A client that unsubscribes is answered when that is done, be it by another node than the one that was asked first.
func TestUnsubscribingGoesOnBelowAnother(t *testing.T) {
	routers, e, c, joins := joining(t)
	var first joiner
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
}

// A client that has gone while there was no node above is gone for the next one, too: first its link, then its connection.
func TestWhoLeavesAnEdgeAloneHasLeft(t *testing.T) {
	mostlyWaits(t)
	routers, e, c, joins := joining(t)
	conn, err := goamqp.Dial(background(t), e.url(), nil)
	if err != nil {
		t.Fatal(err)
	}
	s, err := conn.NewSession(background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	var first joiner
	r := first.attach(t, s, joins, goamqp.ReceiverOptions{Credit: 1, SourceExpiryPolicy: goamqp.ExpiryPolicyConnectionClose, SourceExpiryTimeout: 60})
	first.sub.has(t, "credit", "1", func() string { return fmt.Sprint(first.sub.credit) })
	first.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: payload("1")})
	m := receive(t, r)
	for _, x := range routers {
		c.set(e, x, true)
	}
	eventually(t, "nobody is above", func() bool { return e.Parent() == "" })
	if err := r.AcceptMessage(background(t), m); err != nil {
		t.Fatal(err)
	}
	eventually(t, "it is decided", func() bool {
		for _, x := range subsOf(e) {
			if s := x.TestingState(); s.Open > 0 {
				return s.Decided > 0
			}
		}
		return false
	})
	conn.Close()
	eventually(t, "the client is gone", func() bool { return len(e.connections.from(0)) == 0 })
	c.set(e, routers[1], false)
	second := joins.next(t)
	second.consumer.Attached(store.SubscriptionInfo{Source: *second.request.Source})
	second.sub.has(t, "ending", fmt.Sprintf("%+v", store.DetachInfo{Abnormal: true, Event: store.SessionEnd}), func() string { return second.sub.detached })
	eventually(t, "the store hears that its connection has ended", func() bool { return second.sub.parentEnds.Load() > 0 })
}

func subsOf(e *Router) []*edge.TestingSubscription { return e.uplink.Testing().Subscriptions() }

// Of two links on one subscription, that came while there was no node above, the later one has it.
func TestTheLaterLinkHasTheSubscription(t *testing.T) {
	routers, e, c, joins := joining(t)
	client := func() *goamqp.Session {
		conn, err := goamqp.Dial(background(t), e.url(), &goamqp.ConnOptions{ContainerID: "c"})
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
	var first, second joiner
	before := first.attach(t, client(), joins, goamqp.ReceiverOptions{})
	for _, x := range routers {
		c.set(e, x, true)
	}
	eventually(t, "nobody is above", func() bool { return e.Parent() == "" })
	again := client()
	stolen, ctx := make(chan error, 1), background(t)
	go func() { // the uplink returns only after the second link has reached the edge, which ends the first
		_, err := before.Receive(ctx, nil)
		c.set(e, routers[1], false)
		stolen <- err
	}()
	r := second.attach(t, again, joins, goamqp.ReceiverOptions{Credit: 1})
	if err := <-stolen; err == nil || ctx.Err() != nil {
		t.Error("the first one still has it")
	}
	second.sub.has(t, "credit", "1", func() string { return fmt.Sprint(second.sub.credit) })
	second.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: 1}, Payload: payload("1")})
	if m := receive(t, r); text(m) != "1" {
		t.Errorf("got %s", text(m))
	}
	if n := len(subsOf(e)); n != 1 || len(joins) != 0 {
		t.Errorf("the edge has %d links on it, and asks for %d more", n, len(joins))
	}
}

// refusable is a client's link that is told nothing but that it is refused.
type refusable struct {
	store.Consumer
	refused chan *amqp.Error
}

func (r refusable) Refused(err *amqp.Error) { r.refused <- err }

// unsubscribing has a client of an edge close its durable link while there is no node above: that waits, and closed tells when it is done.
func unsubscribing(t *testing.T) (routers []*Router, e *Router, c *cutter, joins joiners, before *edge.TestingSubscription, closed chan error) {
	routers, e, c, joins = joining(t)
	var first joiner
	r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{})
	for _, x := range routers {
		c.set(e, x, true)
	}
	eventually(t, "nobody is above", func() bool { return e.Parent() == "" })
	closed = make(chan error)
	go func() { closed <- r.Close(background(t)) }()
	before = subsOf(e)[0]
	eventually(t, "it waits", func() bool { return before.TestingState().Ending })
	return routers, e, c, joins, before, closed
}

// A client unsubscribes while there is no node above, and attaches the link twice again: the last one gets a new subscription, when the old one is gone.
func TestThreeLinksOnASubscription(t *testing.T) {
	routers, e, c, joins, before, closed := unsubscribing(t)
	second := refusable{refused: make(chan *amqp.Error, 1)}
	e.uplink.Subscribe(before.TestingState().Request, second)
	last := e.uplink.Subscribe(before.TestingState().Request, refusable{refused: make(chan *amqp.Error, 1)}).(*edge.TestingSubscription)
	if err := waitFor(t, second.refused, "the end of the second"); err.Condition != amqp.ErrCondStolen {
		t.Error(err)
	}
	c.set(e, routers[1], false)
	j := joins.next(t)
	e.uplink.Tick(time.Now())
	if last.TestingState().Attaching {
		t.Error("the last one does not wait for the first")
	}

	j.consumer.Attached(store.SubscriptionInfo{Source: *j.request.Source})
	j.sub.has(t, "ending", fmt.Sprintf("%+v", store.DetachInfo{Closed: true, Event: store.LinkDetach}), func() string { return j.sub.detached })
	if err := <-closed; err != nil {
		t.Error(err)
	}
	joins.next(t).consumer.Refused(amqp.Errorf(amqp.ErrCondNotFound, "this is enough"))
}

// A consumer below an edge that settles second is answered.
func TestSettlingSecondBelowAnEdge(t *testing.T) {
	routers, e, _, _ := joining(t)
	r, err := session(t, e).NewReceiver(background(t), "jobs", &goamqp.ReceiverOptions{SettlementMode: goamqp.ReceiverSettleModeSecond.Ptr()})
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
		t.Errorf("%T, %v", state, err)
	}
}

// A client whose edge goes from one node to another has not gone itself: no time-out begins.
func TestAnEdgesClientsStay(t *testing.T) {
	routers, e, c, joins := joining(t)
	var first joiner
	first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{SourceExpiryPolicy: goamqp.ExpiryPolicySessionEnd, SourceExpiryTimeout: 1})
	c.set(e, routers[0], true)
	second := joins.next(t)
	second.consumer.Attached(store.SubscriptionInfo{Source: *second.request.Source})
	first.sub.has(t, "ending", fmt.Sprintf("%+v", store.DetachInfo{Abnormal: true, Event: store.LinkDetach}), func() string { return first.sub.detached })
	eventually(t, "the first node knows", func() bool { return routers[0].edges.TestingLen() == 0 })
	if first.sub.parentEnds.Load() != 0 {
		t.Error("the store is told that the client's connection has ended")
	}
}

// What a subscriber has had for too long is taken back from clients below an edge, too; and so is a job when the node above is lost, which gives it to somebody else.
func TestDeliveriesAreTakenBackBelowAnEdge(t *testing.T) {
	routers, e, c, joins := joining(t)
	var first joiner
	r := first.attach(t, session(t, e), joins, goamqp.ReceiverOptions{Credit: 5})
	first.sub.has(t, "credit", "5", func() string { return fmt.Sprint(first.sub.credit) })
	late := store.Handle{Shard: 2, Seq: 1}
	first.consumer.Deliver(store.Delivery{Handle: late, Payload: payload("1")})
	receive(t, r)
	first.consumer.Overdue([]store.Handle{late})
	eventually(t, "it is taken back", func() bool { return counter(t, e.metrics.overdue) == 1 })

	worker := receiver(t, e, "jobs", 5)
	publishJobs(t, sender(t, routers[1], "jobs", nil), 0, 1)
	receive(t, worker)
	c.set(e, routers[0], true)
	eventually(t, "the job is taken back", func() bool { return counter(t, e.metrics.overdue) == 2 })
}

// A client unsubscribes while there is no node above, and attaches the link again, but not for long. The next one gets a new subscription, when the old one is gone.
func TestASubscriptionIsWaitedForBeyondALink(t *testing.T) {
	routers, e, c, joins, before, closed := unsubscribing(t)
	for range 2 {
		e.uplink.Subscribe(before.TestingState().Request, refusable{refused: make(chan *amqp.Error, 1)}).Detach(store.DetachInfo{Event: store.LinkDetach}, func(*amqp.Error) {})
	}
	last := e.uplink.Subscribe(before.TestingState().Request, refusable{refused: make(chan *amqp.Error, 1)}).(*edge.TestingSubscription)
	if !last.TestingState().AwaitsPrevious {
		t.Error("the last one does not wait for the first")
	}
	c.set(e, routers[1], false)
	j := joins.next(t)
	j.consumer.Attached(store.SubscriptionInfo{Source: *j.request.Source})
	j.sub.has(t, "ending", fmt.Sprintf("%+v", store.DetachInfo{Closed: true, Event: store.LinkDetach}), func() string { return j.sub.detached })
	if err := <-closed; err != nil {
		t.Error(err)
	}
	joins.next(t).consumer.Refused(amqp.Errorf(amqp.ErrCondNotFound, "this is enough"))
	eventually(t, "nothing is kept of them", func() bool {
		return len(subsOf(e)) == 0 && e.uplink.Testing().Holders() == 0
	})
}
