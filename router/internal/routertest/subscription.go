package routertest

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

// FakeSubscription is a store.Subscription that records the calls that a router makes for a client's link.
type FakeSubscription struct {
	Mu            sync.Mutex
	Consumer      store.Consumer
	DeliveryCount uint64 // the delivery count of the latest Credit call
	LinkCredit    uint32
	Drain         bool
	Outcomes      []string
	Detached      string
	DetachDone    func(*amqp.Error)
	DelayDetach   bool
	ParentEnds    atomic.Int64
	LateOutcomes  atomic.Int32

	CreditAtOutcome uint32 // the link's credit when the latest outcome arrived
}

// Credit implements store.Subscription.
func (s *FakeSubscription) Credit(seen uint64, n uint32, drain bool) {
	s.Mu.Lock()
	defer s.Mu.Unlock()
	s.DeliveryCount, s.LinkCredit, s.Drain = seen, n, drain
}

// Outcome implements store.Subscription.
func (s *FakeSubscription) Outcome(h store.Handle, state amqp.DeliveryState) {
	s.Mu.Lock()
	defer s.Mu.Unlock()
	name := fmt.Sprintf("%T", state)
	if m, _ := state.(amqp.Modified); store.IsAbandoned(m) {
		name = "abandoned"
	}
	s.Outcomes = append(s.Outcomes, fmt.Sprint(h.Seq, " ", name))
	s.CreditAtOutcome = s.LinkCredit
}

// Oversized implements store.Subscription.
func (s *FakeSubscription) Oversized(h store.Handle, _, limit uint64) {
	s.Mu.Lock()
	defer s.Mu.Unlock()
	s.Outcomes = append(s.Outcomes, fmt.Sprintf("%d exceeds %d", h.Seq, limit))
}

// Unseen implements store.Subscription.
func (s *FakeSubscription) Unseen(store.Handle) {}

// OmitGap implements store.Subscription.
func (s *FakeSubscription) OmitGap(h store.Handle) {
	s.Mu.Lock()
	defer s.Mu.Unlock()
	s.Outcomes = append(s.Outcomes, fmt.Sprintf("%d omits its gap", h.Seq))
}

// LateOutcome implements store.Subscription.
func (s *FakeSubscription) LateOutcome(h store.Handle, state amqp.DeliveryState) {
	if _, accepted := state.(amqp.Accepted); accepted && h.Seq != 0 {
		s.LateOutcomes.Add(1)
	}
}

// Extend implements store.Subscription.
func (s *FakeSubscription) Extend(store.Handle) {}

// ParentEnded implements store.Subscription.
func (s *FakeSubscription) ParentEnded(store.EndEvent) { s.ParentEnds.Add(1) }

// Detach implements store.Subscription.
func (s *FakeSubscription) Detach(e store.DetachInfo, done func(*amqp.Error)) {
	s.Mu.Lock()
	s.Detached = fmt.Sprintf("%+v", e)
	delay := s.DelayDetach
	s.DetachDone = done
	s.Mu.Unlock()
	if !delay {
		done(nil)
	}
}

// Get calls f under the subscription's lock.
func (s *FakeSubscription) Get(f func() string) string {
	s.Mu.Lock()
	defer s.Mu.Unlock()
	return f()
}

// HasCredit waits until LinkCredit, formatted in decimal, equals want.
func (s *FakeSubscription) HasCredit(t *testing.T, want string) {
	t.Helper()
	s.Has(t, "credit", want, func() string { return fmt.Sprint(s.LinkCredit) })
}

// Has waits until f, which runs under the lock, returns want.
func (s *FakeSubscription) Has(t *testing.T, what, want string, f func() string) {
	t.Helper()
	Eventually(t, what+" "+want, func() bool { return s.Get(f) == want })
}

// DurableStore returns a store that attaches every subscriber to the returned subscription.
func DurableStore() (*FakeStore, *FakeSubscription) {
	sub := &FakeSubscription{}
	return &FakeStore{OnSubscribe: func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
		sub.Consumer = c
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

// DurableReceiver attaches a durable subscriber to the address "a".
func DurableReceiver(t *testing.T, r *Router, credit int32) (*goamqp.Session, *goamqp.Receiver) {
	t.Helper()
	s := Session(t, r)
	rcv, err := s.NewReceiver(Background(t), "a",
		&goamqp.ReceiverOptions{Name: "n", Credit: credit, SourceDurability: goamqp.DurabilityUnsettledState,
			SourceExpiryPolicy: goamqp.ExpiryPolicyNever})
	if err != nil {
		t.Fatal(err)
	}
	return s, rcv
}

// Payload encodes a message as the store holds it.
func Payload(body string) []byte {
	m := amqp.Message{Header: &amqp.Header{Durable: true, Priority: 4, FirstAcquirer: true}, Data: [][]byte{[]byte(body)}}
	return m.Append(nil)
}

// StoredLink is a raw client's link on a fake subscription.
type StoredLink struct {
	*RawConn
	Sub    *FakeSubscription
	Router *Router // the router that the client is connected to
}

// Deliver makes the store deliver a message for each body, with sequence numbers from 1.
func (l StoredLink) Deliver(bodies ...string) {
	for i, body := range bodies {
		l.Sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: uint64(i + 1)}, Payload: Payload(body)})
	}
}

// WantOutcomes waits for the link to end, and checks the outcomes that the store has received.
func (l StoredLink) WantOutcomes(t *testing.T, want string) {
	t.Helper()
	Eventually(t, "the link ends", func() bool { return l.Sub.Get(func() string { return l.Sub.Detached }) != "" })
	if got := l.Sub.Get(func() string { return fmt.Sprint(l.Sub.Outcomes) }); got != want {
		t.Errorf("outcomes %s, want %s", got, want)
	}
}

// DialDurable attaches a raw client to a durable subscription, with a credit of 10.
func DialDurable(t *testing.T, r *Router, mode amqp.ReceiverSettleMode, window uint32) *RawConn {
	t.Helper()
	source := &amqp.Source{Address: "a", Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever}
	return DialRawAttach(t, r, &amqp.Attach{Role: amqp.RoleReceiver, Source: source, Target: &amqp.Target{}, RcvSettleMode: mode}, window)
}

// AttachDurable attaches a durable link with handle 1 and credit 10, and waits until the store has the credit.
func AttachDurable(w *RawConn, sub *FakeSubscription, mode amqp.SenderSettleMode, maxSize uint64) {
	w.T.Helper()
	w.Write(&amqp.Attach{Name: "durable", Handle: 1, Role: amqp.RoleReceiver, SndSettleMode: mode,
		MaxMessageSize: maxSize, Target: &amqp.Target{Address: "a"},
		Source: &amqp.Source{Address: "a", Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever}})
	w.Write(DurableFlow(false))
	Eventually(w.T, "the store has the credit", func() bool { return sub.Get(func() string { return fmt.Sprint(sub.LinkCredit) }) == "10" })
}

// DurableFlow returns a flow that gives the link of AttachDurable a credit of 10.
func DurableFlow(drain bool) *amqp.Flow {
	return &amqp.Flow{NextIncomingID: amqp.Some(uint32(0)), IncomingWindow: 1 << 20, OutgoingWindow: 1 << 30, Handle: amqp.Some(uint32(1)),
		DeliveryCount: amqp.Some(uint32(0)), LinkCredit: amqp.Some(uint32(10)), Drain: drain}
}
