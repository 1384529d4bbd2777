package router

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
)

// sharingStore notes who subscribes.
type sharingStore struct {
	fakeStore
	mu   sync.Mutex
	asks []store.SubscribeRequest
	subs []*fakeSubscription
}

func newSharingStore(distribution store.Distribution) *sharingStore {
	s := &sharingStore{}
	s.distribution = map[string]store.Distribution{"a": distribution}
	s.subscribe = func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
		sub := &fakeSubscription{consumer: c}
		s.mu.Lock()
		defer s.mu.Unlock()
		s.asks, s.subs = append(s.asks, r), append(s.subs, sub)
		go c.Attached(store.SubscriptionInfo{Name: "a", Source: *r.Source})
		return sub
	}
	return s
}

func (s *sharingStore) subscribed() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.asks)
}

// police changes who gets the messages to the address.
func (s *sharingStore) police(d store.Distribution) {
	s.fakeStore.mu.Lock()
	s.distribution["a"] = d
	s.fakeStore.mu.Unlock()
	s.policed()
}

func receiverOf(t *testing.T, r *Router, o *goamqp.ReceiverOptions) (*goamqp.Receiver, error) {
	t.Helper()
	return session(t, r).NewReceiver(background(t), "a", o)
}

// wantForced waits until the link is ended so that its client comes again.
func wantForced(t *testing.T, rcv *goamqp.Receiver) {
	t.Helper()
	_, err := rcv.Receive(background(t), nil)
	var gone *goamqp.LinkError
	if !errors.As(err, &gone) || gone.RemoteErr == nil || gone.RemoteErr.Condition != goamqp.ErrCondDetachForced {
		t.Errorf("%v, want amqp:link:detach-forced", err)
	}
}

// An ordinary receiver on an address that is shared is the store's, and gets no copy of what is published here. It has the source that it asked for, but that
// messages move.
func TestAnOrdinaryReceiverShares(t *testing.T) {
	st := newSharingStore(store.Queue)
	r := start(t, func(c *Config) { c.Store = st })[0]
	settled := goamqp.SenderSettleModeSettled
	rcv, err := receiverOf(t, r, &goamqp.ReceiverOptions{Credit: 3, Name: "random", SourceCapabilities: []string{"queue", "other"}, RequestedSenderSettleMode: &settled})
	if err != nil {
		t.Fatal(err)
	}
	if ask := st.asks[0]; !ask.Queue || ask.Lookup || ask.Source.DistributionMode != amqp.DistributionMove || !slices.Equal(ask.Source.Capabilities, []amqp.Symbol{"queue"}) {
		t.Errorf("%+v, source %+v", ask, ask.Source)
	}
	if n := outletsOf(r, "a"); n != 0 {
		t.Errorf("%d get copies", n)
	}
	sub := st.subs[0]
	eventually(t, "credit is told", func() bool { return sub.get(func() string { return fmt.Sprint(sub.credit) }) == "3" })
	sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 1}, Payload: payload("x")})
	if m := receive(t, rcv); text(m) != "x" {
		t.Errorf("got %s", text(m))
	}
	eventually(t, "what was sent settled is confirmed", func() bool { return sub.get(func() string { return fmt.Sprint(sub.outcomes) }) == "[1 amqp.Accepted]" })
	for name, o := range map[string]goamqp.ReceiverOptions{
		"browsing": {SourceDistributionMode: goamqp.SourceDistributionModeCopy},
		"a filter": {Filters: []goamqp.LinkFilter{goamqp.NewSelectorFilter("x = 1")}},
	} {
		_, err := receiverOf(t, r, &o)
		var refused *goamqp.Error
		if !errors.As(err, &refused) || refused.Condition != goamqp.ErrCondNotImplemented {
			t.Errorf("%s: %v, want amqp:not-implemented", name, err)
		}
	}
	if n := st.subscribed(); n != 1 {
		t.Errorf("%d have subscribed", n)
	}
}

// When the policy of an address changes between copies for all and one for whoever comes, its receivers are told to come again, and nobody receives in the old way.
func TestReceiversFollowThePolicy(t *testing.T) {
	st := newSharingStore(store.Multicast)
	r := start(t, func(c *Config) { c.Store = st })[0]
	direct, err := receiverOf(t, r, nil)
	if err != nil {
		t.Fatal(err)
	}
	reaches(t, r, "a", 1)
	st.police(store.Queue)
	wantForced(t, direct)
	reaches(t, r, "a", 0)
	shared, err := receiverOf(t, r, nil)
	if err != nil || st.subscribed() != 1 {
		t.Fatalf("%v, %d have subscribed", err, st.subscribed())
	}
	st.police(store.Queue) // another policy, which changes nothing here
	st.police(store.Multicast)
	wantForced(t, shared)
	eventually(t, "the store knows", func() bool { return st.subs[0].get(func() string { return st.subs[0].detached }) != "" })
	if _, err := receiverOf(t, r, nil); err != nil || st.subscribed() != 1 {
		t.Errorf("%v, %d have subscribed", err, st.subscribed())
	}
	reaches(t, r, "a", 1)
}

// Queue consumers with the same container-id and link name do not evict each other.
func TestQueueConsumersWithEqualNamesCoexist(t *testing.T) {
	st := newSharingStore(store.Queue)
	r := start(t, func(c *Config) { c.Store = st })[0]
	attach := func() *goamqp.Receiver {
		t.Helper()
		conn, err := goamqp.Dial(background(t), r.url(), &goamqp.ConnOptions{ContainerID: "worker"})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		s, err := conn.NewSession(background(t), nil)
		if err != nil {
			t.Fatal(err)
		}
		rcv, err := s.NewReceiver(background(t), "a", &goamqp.ReceiverOptions{Name: "jobs"})
		if err != nil {
			t.Fatal(err)
		}
		return rcv
	}
	for _, rcv := range []*goamqp.Receiver{attach(), attach()} {
		if err := rcv.Close(background(t)); err != nil {
			t.Error(err)
		}
	}
	for _, sub := range st.subs {
		if got := sub.get(func() string { return sub.detached }); !strings.Contains(got, "Abnormal:false") {
			t.Errorf("the link ended as %q, want a close by its client", got)
		}
	}
	eventually(t, "nothing is remembered", func() bool {
		r.queueLinks.mu.Lock()
		defer r.queueLinks.mu.Unlock()
		return len(r.queueLinks.all) == 0
	})
}
