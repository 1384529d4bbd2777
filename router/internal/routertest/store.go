package routertest

import (
	"encoding/json"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/store"
)

// FakeStore is a store.Store that the test controls.
type FakeStore struct {
	store.NoStore
	Mu               sync.Mutex
	Admission        store.Admission
	AdmissionChanged func()
	Published        []store.Publish
	OnPublish        func(p store.Publish) // called for each publish, if set
	OnSubscribe      func(r store.SubscribeRequest, c store.Consumer) store.Subscription
	CurrentPressure  store.Pressure
	Release          map[string]bool // addresses whose messages get the outcome released if they have no receiver
	WhenUnrouted     store.Unrouted  // applies to the addresses that are not in Release
	IsEndToEnd       bool
	OutageRejects    bool
	pressureChanged  func()

	Distributions map[string]store.Distribution
	Priorities    map[string]uint8
	PolicyChanged func()

	Partitioned atomic.Bool
}

// PartitionedFor implements store.Store.
func (s *FakeStore) PartitionedFor() time.Duration {
	if s.Partitioned.Load() {
		return time.Minute
	}
	return 0
}

// Pressure implements store.Store.
func (s *FakeStore) Pressure(string) store.Pressure {
	s.Mu.Lock()
	defer s.Mu.Unlock()
	return s.CurrentPressure
}

// Unrouted implements store.Store.
func (s *FakeStore) Unrouted(address string) store.Unrouted {
	if s.Release[address] {
		return store.UnroutedRelease
	}
	return s.WhenUnrouted
}

// EndToEnd implements store.Store.
func (s *FakeStore) EndToEnd(string) bool { return s.IsEndToEnd }

// RejectsInOutage implements store.Store.
func (s *FakeStore) RejectsInOutage(string) bool { return s.OutageRejects }

// Distribution implements store.Store.
func (s *FakeStore) Distribution(address string) store.Distribution {
	s.Mu.Lock()
	defer s.Mu.Unlock()
	return s.Distributions[address]
}

// Priority implements store.Store.
func (s *FakeStore) Priority(address string) (uint8, bool) {
	priority, all := s.Priorities[address]
	return priority, all
}

// OnPolicy implements store.Store.
func (s *FakeStore) OnPolicy(f func()) { s.PolicyChanged = f }

// OnPressure implements store.Store.
func (s *FakeStore) OnPressure(f func()) { s.pressureChanged = f }

// SetPressure sets the results of both Pressure and Admit for all addresses, and notifies the router.
func (s *FakeStore) SetPressure(level store.PressureLevel, reason string, a store.Admission) {
	s.Mu.Lock()
	s.CurrentPressure, s.Admission = store.Pressure{Level: level, Reason: reason}, a
	s.Mu.Unlock()
	s.pressureChanged()
	s.AdmissionChanged()
}

// Admit implements store.Store.
func (s *FakeStore) Admit(string) store.Admission {
	s.Mu.Lock()
	defer s.Mu.Unlock()
	return s.Admission
}

// SetAdmission sets whether publishes are stored, direct, delayed or rejected, for all addresses, and notifies the router.
func (s *FakeStore) SetAdmission(a store.Admission) {
	s.Mu.Lock()
	s.Admission = a
	s.Mu.Unlock()
	s.AdmissionChanged()
}

// OnAdmissionChange implements store.Store.
func (s *FakeStore) OnAdmissionChange(f func()) { s.AdmissionChanged = f }

// Publish implements store.Store.
func (s *FakeStore) Publish(p store.Publish) {
	s.Mu.Lock()
	p.Payload = append([]byte(nil), p.Payload...)
	s.Published = append(s.Published, p)
	onPublish := s.OnPublish
	s.Mu.Unlock()
	if onPublish != nil {
		onPublish(p)
	}
}

// Len returns the number of publishes.
func (s *FakeStore) Len() int {
	s.Mu.Lock()
	defer s.Mu.Unlock()
	return len(s.Published)
}

// Subscribe implements store.Store.
func (s *FakeStore) Subscribe(r store.SubscribeRequest, c store.Consumer) store.Subscription {
	return s.OnSubscribe(r, c)
}

// Policies encodes the store's distributions for edges.
func (s *FakeStore) Policies() []byte {
	s.Mu.Lock()
	defer s.Mu.Unlock()
	b, _ := json.Marshal(fakePolicies{
		Distributions: s.Distributions, Release: s.Release, WhenUnrouted: s.WhenUnrouted, AllEndToEnd: s.IsEndToEnd, AllReject: s.OutageRejects,
	})
	return b
}

// EndToEnd gives all addresses the policy `settlement: end-to-end`.
func EndToEnd(c *router.Config) { c.Store = &FakeStore{IsEndToEnd: true} }

// WithStore returns a configuration change that sets the router's store to s.
func WithStore(s *FakeStore) func(*router.Config) { return func(c *router.Config) { c.Store = s } }

// A SelectiveStore stores only messages for the address "kept".
type SelectiveStore struct {
	FakeStore
}

// Admit implements store.Store.
func (s *SelectiveStore) Admit(address string) store.Admission {
	if address == "kept" {
		return store.Admission{Kind: store.Durable}
	}
	return store.Admission{}
}

// A StoredPublish is a publish that the store has read to the end or to an error, including the tail (the rest of a large
// message, which arrives as a stream).
type StoredPublish struct {
	store.Publish
	Bytes []byte
	Err   error
}

// ReadingStore returns a store that reads every message in full, and sends the message to the returned channel. The test must
// then complete the publish.
func ReadingStore() (*FakeStore, chan StoredPublish) {
	kept := make(chan StoredPublish, 100)
	return &FakeStore{Admission: store.Admission{Kind: store.Durable}, OnPublish: func(p store.Publish) {
		if p.Tail == nil {
			kept <- StoredPublish{p, p.Payload, nil}
			return
		}
		more := make(chan struct{}, 1)
		p.Tail.OnReadable(func() {
			select {
			case more <- struct{}{}:
			default:
			}
		})
		go func() {
			all, b := p.Payload, make([]byte, 100000)
			for {
				n, err := p.Tail.Read(b)
				all = append(all, b[:n]...)
				if err != nil {
					p.Tail.Close()
					if err == io.EOF {
						err = nil
					}
					kept <- StoredPublish{p, all, err}
					return
				}
				if n == 0 {
					<-more
				}
			}
		}()
	}}, kept
}

// QueueStore is a FakeStore that records subscribe requests and the resulting subscriptions.
type QueueStore struct {
	FakeStore
	mu       sync.Mutex
	Requests []store.SubscribeRequest
	Subs     []*FakeSubscription
}

// Subscribed returns the number of subscribe requests.
func (s *QueueStore) Subscribed() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.Requests)
}

// SetDistribution changes the distribution, such as store.Queue, of the address "a".
func (s *QueueStore) SetDistribution(d store.Distribution) {
	s.FakeStore.Mu.Lock()
	s.Distributions["a"] = d
	s.FakeStore.Mu.Unlock()
	s.PolicyChanged()
}

// NewQueueStore returns a store in which the address "a" has the given distribution.
func NewQueueStore(distribution store.Distribution) *QueueStore {
	s := &QueueStore{}
	s.Distributions = map[string]store.Distribution{"a": distribution}
	s.OnSubscribe = func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
		sub := &FakeSubscription{Consumer: c}
		s.mu.Lock()
		defer s.mu.Unlock()
		s.Requests, s.Subs = append(s.Requests, r), append(s.Subs, sub)
		go c.Attached(store.SubscriptionInfo{Name: "a", Source: *r.Source})
		return sub
	}
	return s
}
