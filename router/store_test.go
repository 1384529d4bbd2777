package router

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/content"
)

// fakeStore is a store.Store that the test controls.
type fakeStore struct {
	store.NoStore
	mu               sync.Mutex
	admission        store.Admission
	admissionChanged func()
	published        []store.Publish
	onPublish        func(p store.Publish) // called for each publish, if set
	subscribe        func(r store.SubscribeRequest, c store.Consumer) store.Subscription
	pressure         store.Pressure
	release          map[string]bool // addresses whose unrouted messages are released
	endToEnd         bool
	rejectsInOutage  bool
	pressureChanged  func()

	distribution  map[string]store.Distribution
	priority      map[string]uint8
	policyChanged func()

	partitioned atomic.Bool
}

func (s *fakeStore) PartitionedFor() time.Duration {
	if s.partitioned.Load() {
		return time.Minute
	}
	return 0
}

func (s *fakeStore) Pressure(string) store.Pressure {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.pressure
}

func (s *fakeStore) Unrouted(address string) store.Unrouted {
	if s.release[address] {
		return store.UnroutedRelease
	}
	return store.UnroutedAccept
}

func (s *fakeStore) EndToEnd(string) bool { return s.endToEnd }

func (s *fakeStore) RejectsInOutage(string) bool { return s.rejectsInOutage }

// endToEnd gives all addresses the policy `settlement: end-to-end`.
func endToEnd(c *Config) { c.Store = &fakeStore{endToEnd: true} }

func (s *fakeStore) Distribution(address string) store.Distribution {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.distribution[address]
}

func (s *fakeStore) Priority(address string) (uint8, bool) {
	priority, all := s.priority[address]
	return priority, all
}

func (s *fakeStore) OnPolicy(f func()) { s.policyChanged = f }

func (s *fakeStore) OnPressure(f func()) { s.pressureChanged = f }

// setPressure changes the pressure and the admission together.
func (s *fakeStore) setPressure(level store.PressureLevel, reason string, a store.Admission) {
	s.mu.Lock()
	s.pressure, s.admission = store.Pressure{Level: level, Reason: reason}, a
	s.mu.Unlock()
	s.pressureChanged()
	s.admissionChanged()
}

func (s *fakeStore) Admit(string) store.Admission {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.admission
}

func (s *fakeStore) admit(a store.Admission) {
	s.mu.Lock()
	s.admission = a
	s.mu.Unlock()
	s.admissionChanged()
}

func (s *fakeStore) OnAdmissionChange(f func()) { s.admissionChanged = f }

func (s *fakeStore) Publish(p store.Publish) {
	s.mu.Lock()
	p.Payload = append([]byte(nil), p.Payload...)
	s.published = append(s.published, p)
	onPublish := s.onPublish
	s.mu.Unlock()
	if onPublish != nil {
		onPublish(p)
	}
}

func (s *fakeStore) len() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.published)
}

func (s *fakeStore) Subscribe(r store.SubscribeRequest, c store.Consumer) store.Subscription {
	return s.subscribe(r, c)
}

func withStore(s *fakeStore) func(*Config) { return func(c *Config) { c.Store = s } }

// The store's result decides the outcome of a durable publish. Direct subscribers decide only if no subscription
// matched.
func TestStoreDecidesDurableOutcome(t *testing.T) {
	limit := amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")
	for name, test := range map[string]struct {
		answer store.Result
		direct func(ctx context.Context, r *goamqp.Receiver, m *goamqp.Message) error // nil: the subscriber does not settle
		check  func(goamqp.DeliveryState, error) bool
	}{
		"stored, and the subscriber rejects": {store.Result{Kind: store.Committed}, func(ctx context.Context, r *goamqp.Receiver, m *goamqp.Message) error {
			return r.RejectMessage(ctx, m, nil)
		}, func(s goamqp.DeliveryState, err error) bool { _, ok := s.(*goamqp.StateAccepted); return ok }},
		"refused, and the subscriber accepts": {store.Result{Kind: store.Rejected, Err: limit},
			func(ctx context.Context, r *goamqp.Receiver, m *goamqp.Message) error {
				return r.AcceptMessage(ctx, m)
			}, func(s goamqp.DeliveryState, err error) bool {
				x, ok := s.(*goamqp.StateRejected)
				return ok && x.Error.Condition == goamqp.ErrCondResourceLimitExceeded
			}},
		"unmatched, and the subscriber rejects": {store.Result{Kind: store.Unmatched}, func(ctx context.Context, r *goamqp.Receiver, m *goamqp.Message) error {
			return r.RejectMessage(ctx, m, nil)
		}, func(s goamqp.DeliveryState, err error) bool { _, ok := s.(*goamqp.StateRejected); return ok }},
		"unknown": {store.Result{Kind: store.Unknown}, nil, func(_ goamqp.DeliveryState, err error) bool {
			var e *goamqp.ConnError
			return errors.As(err, &e) && e.RemoteErr != nil && e.RemoteErr.Condition == goamqp.ErrCondConnectionForced &&
				e.RemoteErr.Info["outcome-unknown"] == uint32(1)
		}},
	} {
		simulateSubtest(t, name, func(t *testing.T) {
			st := &fakeStore{admission: store.Admission{Kind: store.Durable}, endToEnd: true}
			r := start(t, withStore(st))[0]
			rcv := receiver(t, r, "a", 10)
			reaches(t, r, "a", 1)
			receipt, err := sender(t, r, "a", nil).SendWithReceipt(background(t), goamqp.NewMessage([]byte("x")), nil)
			if err != nil {
				t.Fatal(err)
			}
			m := receive(t, rcv) // direct subscribers do not wait for the store
			if test.direct != nil {
				if err := test.direct(background(t), rcv, m); err != nil {
					t.Fatal(err)
				}
			}
			eventually(t, "the store has the publish", func() bool { return st.len() == 1 })
			st.published[0].Receipt.Done(test.answer)
			if state, err := receipt.Wait(background(t)); !test.check(state, err) {
				t.Errorf("got %T %v", state, err)
			}
		})
	}
}

// Publishes that wait for admission stay in order with those that follow them.
func TestWithheldPublishesKeepTheirOrder(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &fakeStore{admission: store.Admission{Kind: store.Wait},
			onPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
		r := start(t, withStore(st))[0]
		s := sender(t, r, "a", nil)
		const n = 500
		var receipts []goamqp.SendReceipt
		for i := range n {
			receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte(fmt.Sprint(i))), nil)
			if err != nil {
				t.Fatal(err)
			}
			receipts = append(receipts, receipt)
			if i == n/2 {
				st.admit(store.Admission{Kind: store.Durable})
			}
		}
		for _, receipt := range receipts {
			if state, err := receipt.Wait(background(t)); err != nil {
				t.Fatalf("%T %v", state, err)
			}
		}
		for i, p := range st.published {
			var m amqp.Sections
			if err := m.Scan(p.Payload); err != nil {
				t.Fatal(err)
			}
			if got := string(m.AppendData(nil)); got != fmt.Sprint(i) {
				t.Fatalf("position %d: got message %s", i, got)
			}
		}
	})
}

// A withheld publish goes to the subscribers that exist when it is admitted, including those on other nodes.
func TestWithheldPublishesReachNewSubscribers(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &fakeStore{admission: store.Admission{Kind: store.Wait}}
		routers := start(t, withStore(st), plain)
		s := sender(t, routers[0], "a", nil)
		receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte("x")), nil)
		if err != nil {
			t.Fatal(err)
		}
		eventually(t, "the publish is withheld", func() bool { return metric(t, routers[0], "credit_stalls_total") == 1 })
		rcv := receiver(t, routers[1], "a", 10)
		reaches(t, routers[0], "a", 1)
		st.admit(store.Admission{})
		if m := receive(t, rcv); text(m) != "x" {
			t.Errorf("got %q", text(m))
		} else if err := rcv.AcceptMessage(background(t), m); err != nil {
			t.Fatal(err)
		}
		if _, err := receipt.Wait(background(t)); err != nil {
			t.Fatal(err)
		}
	})
}

// Direct subscribers get no copy of a rejected publish.
func TestG06RejectedPublishIsNotDelivered(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &fakeStore{admission: store.Admission{Kind: store.Reject, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")}}
		r := start(t, withStore(st))[0]
		rcv := receiver(t, r, "a", 10)
		reaches(t, r, "a", 1)
		s := sender(t, r, "a", nil)
		if state, ok := send(t, s, "x").(*goamqp.StateRejected); !ok || state.Error.Condition != goamqp.ErrCondResourceLimitExceeded {
			t.Errorf("got %T %v", state, state)
		}
		st.admit(store.Admission{})
		send(t, s, "y")
		if got := text(receive(t, rcv)); got != "y" {
			t.Errorf("the subscriber got %q, want only the message that was not rejected", got)
		}
	})
}

// acceptInBackground accepts every message that rcv gets, until stop is called. stop returns their bodies.
func acceptInBackground(t *testing.T, rcv *goamqp.Receiver) (stop func() []string) {
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan []string, 1)
	go func() {
		var bodies []string
		for {
			m, err := rcv.Receive(ctx, nil)
			if err != nil {
				done <- bodies
				return
			}
			bodies = append(bodies, text(m))
			_ = rcv.AcceptMessage(ctx, m) // fails only after stop, or when the link has ended
		}
	}()
	return func() []string {
		cancel()
		return <-done
	}
}

// fakeSubscription records the calls that a router makes for a client's link.
type fakeSubscription struct {
	mu           sync.Mutex
	consumer     store.Consumer
	seen         uint64 // the delivery count of the latest Credit call
	credit       uint32
	drain        bool
	outcomes     []string
	detached     string
	detachDone   func(*amqp.Error)
	delayDetach  bool
	parentEnds   atomic.Int64
	lateOutcomes atomic.Int32

	creditAtOutcome uint32 // the link's credit when the latest outcome arrived
}

func (s *fakeSubscription) Credit(seen uint64, n uint32, drain bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seen, s.credit, s.drain = seen, n, drain
}

func (s *fakeSubscription) Outcome(h store.Handle, state amqp.DeliveryState) {
	s.mu.Lock()
	defer s.mu.Unlock()
	name := fmt.Sprintf("%T", state)
	if m, _ := state.(amqp.Modified); store.IsAbandoned(m) {
		name = "abandoned"
	}
	s.outcomes = append(s.outcomes, fmt.Sprint(h.Seq, " ", name))
	s.creditAtOutcome = s.credit
}

func (s *fakeSubscription) Oversized(h store.Handle, _, limit uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.outcomes = append(s.outcomes, fmt.Sprintf("%d exceeds %d", h.Seq, limit))
}

func (s *fakeSubscription) Unseen(store.Handle) {}

func (s *fakeSubscription) LateOutcome(h store.Handle, state amqp.DeliveryState) {
	if _, accepted := state.(amqp.Accepted); accepted && h.Seq != 0 {
		s.lateOutcomes.Add(1)
	}
}

func (s *fakeSubscription) Extend(store.Handle) {}

func (s *fakeSubscription) ParentEnded(store.EndEvent) { s.parentEnds.Add(1) }

func (s *fakeSubscription) Detach(e store.DetachInfo, done func(*amqp.Error)) {
	s.mu.Lock()
	s.detached = fmt.Sprintf("%+v", e)
	delay := s.delayDetach
	s.detachDone = done
	s.mu.Unlock()
	if !delay {
		done(nil)
	}
}

func (s *fakeSubscription) get(f func() string) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return f()
}

func durableStore() (*fakeStore, *fakeSubscription) {
	sub := &fakeSubscription{}
	return &fakeStore{subscribe: func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
		sub.consumer = c
		go func() {
			info := store.SubscriptionInfo{Properties: map[amqp.Symbol]any{"posthouse:max-messages": uint64(7)}}
			if r.Source != nil {
				info.Source = *r.Source
			}
			c.Attached(info)
		}()
		return sub
	}}, sub
}

func durableReceiver(t *testing.T, r *Router, credit int32) (*goamqp.Session, *goamqp.Receiver) {
	t.Helper()
	s := session(t, r)
	rcv, err := s.NewReceiver(background(t), "a",
		&goamqp.ReceiverOptions{Name: "n", Credit: credit, SourceDurability: goamqp.DurabilityUnsettledState,
			SourceExpiryPolicy: goamqp.ExpiryPolicyNever})
	if err != nil {
		t.Fatal(err)
	}
	return s, rcv
}

func payload(body string) []byte {
	m := amqp.Message{Header: &amqp.Header{Durable: true, Priority: 4, FirstAcquirer: true}, Data: [][]byte{[]byte(body)}}
	return m.Append(nil)
}

// first-acquirer defaults to false, so the router must add a header to a first delivery that has none.
func TestOnlyTheFirstDeliveryIsMarkedFirstAcquirer(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, sub := durableStore()
		r := start(t, withStore(st))[0]
		_, rcv := durableReceiver(t, r, 5)
		eventually(t, "the store has the credit", func() bool { return sub.get(func() string { return fmt.Sprint(sub.credit) }) == "5" })
		bare := amqp.Message{Data: [][]byte{[]byte("x")}}
		sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: bare.Append(nil)})
		sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 2}, Payload: bare.Append(nil), Redelivered: true})
		if m := receive(t, rcv); m.Header == nil || !m.Header.FirstAcquirer {
			t.Errorf("first delivery: got header %+v", m.Header)
		}
		if m := receive(t, rcv); m.Header != nil && m.Header.FirstAcquirer {
			t.Errorf("redelivery: got header %+v", m.Header)
		}
	})
}

// A delivery carries the remaining TTL, which is at least 1ms because the message had not expired when it was
// dispatched. The sections after the header are unchanged.
func TestDeliveryHasRemainingTTL(t *testing.T) {
	ago := func(d time.Duration) time.Time { return time.Now().Add(-d) }
	for _, x := range []struct {
		ttl      amqp.Optional[uint32]
		since    time.Time
		min, max uint32 // 0: no TTL
	}{
		{amqp.Some(uint32(3_600_000)), ago(time.Minute), 1, 3_540_000},
		{amqp.Some(uint32(3_600_000)), ago(2 * time.Hour), 1, 1},
		{amqp.Some(uint32(3_600_000)), ago(-time.Hour), 3_600_000, 3_600_000},
		{amqp.Some(uint32(7)), time.Time{}, 7, 7},
		{amqp.Optional[uint32]{}, ago(time.Minute), 0, 0},
	} {
		m := amqp.Message{Header: &amqp.Header{Durable: true, Priority: 4, TTL: x.ttl},
			Properties: &amqp.Properties{Subject: "s"}, Value: "x"}
		stored := store.Delivery{Payload: m.Append(nil), StoredAt: x.since}
		head, tail, _, err := content.StoredHead(nil, &stored)
		if err != nil {
			t.Fatal(err)
		}
		got, err := amqp.DecodeMessage(append(head, tail...))
		if err != nil {
			t.Fatal(err)
		}
		ttl := got.Header.TTL
		if ttl.Set != x.ttl.Set || ttl.Value < x.min || ttl.Value > x.max {
			t.Errorf("%+v: got TTL %+v", x, ttl)
		}
		got.Header.TTL, got.Header.FirstAcquirer = x.ttl, false
		if !bytes.Equal(got.Append(nil), stored.Payload) {
			t.Errorf("%+v: more than the TTL has changed: %+v", x, got)
		}
	}
}

// Deliveries beyond the client's credit wait for more credit, in order.
func TestDeliveryWaitsForCredit(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, sub := durableStore()
		r := start(t, withStore(st))[0]
		_, rcv := durableReceiver(t, r, -1)
		if err := rcv.IssueCredit(1); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the store has the credit", func() bool { return sub.get(func() string { return fmt.Sprint(sub.credit) }) == "1" })
		for i := range 3 {
			sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: uint64(i)}, Payload: payload(fmt.Sprint(i))})
		}
		for i := range 3 {
			if m := receive(t, rcv); text(m) != fmt.Sprint(i) {
				t.Errorf("got %s, want %d", text(m), i)
			}
			if err := rcv.IssueCredit(1); err != nil {
				t.Fatal(err)
			}
		}
		if got := sub.get(func() string { return fmt.Sprint(sub.outcomes) }); got != "[]" {
			t.Errorf("got outcomes %s, want none", got)
		}
	})
}

func TestDurableLinkCarriesCreditDeliveriesGapsAndOutcomes(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, sub := durableStore()
		r := start(t, withStore(st))[0]
		_, rcv := durableReceiver(t, r, 5)
		if got := fmt.Sprint(rcv.Properties()["posthouse:max-messages"]); got != "7" {
			t.Errorf("got attach properties %v", rcv.Properties())
		}
		eventually(t, "the store has the credit", func() bool { return sub.get(func() string { return fmt.Sprint(sub.credit) }) == "5" })

		gap := &store.GapReport{Unknown: 2, Address: "a",
			Gap: model.Gap{Messages: 12, Causes: [model.NumCauses]uint64{model.CauseMaxMessages: 12},
				Ranges: []model.GapRange{{From: 3, Through: 14, Messages: 12, Cause: model.CauseMaxMessages}}}}
		sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 15}, Payload: payload("one")})
		sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 16, Count: 2}, DeliveryCount: 2, Payload: payload("two"),
			Redelivered: true, Gap: gap})
		one, two := receive(t, rcv), receive(t, rcv)
		if text(one) != "one" || one.Header.DeliveryCount != 0 || !one.Header.FirstAcquirer || len(one.Annotations) != 0 {
			t.Errorf("first: %q %+v %v", text(one), one.Header, one.Annotations)
		}
		if text(two) != "two" || two.Header.DeliveryCount != 2 || two.Header.FirstAcquirer || !two.Header.Durable {
			t.Errorf("second: %q %+v", text(two), two.Header)
		}
		reported, _ := two.Annotations["x-opt-posthouse-gap"].(map[string]any)
		if reported["messages"] != uint64(12) || fmt.Sprint(reported["causes"]) != "map[max-messages:12]" ||
			reported["partitioned-unknown"] != uint64(2) {
			t.Errorf("gap: %v", two.Annotations)
		}
		if err := rcv.AcceptMessage(background(t), two); err != nil {
			t.Fatal(err)
		}
		if err := rcv.ReleaseMessage(background(t), one); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the store has both outcomes", func() bool {
			return sub.get(func() string { return fmt.Sprint(sub.outcomes) }) == "[16 amqp.Accepted 15 amqp.Released]"
		})
	})
}

// The router answers a detach only after the outcomes are committed. The oldest unsettled delivery counts as failed.
func TestDurableDetachWaitsForStore(t *testing.T) {
	for name, test := range map[string]struct {
		leave func(ctx context.Context, rcv *goamqp.Receiver, s *goamqp.Session) error
		want  string
	}{
		"close the receiver": {func(ctx context.Context, rcv *goamqp.Receiver, _ *goamqp.Session) error { return rcv.Close(ctx) },
			"{Closed:true Abnormal:false Event:1}"},
		"end the session": {func(ctx context.Context, _ *goamqp.Receiver, s *goamqp.Session) error { return s.Close(ctx) },
			"{Closed:false Abnormal:true Event:2}"},
	} {
		simulateSubtest(t, name, func(t *testing.T) {
			st, sub := durableStore()
			sub.delayDetach = true
			r := start(t, withStore(st))[0]
			s, rcv := durableReceiver(t, r, 5)
			eventually(t, "the store has the credit",
				func() bool { return sub.get(func() string { return fmt.Sprint(sub.credit) }) == "5" })
			sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 15}, Payload: payload("one")})
			receive(t, rcv)
			done := make(chan error, 1)
			go func() { done <- test.leave(background(t), rcv, s) }()
			eventually(t, "the store has the detach", func() bool { return sub.get(func() string { return sub.detached }) == test.want })
			if got := sub.get(func() string { return fmt.Sprint(sub.outcomes) }); got != "[15 abandoned]" {
				t.Errorf("outcomes before the detach: %s", got)
			}
			select {
			case err := <-done:
				t.Errorf("the detach was answered before the commit: %v", err)
			case <-time.After(20 * time.Millisecond):
			}
			sub.detachDone(nil)
			if err := <-done; err != nil {
				t.Error(err)
			}
			if err := s.Close(background(t)); err != nil {
				t.Errorf("close the session: %v", err)
			}
		})
	}
}

// A close also waits for the commit. Proton clients leave with a close; the test uses raw frames because go-amqp does
// not wait for the response.
func TestDurableCloseWaitsForStore(t *testing.T) {
	for name, leave := range map[string][]amqp.Performative{"alone": {&amqp.Close{}}, "after a detach": {&amqp.Detach{}, &amqp.Close{}}} {
		simulateSubtest(t, name, func(t *testing.T) {
			st, sub := durableStore()
			sub.delayDetach = true
			nc, err := dialPort(t, start(t, withStore(st))[0].cfg.Clients)
			if err != nil {
				t.Fatal(err)
			}
			defer nc.Close()
			write := func(b []byte, frames ...amqp.Performative) {
				for _, p := range frames {
					b = amqp.AppendFrame(b, 0, p)
				}
				if _, err := nc.Write(b); err != nil {
					t.Fatal(err)
				}
			}
			closes := func(within time.Duration) bool {
				_ = nc.SetReadDeadline(time.Now().Add(within))
				b, _ := io.ReadAll(nc)
				return bytes.HasSuffix(b, amqp.AppendFrame(nil, 0, &amqp.Close{}))
			}
			write(amqp.HeaderAMQP.Append(nil), &amqp.Open{ContainerID: "c", MaxFrameSize: 4096}, &amqp.Begin{IncomingWindow: 10},
				&amqp.Attach{Name: "n", Role: amqp.RoleReceiver,
					Source: &amqp.Source{Address: "a", Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever},
					Target: &amqp.Target{}},
				&amqp.Flow{IncomingWindow: 10, Handle: amqp.Some(uint32(0)), LinkCredit: amqp.Some(uint32(5))})
			eventually(t, "the store has the credit",
				func() bool { return sub.get(func() string { return fmt.Sprint(sub.credit) }) == "5" })
			write(nil, leave...)
			eventually(t, "the store has the detach", func() bool { return sub.get(func() string { return sub.detached }) != "" })
			if closes(20 * time.Millisecond) {
				t.Fatal("the close was answered before the commit")
			}
			sub.detachDone(nil)
			if !closes(time.Minute) {
				t.Error("the close was not answered")
			}
		})
	}
}

func TestStolenDurableLinkEndsWithTheStoresError(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, sub := durableStore()
		r := start(t, withStore(st))[0]
		_, rcv := durableReceiver(t, r, 5)
		sub.consumer.Ended(amqp.Errorf(amqp.ErrCondStolen, "stolen"))
		_, err := rcv.Receive(background(t), nil)
		var e *goamqp.LinkError
		if !errors.As(err, &e) || e.RemoteErr == nil || e.RemoteErr.Condition != goamqp.ErrCondStolen {
			t.Errorf("got %v", err)
		}
		if got := sub.get(func() string { return sub.detached }); got != "" {
			t.Errorf("got Detach %s for a link that the store ended itself", got)
		}
	})
}

func TestDurableLinkDrainIsPassedToTheStore(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, sub := durableStore()
		r := start(t, withStore(st))[0]
		_, rcv := durableReceiver(t, r, -1)
		if err := rcv.IssueCredit(3); err != nil {
			t.Fatal(err)
		}
		done := make(chan error, 1)
		go func() { done <- rcv.DrainCredit(background(t), nil) }()
		eventually(t, "the store has the drain request",
			func() bool { return sub.get(func() string { return fmt.Sprint(sub.drain) }) == "true" })
		sub.mu.Lock()
		limit := sub.seen + uint64(sub.credit)
		sub.mu.Unlock()
		sub.consumer.Drained(limit)
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

// A client that polls asks again as soon as it has a message, before the store has answered its first drain.
func TestLateAnswerDoesNotCompleteTheNextDrain(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, sub := durableStore()
		r := start(t, withStore(st))[0]
		w := dialRaw(t, r, amqp.RoleReceiver, "other", 1<<20)
		attachDurable(w, sub, amqp.SenderUnsettled, 0)
		poll := func(received uint32) {
			flow := durableFlow(true)
			flow.DeliveryCount = amqp.Some(received)
			flow.LinkCredit = amqp.Some(uint32(1))
			w.write(flow)
			sub.has(t, "seen, credit and drain", fmt.Sprint(received, 1, true), func() string { return fmt.Sprint(sub.seen, sub.credit, sub.drain) })
		}
		poll(0)
		sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: payload("1")})
		next[*amqp.Transfer](w)
		poll(1)

		sub.consumer.Drained(1)
		sub.consumer.State(store.SubscriptionState{Backlog: 1}) // sends a flow, which shows the link's credit
		if flow, _ := next[*amqp.Flow](w); flow.LinkCredit.Value != 1 {
			t.Fatalf("the second poll has credit %d after the answer to the first, want 1", flow.LinkCredit.Value)
		}
		sub.consumer.Drained(2)
		if flow, _ := next[*amqp.Flow](w); flow.LinkCredit.Value != 0 {
			t.Fatalf("the second poll has credit %d after its own answer, want 0", flow.LinkCredit.Value)
		}
	})
}

// bufferCount counts the delivery buffers that have not been released.
type bufferCount struct{ *atomic.Int64 }

func (l bufferCount) Release() { l.Add(-1) }

// Deliveries that wait for credit are released exactly once, however they end. Otherwise an edge would leak memory.
func TestQueuedDeliveriesAreReleased(t *testing.T) {
	for end, f := range map[string]func(*testing.T, *fakeSubscription, *goamqp.Receiver){
		"by the client": func(t *testing.T, _ *fakeSubscription, r *goamqp.Receiver) { r.Close(background(t)) },
		"by the store": func(_ *testing.T, sub *fakeSubscription, _ *goamqp.Receiver) {
			sub.consumer.Ended(amqp.Errorf(amqp.ErrCondResourceDeleted, "gone"))
		},
		"each": func(_ *testing.T, sub *fakeSubscription, _ *goamqp.Receiver) {
			sub.consumer.Overdue([]store.Handle{{Seq: 1}, {Seq: 2}})
		},
	} {
		simulateSubtest(t, end, func(t *testing.T) {
			st, sub := durableStore()
			_, rcv := durableReceiver(t, start(t, withStore(st))[0], -1)
			out := bufferCount{&atomic.Int64{}}
			for i := range 2 {
				out.Add(1)
				sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: uint64(i) + 1}, Payload: payload("x"), Buffer: out})
			}
			if n := out.Load(); n != 2 {
				t.Fatalf("got %d queued deliveries, want 2", n)
			}
			f(t, sub, rcv)
			eventually(t, "all buffers are released", func() bool { return out.Load() == 0 })
		})
	}
}

// Presettled publishes that wait for admission survive the end of their link.
func TestPresettledPublishesOutliveTheirLink(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &fakeStore{admission: store.Admission{Kind: store.Wait},
			onPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
		r := start(t, withStore(st))[0]
		settled := goamqp.SenderSettleModeSettled
		s := sender(t, r, "a", &goamqp.SenderOptions{SettlementMode: &settled})
		for range 3 {
			if err := s.Send(background(t), goamqp.NewMessage([]byte("x")), nil); err != nil {
				t.Fatal(err)
			}
		}
		if err := s.Close(background(t)); err != nil {
			t.Fatal(err)
		}
		st.admit(store.Admission{Kind: store.Durable})
		eventually(t, "all are published", func() bool { return st.len() == 3 })
		eventually(t, "the address is removed", func() bool {
			return r.fwd.Table.Len() == 0
		})
	})
}

// A session tracks a detached subscription once, however often its link reattaches, and does not track a removed one.
func TestDetachedLinksAreTrackedOnce(t *testing.T) {
	for name, test := range map[string]struct {
		properties map[string]any
		want       int64
	}{"removed": {nil, 0}, "on-close keep": {map[string]any{"posthouse:on-close": "keep"}, 2}} {
		simulateSubtest(t, name, func(t *testing.T) {
			st, sub := durableStore()
			r := start(t, withStore(st))[0]
			conn, err := dialAMQP(t, r.cfg.Clients, nil)
			if err != nil {
				t.Fatal(err)
			}
			s, err := conn.NewSession(background(t), nil)
			if err != nil {
				t.Fatal(err)
			}
			o := &goamqp.ReceiverOptions{Name: "one", SourceDurability: goamqp.DurabilityUnsettledState, SourceExpiryTimeout: 60,
				Properties: test.properties}
			for range 20 {
				var l *goamqp.Receiver
				eventually(t, "the client has released the previous link name", func() bool { // go-amqp does so after Close returns
					l, err = s.NewReceiver(background(t), "news", o)
					return err == nil || !strings.Contains(err.Error(), "already exists")
				})
				if err != nil {
					t.Fatal(err)
				}
				if err := l.Close(background(t)); err != nil {
					t.Fatal(err)
				}
			}
			if err := errors.Join(s.Close(background(t)), conn.Close()); err != nil {
				t.Fatal(err)
			}
			eventually(t, "the connection is gone", func() bool { return gauge(t, r.metrics.connections) == 0 })
			if got := sub.parentEnds.Load(); got != test.want {
				t.Errorf("got %d calls of ParentEnded, want %d", got, test.want)
			}
		})
	}
}

func counter(t *testing.T, c prometheus.Counter) float64 {
	t.Helper()
	var m dto.Metric
	if err := c.Write(&m); err != nil {
		t.Fatal(err)
	}
	return m.GetCounter().GetValue()
}

func gauge(t *testing.T, g prometheus.Gauge) float64 {
	t.Helper()
	var m dto.Metric
	if err := g.Write(&m); err != nil {
		t.Fatal(err)
	}
	return m.GetGauge().GetValue()
}
