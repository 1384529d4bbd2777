package forward_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/content"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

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
		SimulateSubtest(t, name, func(t *testing.T) {
			st := &FakeStore{Admission: store.Admission{Kind: store.Durable}, IsEndToEnd: true}
			r := Start(t, WithStore(st))[0]
			rcv := Receiver(t, r, "a", 10)
			Reaches(t, r, "a", 1)
			receipt, err := Sender(t, r, "a", nil).SendWithReceipt(Background(t), goamqp.NewMessage([]byte("x")), nil)
			if err != nil {
				t.Fatal(err)
			}
			m := Receive(t, rcv) // direct subscribers do not wait for the store
			if test.direct != nil {
				if err := test.direct(Background(t), rcv, m); err != nil {
					t.Fatal(err)
				}
			}
			Eventually(t, "the store has the publish", func() bool { return st.Len() == 1 })
			st.Published[0].Receipt.Done(test.answer)
			if state, err := receipt.Wait(Background(t)); !test.check(state, err) {
				t.Errorf("got %T %v", state, err)
			}
		})
	}
}

// Publishes that wait for admission stay in order with those that follow them.
func TestWithheldPublishesKeepTheirOrder(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Wait},
			OnPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
		r := Start(t, WithStore(st))[0]
		s := Sender(t, r, "a", nil)
		const n = 500
		var receipts []goamqp.SendReceipt
		for i := range n {
			receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte(fmt.Sprint(i))), nil)
			if err != nil {
				t.Fatal(err)
			}
			receipts = append(receipts, receipt)
			if i == n/2 {
				st.SetAdmission(store.Admission{Kind: store.Durable})
			}
		}
		for _, receipt := range receipts {
			if state, err := receipt.Wait(Background(t)); err != nil {
				t.Fatalf("%T %v", state, err)
			}
		}
		for i, p := range st.Published {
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
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Wait}}
		routers := Start(t, WithStore(st), Plain)
		s := Sender(t, routers[0], "a", nil)
		receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("x")), nil)
		if err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the publish is withheld", func() bool { return Metric(t, routers[0], "credit_stalls_total") == 1 })
		rcv := Receiver(t, routers[1], "a", 10)
		Reaches(t, routers[0], "a", 1)
		st.SetAdmission(store.Admission{})
		if m := Receive(t, rcv); Text(m) != "x" {
			t.Errorf("got %q", Text(m))
		} else if err := rcv.AcceptMessage(Background(t), m); err != nil {
			t.Fatal(err)
		}
		if _, err := receipt.Wait(Background(t)); err != nil {
			t.Fatal(err)
		}
	})
}

// Direct subscribers get no copy of a rejected publish.
func TestG06RejectedPublishIsNotDelivered(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Reject, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")}}
		r := Start(t, WithStore(st))[0]
		rcv := Receiver(t, r, "a", 10)
		Reaches(t, r, "a", 1)
		s := Sender(t, r, "a", nil)
		if state, ok := Send(t, s, "x").(*goamqp.StateRejected); !ok || state.Error.Condition != goamqp.ErrCondResourceLimitExceeded {
			t.Errorf("got %T %v", state, state)
		}
		st.SetAdmission(store.Admission{})
		Send(t, s, "y")
		if got := Text(Receive(t, rcv)); got != "y" {
			t.Errorf("the subscriber got %q, want only the message that was not rejected", got)
		}
	})
}

// first-acquirer defaults to false, so the router must add a header to a first delivery that has none.
func TestOnlyTheFirstDeliveryIsMarkedFirstAcquirer(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, sub := DurableStore()
		r := Start(t, WithStore(st))[0]
		_, rcv := DurableReceiver(t, r, 5)
		Eventually(t, "the store has the credit", func() bool { return sub.Get(func() string { return fmt.Sprint(sub.LinkCredit) }) == "5" })
		bare := amqp.Message{Data: [][]byte{[]byte("x")}}
		sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: bare.Append(nil)})
		sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 2}, Payload: bare.Append(nil), Redelivered: true})
		if m := Receive(t, rcv); m.Header == nil || !m.Header.FirstAcquirer {
			t.Errorf("first delivery: got header %+v", m.Header)
		}
		if m := Receive(t, rcv); m.Header != nil && m.Header.FirstAcquirer {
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
	Simulate(t, func(t *testing.T) {
		st, sub := DurableStore()
		r := Start(t, WithStore(st))[0]
		_, rcv := DurableReceiver(t, r, -1)
		if err := rcv.IssueCredit(1); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the store has the credit", func() bool { return sub.Get(func() string { return fmt.Sprint(sub.LinkCredit) }) == "1" })
		for i := range 3 {
			sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: uint64(i)}, Payload: Payload(fmt.Sprint(i))})
		}
		for i := range 3 {
			if m := Receive(t, rcv); Text(m) != fmt.Sprint(i) {
				t.Errorf("got %s, want %d", Text(m), i)
			}
			if err := rcv.IssueCredit(1); err != nil {
				t.Fatal(err)
			}
		}
		if got := sub.Get(func() string { return fmt.Sprint(sub.Outcomes) }); got != "[]" {
			t.Errorf("got outcomes %s, want none", got)
		}
	})
}

func TestDurableLinkCarriesCreditDeliveriesGapsAndOutcomes(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, sub := DurableStore()
		r := Start(t, WithStore(st))[0]
		_, rcv := DurableReceiver(t, r, 5)
		if got := fmt.Sprint(rcv.Properties()["posthouse:max-messages"]); got != "7" {
			t.Errorf("got attach properties %v", rcv.Properties())
		}
		Eventually(t, "the store has the credit", func() bool { return sub.Get(func() string { return fmt.Sprint(sub.LinkCredit) }) == "5" })

		gap := &store.GapReport{PendingNodes: 2, Address: "a",
			Messages: 12, Causes: [model.NumCauses]uint64{model.CauseMaxMessages: 12},
			Ranges: []model.GapRange{{From: 3, Through: 14, Messages: 12, Cause: model.CauseMaxMessages}}}
		sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 15}, Payload: Payload("one")})
		sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 16, Count: 2}, DeliveryCount: 2, Payload: Payload("two"),
			Redelivered: true, Gap: gap})
		one, two := Receive(t, rcv), Receive(t, rcv)
		if Text(one) != "one" || one.Header.DeliveryCount != 0 || !one.Header.FirstAcquirer || len(one.Annotations) != 0 {
			t.Errorf("first: %q %+v %v", Text(one), one.Header, one.Annotations)
		}
		if Text(two) != "two" || two.Header.DeliveryCount != 2 || two.Header.FirstAcquirer || !two.Header.Durable {
			t.Errorf("second: %q %+v", Text(two), two.Header)
		}
		reported, _ := two.Annotations["x-opt-posthouse-gap"].(map[string]any)
		if reported["messages"] != uint64(12) || fmt.Sprint(reported["causes"]) != "map[max-messages:12]" ||
			reported["partitioned-unknown"] != uint64(2) {
			t.Errorf("gap: %v", two.Annotations)
		}
		if err := rcv.AcceptMessage(Background(t), two); err != nil {
			t.Fatal(err)
		}
		if err := rcv.ReleaseMessage(Background(t), one); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the store has both outcomes", func() bool {
			return sub.Get(func() string { return fmt.Sprint(sub.Outcomes) }) == "[16 amqp.Accepted 15 amqp.Released]"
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
		SimulateSubtest(t, name, func(t *testing.T) {
			st, sub := DurableStore()
			sub.DelayDetach = true
			r := Start(t, WithStore(st))[0]
			s, rcv := DurableReceiver(t, r, 5)
			Eventually(t, "the store has the credit",
				func() bool { return sub.Get(func() string { return fmt.Sprint(sub.LinkCredit) }) == "5" })
			sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 15}, Payload: Payload("one")})
			Receive(t, rcv)
			done := make(chan error, 1)
			go func() { done <- test.leave(Background(t), rcv, s) }()
			Eventually(t, "the store has the detach", func() bool { return sub.Get(func() string { return sub.Detached }) == test.want })
			if got := sub.Get(func() string { return fmt.Sprint(sub.Outcomes) }); got != "[15 abandoned]" {
				t.Errorf("outcomes before the detach: %s", got)
			}
			select {
			case err := <-done:
				t.Errorf("the detach was answered before the commit: %v", err)
			case <-time.After(20 * time.Millisecond):
			}
			sub.DetachDone(nil)
			if err := <-done; err != nil {
				t.Error(err)
			}
			if err := s.Close(Background(t)); err != nil {
				t.Errorf("close the session: %v", err)
			}
		})
	}
}

// A close also waits for the commit. Proton clients leave with a close; the test uses raw frames because go-amqp does
// not wait for the response.
func TestDurableCloseWaitsForStore(t *testing.T) {
	for name, leave := range map[string][]amqp.Performative{"alone": {&amqp.Close{}}, "after a detach": {&amqp.Detach{}, &amqp.Close{}}} {
		SimulateSubtest(t, name, func(t *testing.T) {
			st, sub := DurableStore()
			sub.DelayDetach = true
			nc, err := DialPort(t, Start(t, WithStore(st))[0].Config.Clients)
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
			Eventually(t, "the store has the credit",
				func() bool { return sub.Get(func() string { return fmt.Sprint(sub.LinkCredit) }) == "5" })
			write(nil, leave...)
			Eventually(t, "the store has the detach", func() bool { return sub.Get(func() string { return sub.Detached }) != "" })
			if closes(20 * time.Millisecond) {
				t.Fatal("the close was answered before the commit")
			}
			sub.DetachDone(nil)
			if !closes(time.Minute) {
				t.Error("the close was not answered")
			}
		})
	}
}

func TestStolenDurableLinkEndsWithTheStoresError(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, sub := DurableStore()
		r := Start(t, WithStore(st))[0]
		_, rcv := DurableReceiver(t, r, 5)
		sub.Consumer.Ended(amqp.Errorf(amqp.ErrCondStolen, "stolen"))
		_, err := rcv.Receive(Background(t), nil)
		var e *goamqp.LinkError
		if !errors.As(err, &e) || e.RemoteErr == nil || e.RemoteErr.Condition != goamqp.ErrCondStolen {
			t.Errorf("got %v", err)
		}
		if got := sub.Get(func() string { return sub.Detached }); got != "" {
			t.Errorf("got Detach %s for a link that the store ended itself", got)
		}
	})
}

func TestDurableLinkDrainIsPassedToTheStore(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, sub := DurableStore()
		r := Start(t, WithStore(st))[0]
		_, rcv := DurableReceiver(t, r, -1)
		if err := rcv.IssueCredit(3); err != nil {
			t.Fatal(err)
		}
		done := make(chan error, 1)
		go func() { done <- rcv.DrainCredit(Background(t), nil) }()
		Eventually(t, "the store has the drain request",
			func() bool { return sub.Get(func() string { return fmt.Sprint(sub.Drain) }) == "true" })
		sub.Mu.Lock()
		limit := sub.DeliveryCount + uint64(sub.LinkCredit)
		sub.Mu.Unlock()
		sub.Consumer.Drained(limit)
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

// A client that polls asks again as soon as it has a message, before the store has answered its first drain.
func TestLateAnswerDoesNotCompleteTheNextDrain(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, sub := DurableStore()
		r := Start(t, WithStore(st))[0]
		w := DialRaw(t, r, amqp.RoleReceiver, "other", 1<<20)
		AttachDurable(w, sub, amqp.SenderUnsettled, 0)
		poll := func(received uint32) {
			flow := DurableFlow(true)
			flow.DeliveryCount = amqp.Some(received)
			flow.LinkCredit = amqp.Some(uint32(1))
			w.Write(flow)
			sub.Has(t, "seen, credit and drain", fmt.Sprint(received, 1, true), func() string { return fmt.Sprint(sub.DeliveryCount, sub.LinkCredit, sub.Drain) })
		}
		poll(0)
		sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: Payload("1")})
		NextFrame[*amqp.Transfer](w)
		poll(1)

		sub.Consumer.Drained(1)
		sub.Consumer.State(store.SubscriptionState{Backlog: 1}) // sends a flow, which shows the link's credit
		if flow, _ := NextFrame[*amqp.Flow](w); flow.LinkCredit.Value != 1 {
			t.Fatalf("the second poll has credit %d after the answer to the first, want 1", flow.LinkCredit.Value)
		}
		sub.Consumer.Drained(2)
		if flow, _ := NextFrame[*amqp.Flow](w); flow.LinkCredit.Value != 0 {
			t.Fatalf("the second poll has credit %d after its own answer, want 0", flow.LinkCredit.Value)
		}
	})
}

// bufferCount counts the delivery buffers that have not been released.
type bufferCount struct{ *atomic.Int64 }

func (l bufferCount) Release() { l.Add(-1) }

// Deliveries that wait for credit are released exactly once, however they end. Otherwise an edge would leak memory.
func TestQueuedDeliveriesAreReleased(t *testing.T) {
	for end, f := range map[string]func(*testing.T, *FakeSubscription, *goamqp.Receiver){
		"by the client": func(t *testing.T, _ *FakeSubscription, r *goamqp.Receiver) { r.Close(Background(t)) },
		"by the store": func(_ *testing.T, sub *FakeSubscription, _ *goamqp.Receiver) {
			sub.Consumer.Ended(amqp.Errorf(amqp.ErrCondResourceDeleted, "gone"))
		},
		"each": func(_ *testing.T, sub *FakeSubscription, _ *goamqp.Receiver) {
			sub.Consumer.Overdue([]store.Handle{{Seq: 1}, {Seq: 2}})
		},
	} {
		SimulateSubtest(t, end, func(t *testing.T) {
			st, sub := DurableStore()
			_, rcv := DurableReceiver(t, Start(t, WithStore(st))[0], -1)
			out := bufferCount{&atomic.Int64{}}
			for i := range 2 {
				out.Add(1)
				sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: uint64(i) + 1}, Payload: Payload("x"), Buffer: out})
			}
			if n := out.Load(); n != 2 {
				t.Fatalf("got %d queued deliveries, want 2", n)
			}
			f(t, sub, rcv)
			Eventually(t, "all buffers are released", func() bool { return out.Load() == 0 })
		})
	}
}

// Presettled publishes that wait for admission survive the end of their link.
func TestPresettledPublishesOutliveTheirLink(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Wait},
			OnPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
		r := Start(t, WithStore(st))[0]
		settled := goamqp.SenderSettleModeSettled
		s := Sender(t, r, "a", &goamqp.SenderOptions{SettlementMode: &settled})
		for range 3 {
			if err := s.Send(Background(t), goamqp.NewMessage([]byte("x")), nil); err != nil {
				t.Fatal(err)
			}
		}
		if err := s.Close(Background(t)); err != nil {
			t.Fatal(err)
		}
		st.SetAdmission(store.Admission{Kind: store.Durable})
		Eventually(t, "all are published", func() bool { return st.Len() == 3 })
		Eventually(t, "the address is removed", func() bool {
			return r.Forwarder.Table.Len() == 0
		})
	})
}

// A session tracks a detached subscription once, however often its link is closed and attached again.
func TestDetachedLinksAreTrackedOnce(t *testing.T) {
	for name, test := range map[string]struct {
		properties map[string]any
		want       int64
	}{"closed": {nil, 2}, "on-close keep": {map[string]any{"posthouse:on-close": "keep"}, 2}} {
		SimulateSubtest(t, name, func(t *testing.T) {
			st, sub := DurableStore()
			r := Start(t, WithStore(st))[0]
			conn, err := DialAMQP(t, r.Config.Clients, nil)
			if err != nil {
				t.Fatal(err)
			}
			s, err := conn.NewSession(Background(t), nil)
			if err != nil {
				t.Fatal(err)
			}
			o := &goamqp.ReceiverOptions{Name: "one", SourceDurability: goamqp.DurabilityUnsettledState, SourceExpiryTimeout: 60,
				Properties: test.properties}
			for range 20 {
				var l *goamqp.Receiver
				Eventually(t, "the client has released the previous link name", func() bool { // go-amqp does so after Close returns
					l, err = s.NewReceiver(Background(t), "news", o)
					return err == nil || !strings.Contains(err.Error(), "already exists")
				})
				if err != nil {
					t.Fatal(err)
				}
				if err := l.Close(Background(t)); err != nil {
					t.Fatal(err)
				}
			}
			if err := errors.Join(s.Close(Background(t)), conn.Close()); err != nil {
				t.Fatal(err)
			}
			Eventually(t, "the connection is gone", func() bool { return Metric(t, r, "connections") == 0 })
			if got := sub.ParentEnds.Load(); got != test.want {
				t.Errorf("got %d calls of ParentEnded, want %d", got, test.want)
			}
		})
	}
}
