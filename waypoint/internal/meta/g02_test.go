package meta

import (
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// observer has a global view of a simulation: which subscriptions have been acknowledged, and which publishes bypassed
// them.
type observer struct {
	addresses []string

	mu sync.Mutex
	// by address and subscription: the publishes that each router without a lease did not store
	live                             map[string]map[uint64]map[routerID]uint64
	violations                       []string
	unreported                       []string
	withoutLease                     uint64 // publishes not stored by routers without a lease
	bypassed                         int    // those of them that bypassed a live subscription
	withLease                        uint64 // publishes not stored by routers with a lease
	reportsStarted, reportsDelivered int    // loss reports started and delivered
	subscriptions                    int
	latencies                        []time.Duration
}

func newObserver(addresses int) *observer {
	w := &observer{live: map[string]map[uint64]map[routerID]uint64{}}
	for i := range addresses {
		w.addresses = append(w.addresses, fmt.Sprintf("topic-%d", i))
	}
	return w
}

func (w *observer) address(s *sim) string { return w.addresses[s.pick(len(w.addresses))] }

func (w *observer) reportStarted()   { w.mu.Lock(); w.reportsStarted++; w.mu.Unlock() }
func (w *observer) reportDelivered() { w.mu.Lock(); w.reportsDelivered++; w.mu.Unlock() }

// subscribed records that a subscription has been acknowledged. Every later publish must be stored for it.
func (w *observer) subscribed(sub uint64, address string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.live[address] == nil {
		w.live[address] = map[uint64]map[routerID]uint64{}
	}
	w.live[address][sub] = map[routerID]uint64{}
	w.subscriptions++
}

// unsubscribing stops tracking a subscription, and returns the publishes that bypassed it.
func (w *observer) unsubscribing(sub uint64, address string) map[routerID]uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	missed := w.live[address][sub]
	delete(w.live[address], sub)
	return missed
}

// notStored records that a router delivered a publish without storing it.
func (w *observer) notStored(by routerID, address string, isolated bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if isolated {
		w.withoutLease++
	} else {
		w.withLease++
	}
	for sub, missed := range w.live[address] {
		if isolated {
			w.bypassed++
			missed[by]++
			continue
		}
		w.violations = append(w.violations, fmt.Sprintf("%v: %v had a lease, but its publish to %s bypassed subscription %d", time.Now(), by, address, sub))
	}
}

// runG02Simulation runs publishers and subscribers against router failures and leader changes.
func runG02Simulation(t *testing.T, seed uint64, config func(*Config)) *observer {
	s := newSim(t, seed, config)
	defer s.close()
	w := newObserver(6)
	s.shards.failOneIn = 20
	s.elect(s.nodes[0], 0)
	var routers []*simRouter
	for i := range 5 {
		routers = append(routers, s.router(w, fmt.Sprintf("r%d", i), 1))
		for _, n := range s.nodes {
			s.fabric.Delay(routers[i].id.Router, n.name, s.within(time.Duration(1+i*i*6)*time.Millisecond))
		}
	}
	stop := make(chan struct{})
	var subscribers, faults sync.WaitGroup
	for i := range 6 {
		subscribers.Go(func() { subscriber(s, w, routers[i%len(routers)], i, stop) })
	}
	faults.Go(func() { s.injectFaults(routers, stop) })
	time.Sleep(time.Minute)
	close(stop)
	faults.Wait()
	subscribers.Wait()
	s.checkSettled(w, routers)
	for _, r := range routers {
		r.stop()
	}
	return w
}

// subscriber repeatedly creates and removes subscriptions.
func subscriber(s *sim, w *observer, r *simRouter, i int, stop chan struct{}) {
	for n := 0; ; n++ {
		select {
		case <-stop:
			return
		default:
		}
		time.Sleep(s.within(300 * time.Millisecond))
		address := w.address(s)
		in := &pb.OpenRequest{Identity: &pb.Identity{Owner: "anna", ContainerId: fmt.Sprint("c", i), LinkName: fmt.Sprint(n % 3)}, Address: address,
			Terminus: &pb.Terminus{Durable: 2, ExpiryPolicy: "never"}, Router: r.id.Router, Incarnation: r.id.Incarnation}
		began := time.Now()
		out, err := callMeta[*pb.OpenResponse](s, r.hub, in)
		if err != nil {
			s.t.Errorf("open %d.%d: %v", i, n, err)
			continue
		}
		w.subscribed(out.Sub, address)
		w.mu.Lock()
		w.latencies = append(w.latencies, time.Since(began))
		w.mu.Unlock()
		if _, ok := s.shards.cursor(out.Sub); !ok {
			s.t.Errorf("subscription %d was acknowledged without a cursor", out.Sub)
		}
		time.Sleep(s.within(3 * time.Second))
		missed := w.unsubscribing(out.Sub, address)
		if s.chance(2) {
			checkLossReported(s, w, r.hub, out.Sub, missed)
		}
		if err := send(s, r.hub, &pb.RemoveRequest{Sub: out.Sub, Owner: "anna", Gen: out.Gen}); err != nil {
			s.t.Errorf("remove %d: %v", out.Sub, err)
		}
	}
}

// checkLossReported checks that the publishes that bypassed a subscription eventually appear in its losses.
func checkLossReported(s *sim, w *observer, h *rpc.Hub, sub uint64, missed map[routerID]uint64) {
	if len(missed) == 0 {
		return
	}
	reported := s.eventually(func() bool {
		now, ok := s.nodes[0].machine.Subscription(sub)
		if !ok {
			s.t.Errorf("subscription %d is gone", sub)
			return true
		}
		for by, n := range missed {
			found := false
			for _, g := range now.Losses {
				found = found || (g.routerID == by && g.AtMost >= n)
			}
			if !found {
				return false
			}
		}
		return true
	})
	if !reported {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.unreported = append(w.unreported, fmt.Sprintf("subscription %d never learned of its loss: %v", sub, missed))
	}
}

// injectFaults pauses and partitions routers and changes leaders, until stop is closed.
func (s *sim) injectFaults(routers []*simRouter, stop chan struct{}) {
	for {
		select {
		case <-stop:
			return
		case <-time.After(s.within(1500 * time.Millisecond)):
		}
		r := routers[s.pick(len(routers))]
		n := s.nodes[s.pick(len(s.nodes))]
		s.mu.Lock()
		leader := s.leader
		s.mu.Unlock()
		switch s.pick(6) {
		case 0, 1: // SIGSTOP
			wake := time.Now().Add(s.within(4 * time.Second))
			r.post(func() { r.pausedUntil = wake })
		case 2: // a new leader, of which the old one learns late
			s.elect(n, s.within(time.Second))
		case 3: // a router stays with the old leader, because it cannot reach the new one
			if n != leader {
				s.fabric.Partition(r.id.Router, n.name)
				s.elect(n, s.within(1500*time.Millisecond))
				s.wg.Go(func() {
					time.Sleep(s.within(3 * time.Second))
					s.fabric.Heal(r.id.Router, n.name)
				})
			}
		case 4: // a router is partitioned from all nodes
			for _, n := range s.nodes {
				s.fabric.Blackhole(r.id.Router, n.name)
			}
			s.wg.Go(func() {
				time.Sleep(s.within(5 * time.Second))
				for _, n := range s.nodes {
					s.fabric.Heal(r.id.Router, n.name)
				}
			})
		case 5: // the same node is elected again
			s.elect(leader, 0)
		}
	}
}

// checkSettled checks that all removals finish and all routers converge.
func (s *sim) checkSettled(w *observer, routers []*simRouter) {
	m := s.nodes[0].machine
	s.until("all subscriptions and interests are removed", func() bool { return m.count() == 0 && len(m.listInterests()) == 0 })
	s.until("all shards are empty", func() bool {
		s.shards.mu.Lock()
		defer s.shards.mu.Unlock()
		return len(s.shards.cursors) == 0
	})
	s.until("all reports have arrived", func() bool {
		w.mu.Lock()
		defer w.mu.Unlock()
		return w.reportsStarted == w.reportsDelivered
	})
	// All faults have healed, so every router must agree with meta.
	for _, r := range routers {
		s.until(fmt.Sprintf("%v has a lease and no interests", r.id), func() bool {
			ok := make(chan bool)
			r.post(func() { ok <- time.Now().Before(r.lease) && len(r.interests) == 0 && r.epoch == m.Epoch() })
			return <-ok
		})
	}
	if got, want := dump(s.t, s.nodes[1].machine), dump(s.t, m); got != want {
		s.t.Errorf("replicas differ:\n%s\n%s", got, want)
	}
}

// Whatever happens to the routers and to meta's leader, no publish bypasses an acknowledged subscription at a router
// that has a lease. Publishes that bypass it at a router without a lease are reported.
func TestG02NoPublishBypassesAnAcknowledgedSubscription(t *testing.T) {
	for seed := range testenv.Seeds(6) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := runG02Simulation(t, seed, nil)
				for _, v := range append(w.violations, w.unreported...) {
					t.Error(v)
				}
				t.Logf("%d subscriptions; not stored: %d with a lease, %d without, of which %d bypassed a subscription; %d reports", w.subscriptions, w.withLease, w.withoutLease, w.bypassed, w.reportsStarted)
				if w.subscriptions < 50 || w.withLease == 0 || w.withoutLease == 0 {
					t.Error("the simulation exercised too little")
				}
			})
		})
	}
}

// TestG02FailsWithoutLeases shows that the simulation detects the failure that leases prevent.
func TestG02FailsWithoutLeases(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := runG02Simulation(t, 1, func(c *Config) { c.Unsafe.IgnoreLeases = true })
		if len(w.violations) == 0 {
			t.Error("no publish bypassed a subscription although leases were ignored, so the simulation proves nothing")
		}
		t.Logf("%d publishes bypassed a subscription, as expected; %d losses were not reported", len(w.violations), len(w.unreported))
	})
}
