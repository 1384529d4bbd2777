package router

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/anycast"
)

// withJobs sets the distribution of the address "jobs".
func withJobs(d store.Distribution) func(*Config) {
	return func(c *Config) { c.Store = &fakeStore{distribution: map[string]store.Distribution{"jobs": d}} } // one store per node
}

// A jobWorker accepts every message it receives and records its body.
type jobWorker struct {
	mu   sync.Mutex
	got  []string
	stop context.CancelFunc
	done chan struct{}
}

func startWorker(t *testing.T, rcv *goamqp.Receiver, each time.Duration) *jobWorker {
	ctx, cancel := context.WithCancel(context.Background())
	w := &jobWorker{stop: cancel, done: make(chan struct{})}
	go func() {
		defer close(w.done)
		for {
			m, err := rcv.Receive(ctx, nil)
			if err != nil {
				return
			}
			time.Sleep(each)
			w.mu.Lock()
			w.got = append(w.got, string(m.GetData()))
			w.mu.Unlock()
			if err := rcv.AcceptMessage(ctx, m); err != nil {
				return
			}
		}
	}()
	t.Cleanup(func() { cancel(); <-w.done })
	return w
}

func (w *jobWorker) count() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.got)
}

// Each message reaches exactly one consumer, from any publisher on any node. Scarce credit causes no drops.
func TestAnycastDeliversEachMessageToExactlyOneConsumer(t *testing.T) {
	for name, d := range map[string]store.Distribution{"closest": store.Closest, "balanced": store.Balanced} {
		simulateSubtest(t, name, func(t *testing.T) {
			routers := start(t, withJobs(d), withJobs(d), withJobs(d))
			var all []*jobWorker
			for _, r := range routers[:2] {
				for range 2 {
					all = append(all, startWorker(t, receiver(t, r, "jobs", 3), 0))
				}
			}
			reaches(t, routers[0], "jobs", 3)
			reaches(t, routers[1], "jobs", 3)
			reaches(t, routers[2], "jobs", 2)
			const each = 500
			var wg sync.WaitGroup
			for i, r := range routers {
				for _, settled := range []bool{false, true} {
					o := &goamqp.SenderOptions{}
					if settled {
						o.SettlementMode = goamqp.SenderSettleModeSettled.Ptr()
					}
					s := sender(t, r, "jobs", o)
					wg.Go(func() {
						var receipts []goamqp.SendReceipt
						for n := range each {
							if settled {
								if err := s.Send(background(t),
									goamqp.NewMessage(fmt.Appendf(nil, "%d %v %d", i, settled, n)), nil); err != nil {
									t.Error(err)
									return
								}
								continue
							}
							receipt, err := s.SendWithReceipt(background(t),
								goamqp.NewMessage(fmt.Appendf(nil, "%d %v %d", i, settled, n)), nil)
							if err != nil {
								t.Error(err)
								return
							}
							receipts = append(receipts, receipt)
						}
						for _, receipt := range receipts {
							if state, err := receipt.Wait(background(t)); err != nil {
								t.Error(err)
							} else if _, ok := state.(*goamqp.StateAccepted); !ok {
								t.Errorf("got %T, want accepted", state)
							}
						}
					})
				}
			}
			wg.Wait()
			eventually(t, "all jobs are processed", func() bool {
				n := 0
				for _, w := range all {
					n += w.count()
				}
				return n >= 6*each
			})
			seen := map[string]int{}
			for _, w := range all {
				if w.count() == 0 {
					t.Error("one consumer received no job")
				}
				for _, m := range w.got {
					seen[m]++
				}
			}
			for m, n := range seen {
				if n != 1 {
					t.Errorf("%q was delivered %d times, want 1", m, n)
				}
			}
			if len(seen) != 6*each {
				t.Errorf("got %d messages, want %d", len(seen), 6*each)
			}
			for _, r := range routers {
				x := anycast.At(r.fwd.Table.Find("jobs"))
				eventually(t, "no job is in flight", func() bool {
					waiting, _ := x.Backlog()
					return x.TestingState().Unsettled == 0 && waiting == 0
				})
			}
		})
	}
}

// With the closest distribution, remote consumers get messages only if the publisher's node has no consumer.
func TestClosestPrefersALocalConsumer(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers := start(t, withJobs(store.Closest), withJobs(store.Closest))
		near := receiver(t, routers[0], "jobs", 100)
		waitForCredit(t, routers[0], "jobs")
		local, remote := startWorker(t, near, 0), startWorker(t, receiver(t, routers[1], "jobs", 100), 0)
		reaches(t, routers[0], "jobs", 2)
		s := sender(t, routers[0], "jobs", nil)
		publishAll(t, s, 50, 10)
		if local.count() != 50 || remote.count() != 0 {
			t.Errorf("got %d local and %d remote deliveries, want 50 and 0", local.count(), remote.count())
		}
		local.stop()
		if err := near.Close(background(t)); err != nil {
			t.Fatal(err)
		}
		reaches(t, routers[0], "jobs", 1)
		publishAll(t, s, 50, 10)
		if remote.count() != 50 {
			t.Errorf("got %d remote deliveries, want 50", remote.count())
		}
	})
}

// A consumer that does not settle its messages gets fewer than one that settles each at once.
func TestBalancedGivesASlowConsumerFewerJobs(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const jobs = 100
		routers := start(t, withJobs(store.Balanced), withJobs(store.Balanced))
		slow, fast := receiver(t, routers[0], "jobs", jobs), receiver(t, routers[1], "jobs", jobs)
		for _, r := range routers {
			waitForCredit(t, r, "jobs")
		}
		reaches(t, routers[0], "jobs", 2)
		s, unsettled := sender(t, routers[0], "jobs", nil), 0
		for i := range jobs {
			receipts := publishJobs(t, s, i, i+1)
			var m *goamqp.Message
			eventually(t, "a consumer has the job", func() bool {
				m = fast.Prefetched()
				return m != nil || slow.Prefetched() != nil
			})
			if m == nil {
				unsettled++
				continue
			}
			if err := fast.AcceptMessage(background(t), m); err != nil {
				t.Fatal(err)
			}
			wantAllAccepted(t, receipts)
		}
		if settled := jobs - unsettled; unsettled == 0 || settled < 2*unsettled {
			t.Errorf("the slow consumer got %d jobs, the fast one %d", unsettled, settled)
		}
	})
}

// waitForCredit waits until the router has received credit on its only link to the address.
func waitForCredit(t *testing.T, r *Router, address string) {
	t.Helper()
	eventually(t, "the consumer has credit", func() bool { return linkOn(t, r, address).Credit > 0 })
}

// Without consumers, publishers have no credit. Messages still waiting when the last consumer detaches are released.
func TestAnycastWithoutConsumersWithholdsCreditAndReleasesJobs(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers := start(t, withJobs(store.Closest), withJobs(store.Closest))
		s := sender(t, routers[0], "jobs", nil)
		short, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		if _, err := s.SendWithReceipt(short, goamqp.NewMessage([]byte("x")), nil); err == nil || short.Err() == nil {
			t.Fatalf("send without consumers = %v, want a timeout", err)
		}
		if receipt, err := sender(t, routers[0], "", nil).SendWithReceipt(background(t), to("jobs", "x"), nil); err != nil {
			t.Fatal(err)
		} else if state, _ := receipt.Wait(background(t)); fmt.Sprintf("%T", state) != "*encoding.StateReleased" {
			t.Errorf("anonymous relay: got %T, want released", state)
		}
		for _, r := range routers { // a local consumer, then a remote one
			rcv := receiver(t, r, "jobs", -1)
			reaches(t, routers[0], "jobs", 1) // the publisher still has its earlier credit
			if err := rcv.IssueCredit(2); err != nil {
				t.Fatal(err)
			}
			var receipts []goamqp.SendReceipt
			for range 10 {
				receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte("x")), nil)
				if err != nil {
					t.Fatal(err)
				}
				receipts = append(receipts, receipt)
			}
			for i, settle := range []func(*goamqp.Message) error{
				func(m *goamqp.Message) error { return rcv.RejectMessage(background(t), m, nil) },
				func(m *goamqp.Message) error { return rcv.ReleaseMessage(background(t), m) },
			} {
				m, err := rcv.Receive(background(t), nil)
				if err != nil {
					t.Fatal(err)
				}
				if err := settle(m); err != nil {
					t.Fatal(err)
				}
				want := [...]string{"*encoding.StateRejected", "*encoding.StateReleased"}[i]
				if state, err := receipts[i].Wait(background(t)); err != nil || fmt.Sprintf("%T", state) != want {
					t.Errorf("got %T, %v, want %s", state, err, want)
				}
			}
			if err := rcv.Close(background(t)); err != nil {
				t.Fatal(err)
			}
			for _, receipt := range receipts[2:] {
				if state, err := receipt.Wait(background(t)); err != nil || fmt.Sprintf("%T", state) != "*encoding.StateReleased" {
					t.Errorf("waiting message: got %T, %v, want released", state, err)
				}
			}
			eventually(t, "all credit is withheld", func() bool {
				all, _, _ := routers[0].Links(Filter{Address: "jobs"}, 0, LinkPosition{}, 10)
				i := slices.IndexFunc(all, func(l LinkInfo) bool { return l.Publisher() })
				return all[i].Withheld == uint32(routers[0].cfg.LinkCredit)
			})
		}
	})
}

// The publisher gets the consumer's outcome unchanged, from any node.
func TestAnycastPublisherGetsTheConsumersOutcomeUnchanged(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers := start(t, withJobs(store.Balanced), withJobs(store.Balanced))
		s := sender(t, routers[0], "jobs", nil)
		for _, r := range routers {
			rcv := receiver(t, r, "jobs", 10)
			reaches(t, routers[0], "jobs", 1)
			info := map[string]any{"why": "test"}
			for _, test := range []struct {
				settle func(*goamqp.Message) error
				want   goamqp.DeliveryState
			}{
				{func(m *goamqp.Message) error { return rcv.ModifyMessage(background(t), m, nil) }, &goamqp.StateModified{}},
				{func(m *goamqp.Message) error {
					return rcv.ModifyMessage(background(t), m,
						&goamqp.ModifyMessageOptions{UndeliverableHere: true, Annotations: goamqp.Annotations{"x-opt-tried": "here"}})
				}, &goamqp.StateModified{UndeliverableHere: true, MessageAnnotations: goamqp.Annotations{"x-opt-tried": "here"}}},
				{func(m *goamqp.Message) error {
					return rcv.ModifyMessage(background(t), m, &goamqp.ModifyMessageOptions{DeliveryFailed: true})
				}, &goamqp.StateModified{DeliveryFailed: true}},
				{func(m *goamqp.Message) error { return rcv.ReleaseMessage(background(t), m) }, &goamqp.StateReleased{}},
				{func(m *goamqp.Message) error {
					return rcv.RejectMessage(background(t), m, &goamqp.Error{Condition: "test:no", Info: info})
				}, &goamqp.StateRejected{Error: &goamqp.Error{Condition: "test:no", Info: info}}},
			} {
				receipt := publishJobs(t, s, 0, 1)[0]
				if err := test.settle(receiveJob(t, rcv)); err != nil {
					t.Fatal(err)
				}
				if got, err := receipt.Wait(background(t)); err != nil || !reflect.DeepEqual(got, test.want) {
					t.Errorf("node %s: got %T %+v, %v, want %+v", r.cfg.Node, got, got, err, test.want)
				}
			}
			if err := rcv.Close(background(t)); err != nil {
				t.Fatal(err)
			}
			reaches(t, routers[0], "jobs", 0)
		}
	})
}

// The attach response reports move for anycast and copy for multicast (AMQP 1.0 §3.5.2), whatever the client
// requested.
func TestAttachReportsDistributionMode(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, withJobs(store.Closest))[0]
		for address, want := range map[string]amqp.Symbol{"jobs": amqp.DistributionMove, "news": amqp.DistributionCopy} {
			w := dialRaw(t, r, amqp.RoleReceiver, address, 10)
			if a, _ := next[*amqp.Attach](w); a.Source.DistributionMode != want {
				t.Errorf("%s: unexpected distribution mode %q", address, a.Source.DistributionMode)
			}
		}
	})
}

// A delivery that is lost or settled without a state gets the default outcome from the attach response (AMQP 1.0
// §3.5.3).
func TestDeliveryWithoutAnOutcomeGetsTheDefaultOutcome(t *testing.T) {
	simulate(t, func(t *testing.T) {
		policy := func(c *Config) {
			c.Store = &fakeStore{distribution: map[string]store.Distribution{"jobs": store.Closest}, endToEnd: true}
		}
		routers := start(t, policy, policy)
		for _, address := range []string{"jobs", "news"} {
			for _, r := range routers {
				for name, test := range map[string]struct {
					def  amqp.DeliveryState
					lost bool
					want goamqp.DeliveryState
				}{
					"none":           {nil, false, &goamqp.StateAccepted{}},
					"none, lost":     {nil, true, &goamqp.StateModified{DeliveryFailed: true}},
					"released":       {amqp.Released{}, false, &goamqp.StateReleased{}},
					"released, lost": {amqp.Released{}, true, &goamqp.StateReleased{}},
					"rejected":       {amqp.Rejected{}, false, &goamqp.StateRejected{}},
				} {
					w := dialRawSource(t, r, amqp.RoleReceiver, &amqp.Source{Address: address, DefaultOutcome: test.def}, 10)
					if a, _ := next[*amqp.Attach](w); a.Source.DefaultOutcome != test.def {
						t.Errorf("%s: unexpected default outcome %v in the attach response", name, a.Source.DefaultOutcome)
					}
					reaches(t, routers[0], address, 1)
					receipt := publishJobs(t, sender(t, routers[0], address, nil), 0, 1)[0]
					next[*amqp.Transfer](w)
					if !test.lost {
						w.write(&amqp.Disposition{Role: amqp.RoleReceiver, Settled: true})
					} else {
						w.nc.Close()
					}
					if got, err := receipt.Wait(background(t)); err != nil || !reflect.DeepEqual(got, test.want) {
						t.Errorf("%s on node %s, %s: unexpected outcome %T %+v, %v", address, r.cfg.Node, name, got, got, err)
					}
					w.nc.Close()
					reaches(t, routers[0], address, 0)
				}
			}
		}
	})
}

// An anycast address refuses durable subscriptions.
func TestAnycastRefusesDurableSubscriptions(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, withJobs(store.Balanced))[0]
		_, err := session(t, r).NewReceiver(background(t), "jobs",
			&goamqp.ReceiverOptions{SourceExpiryPolicy: goamqp.ExpiryPolicyNever, SourceDurability: goamqp.DurabilityUnsettledState})
		var e *goamqp.Error
		if !errors.As(err, &e) || e.Condition != goamqp.ErrCondNotAllowed {
			t.Errorf("got %v", err)
		}
	})
}

// A policy change applies to addresses that are in use.
func TestPolicyChangeAppliesToAddressesInUse(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &fakeStore{distribution: map[string]store.Distribution{}}
		r := start(t, withStore(st))[0]
		all := []*jobWorker{startWorker(t, receiver(t, r, "jobs", 10), 0), startWorker(t, receiver(t, r, "jobs", 10), 0)}
		reaches(t, r, "jobs", 2)
		s := sender(t, r, "jobs", nil)
		total := func() int { return all[0].count() + all[1].count() }
		for _, x := range []struct {
			d    store.Distribution
			want int
		}{{store.Multicast, 20}, {store.Balanced, 30}, {store.Closest, 40}, {store.Multicast, 60}} {
			st.mu.Lock()
			st.distribution["jobs"] = x.d
			st.mu.Unlock()
			st.policyChanged()
			publishAll(t, s, 10, 1)
			eventually(t, fmt.Sprint(x.want, " copies"), func() bool { return total() == x.want })
		}
	})
}

// A publisher that attached while the address was a topic must notice the first consumer of the balanced address.
func TestPublisherGetsCreditAfterItsTopicBecomesBalanced(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &fakeStore{}
		r := start(t, func(c *Config) {
			c.Store = st
			c.LinkCredit = 10
		})[0]
		s := sender(t, r, "jobs", nil)
		st.mu.Lock()
		st.distribution = map[string]store.Distribution{"jobs": store.Balanced}
		st.mu.Unlock()
		st.policyChanged()
		r.fwd.Publishers.PressureChanged() // withholds the credit, because there is no consumer
		synctest.Wait()

		worker := startWorker(t, receiver(t, r, "jobs", 10), 0)
		reaches(t, r, "jobs", 1)
		publishAll(t, s, 30, 1)
		eventually(t, "the worker has all jobs", func() bool { return worker.count() == 30 })
	})
}

// While an address changes from multicast to anycast, each message reaches either all consumers or exactly one.
func TestChangeFromMulticastToAnycastDuplicatesNoJob(t *testing.T) {
	simulate(t, func(t *testing.T) {
		stores := []*fakeStore{{}, {}, {}}
		routers := start(t, withStore(stores[0]), withStore(stores[1]), withStore(stores[2]))
		var workers []*jobWorker
		for _, r := range routers[1:] {
			for range 2 {
				workers = append(workers, startWorker(t, receiver(t, r, "jobs", 10), 0))
			}
		}
		reaches(t, routers[0], "jobs", 2)
		changes := func(i int) {
			stores[i].mu.Lock()
			stores[i].distribution = map[string]store.Distribution{"jobs": store.Balanced}
			stores[i].mu.Unlock()
			stores[i].policyChanged()
		}
		count := func() (n int) {
			for _, w := range workers {
				n += w.count()
			}
			return n
		}
		s := sender(t, routers[0], "jobs", nil)
		changes(1)
		changes(2)

		// The publisher's node decides, whatever the others believe.
		wantAllAccepted(t, publishJobs(t, s, 0, 1))
		eventually(t, "all consumers have the first job", func() bool { return count() == len(workers) })
		changes(0)
		wantAllAccepted(t, publishJobs(t, s, 1, 11))
		if n := count() - len(workers); n != 10 {
			t.Errorf("consumers received %d further jobs, want 10", n)
		}
	})
}

// A node that still treats an anycast address as multicast does not deliver the job, so a consumer elsewhere gets it.
func TestJobSkipsNodeWithStalePolicy(t *testing.T) {
	simulate(t, func(t *testing.T) {
		jobs := map[string]store.Distribution{"jobs": store.Balanced}
		routers := start(t, withStore(&fakeStore{distribution: jobs}), plain, withStore(&fakeStore{distribution: jobs}))
		var unaware []*jobWorker
		for range 2 {
			unaware = append(unaware, startWorker(t, receiver(t, routers[1], "jobs", 10), 0))
		}
		worker := startWorker(t, receiver(t, routers[2], "jobs", 10), 0)
		reaches(t, routers[0], "jobs", 2)
		wantAllAccepted(t, publishJobs(t, sender(t, routers[0], "jobs", nil), 0, 10))
		if got := worker.count(); got != 10 || unaware[0].count()+unaware[1].count() > 0 {
			t.Errorf("the worker received %d jobs and the subscribers %d and %d, want 10, 0 and 0", got, unaware[0].count(), unaware[1].count())
		}
	})
}

// Idle consumers get equal shares, however they are spread over the publisher's node, other nodes and edges.
func TestBalancedSharesByConsumer(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers := start(t, withJobs(store.Balanced), withJobs(store.Balanced), withJobs(store.Balanced))
		a, b, c := routers[0], routers[1], routers[2]
		edge := startEdge(t, "e", nil, c)
		var workers []*jobWorker
		for _, r := range []*Router{a, a, b, c, c, c, edge, edge, edge, edge, edge, edge} {
			workers = append(workers, startWorker(t, receiver(t, r, "jobs", 500), 0))
		}
		eventually(t, "a knows the numbers of consumers", func() bool {
			at := a.fwd.Table.Find("jobs").Targets().Locations
			return len(at) == 2 && at[0].Consumers+at[1].Consumers == 10
		})
		s := sender(t, a, "jobs", nil)
		const share = 20
		for range share * len(workers) {
			send(t, s, "job")
		}
		for i, w := range workers {
			if n := w.count(); n < share*3/4 || n > share*5/4 {
				t.Errorf("consumer %d got %d jobs, want about %d", i, n, share)
			}
		}
	})
}
