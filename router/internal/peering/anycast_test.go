package peering_test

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

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/anycast"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// Each message reaches exactly one consumer, from any publisher on any node. Scarce credit causes no drops.
func TestAnycastDeliversEachMessageToExactlyOneConsumer(t *testing.T) {
	for name, d := range map[string]store.Distribution{"closest": store.Closest, "balanced": store.Balanced} {
		SimulateSubtest(t, name, func(t *testing.T) {
			routers := Start(t, WithJobs(d), WithJobs(d), WithJobs(d))
			var all []*JobWorker
			for _, r := range routers[:2] {
				for range 2 {
					all = append(all, StartWorker(t, Receiver(t, r, "jobs", 3), 0))
				}
			}
			Reaches(t, routers[0], "jobs", 3)
			Reaches(t, routers[1], "jobs", 3)
			Reaches(t, routers[2], "jobs", 2)
			const each = 500
			var wg sync.WaitGroup
			for i, r := range routers {
				for _, settled := range []bool{false, true} {
					o := &goamqp.SenderOptions{}
					if settled {
						o.SettlementMode = goamqp.SenderSettleModeSettled.Ptr()
					}
					s := Sender(t, r, "jobs", o)
					wg.Go(func() {
						var receipts []goamqp.SendReceipt
						for n := range each {
							if settled {
								if err := s.Send(Background(t),
									goamqp.NewMessage(fmt.Appendf(nil, "%d %v %d", i, settled, n)), nil); err != nil {
									t.Error(err)
									return
								}
								continue
							}
							receipt, err := s.SendWithReceipt(Background(t),
								goamqp.NewMessage(fmt.Appendf(nil, "%d %v %d", i, settled, n)), nil)
							if err != nil {
								t.Error(err)
								return
							}
							receipts = append(receipts, receipt)
						}
						for _, receipt := range receipts {
							if state, err := receipt.Wait(Background(t)); err != nil {
								t.Error(err)
							} else if _, ok := state.(*goamqp.StateAccepted); !ok {
								t.Errorf("got %T, want accepted", state)
							}
						}
					})
				}
			}
			wg.Wait()
			Eventually(t, "all jobs are processed", func() bool {
				n := 0
				for _, w := range all {
					n += w.Count()
				}
				return n >= 6*each
			})
			seen := map[string]int{}
			for _, w := range all {
				if w.Count() == 0 {
					t.Error("one consumer received no job")
				}
				for _, m := range w.Got {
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
				x := anycast.At(r.Forwarder.Table.Find("jobs"))
				Eventually(t, "no job is in flight", func() bool {
					waiting, _ := x.Backlog()
					return x.TestingState().Unsettled == 0 && waiting == 0
				})
			}
		})
	}
}

// With the closest distribution, remote consumers get messages only if the publisher's node has no consumer.
func TestClosestPrefersALocalConsumer(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, WithJobs(store.Closest), WithJobs(store.Closest))
		near := Receiver(t, routers[0], "jobs", 100)
		waitForCredit(t, routers[0], "jobs")
		local, remote := StartWorker(t, near, 0), StartWorker(t, Receiver(t, routers[1], "jobs", 100), 0)
		Reaches(t, routers[0], "jobs", 2)
		s := Sender(t, routers[0], "jobs", nil)
		PublishAll(t, s, 50, 10)
		if local.Count() != 50 || remote.Count() != 0 {
			t.Errorf("got %d local and %d remote deliveries, want 50 and 0", local.Count(), remote.Count())
		}
		local.Stop()
		if err := near.Close(Background(t)); err != nil {
			t.Fatal(err)
		}
		Reaches(t, routers[0], "jobs", 1)
		PublishAll(t, s, 50, 10)
		if remote.Count() != 50 {
			t.Errorf("got %d remote deliveries, want 50", remote.Count())
		}
	})
}

// A consumer that does not settle its messages gets fewer than one that settles each at once.
func TestBalancedGivesASlowConsumerFewerJobs(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const jobs = 100
		routers := Start(t, WithJobs(store.Balanced), WithJobs(store.Balanced))
		slow, fast := Receiver(t, routers[0], "jobs", jobs), Receiver(t, routers[1], "jobs", jobs)
		for _, r := range routers {
			waitForCredit(t, r, "jobs")
		}
		Reaches(t, routers[0], "jobs", 2)
		s, unsettled := Sender(t, routers[0], "jobs", nil), 0
		for i := range jobs {
			receipts := PublishJobs(t, s, i, i+1)
			var m *goamqp.Message
			Eventually(t, "a consumer has the job", func() bool {
				m = fast.Prefetched()
				return m != nil || slow.Prefetched() != nil
			})
			if m == nil {
				unsettled++
				continue
			}
			if err := fast.AcceptMessage(Background(t), m); err != nil {
				t.Fatal(err)
			}
			WantAllAccepted(t, receipts)
		}
		if settled := jobs - unsettled; unsettled == 0 || settled < 2*unsettled {
			t.Errorf("the slow consumer got %d jobs, the fast one %d", unsettled, settled)
		}
	})
}

// waitForCredit waits until the router has received credit on its only link to the address.
func waitForCredit(t *testing.T, r *Router, address string) {
	t.Helper()
	Eventually(t, "the consumer has credit", func() bool { return LinkOn(t, r, address).Credit > 0 })
}

// Without consumers, publishers have no credit. Messages still waiting when the last consumer detaches are released.
func TestAnycastWithoutConsumersWithholdsCreditAndReleasesJobs(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, WithJobs(store.Closest), WithJobs(store.Closest))
		s := Sender(t, routers[0], "jobs", nil)
		short, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		if _, err := s.SendWithReceipt(short, goamqp.NewMessage([]byte("x")), nil); err == nil || short.Err() == nil {
			t.Fatalf("send without consumers = %v, want a timeout", err)
		}
		if receipt, err := Sender(t, routers[0], "", nil).SendWithReceipt(Background(t), AddressedTo("jobs", "x"), nil); err != nil {
			t.Fatal(err)
		} else if state, _ := receipt.Wait(Background(t)); fmt.Sprintf("%T", state) != "*encoding.StateReleased" {
			t.Errorf("anonymous relay: got %T, want released", state)
		}
		for _, r := range routers { // a local consumer, then a remote one
			rcv := Receiver(t, r, "jobs", -1)
			Reaches(t, routers[0], "jobs", 1) // the publisher still has its earlier credit
			if err := rcv.IssueCredit(2); err != nil {
				t.Fatal(err)
			}
			var receipts []goamqp.SendReceipt
			for range 10 {
				receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("x")), nil)
				if err != nil {
					t.Fatal(err)
				}
				receipts = append(receipts, receipt)
			}
			for i, settle := range []func(*goamqp.Message) error{
				func(m *goamqp.Message) error { return rcv.RejectMessage(Background(t), m, nil) },
				func(m *goamqp.Message) error { return rcv.ReleaseMessage(Background(t), m) },
			} {
				m, err := rcv.Receive(Background(t), nil)
				if err != nil {
					t.Fatal(err)
				}
				if err := settle(m); err != nil {
					t.Fatal(err)
				}
				want := [...]string{"*encoding.StateRejected", "*encoding.StateReleased"}[i]
				if state, err := receipts[i].Wait(Background(t)); err != nil || fmt.Sprintf("%T", state) != want {
					t.Errorf("got %T, %v, want %s", state, err, want)
				}
			}
			if err := rcv.Close(Background(t)); err != nil {
				t.Fatal(err)
			}
			for _, receipt := range receipts[2:] {
				if state, err := receipt.Wait(Background(t)); err != nil || fmt.Sprintf("%T", state) != "*encoding.StateReleased" {
					t.Errorf("waiting message: got %T, %v, want released", state, err)
				}
			}
			Eventually(t, "all credit is withheld", func() bool {
				all, _, _ := routers[0].Links(router.Filter{Address: "jobs"}, 0, router.LinkPosition{}, 10)
				i := slices.IndexFunc(all, func(l router.LinkInfo) bool { return l.Publisher() })
				return all[i].Withheld == uint32(routers[0].Config.LinkCredit)
			})
		}
	})
}

// The publisher gets the consumer's outcome unchanged, from any node.
func TestAnycastPublisherGetsTheConsumersOutcomeUnchanged(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, WithJobs(store.Balanced), WithJobs(store.Balanced))
		s := Sender(t, routers[0], "jobs", nil)
		for _, r := range routers {
			rcv := Receiver(t, r, "jobs", 10)
			Reaches(t, routers[0], "jobs", 1)
			info := map[string]any{"why": "test"}
			for _, test := range []struct {
				settle func(*goamqp.Message) error
				want   goamqp.DeliveryState
			}{
				{func(m *goamqp.Message) error { return rcv.ModifyMessage(Background(t), m, nil) }, &goamqp.StateModified{}},
				{func(m *goamqp.Message) error {
					return rcv.ModifyMessage(Background(t), m,
						&goamqp.ModifyMessageOptions{UndeliverableHere: true, Annotations: goamqp.Annotations{"x-opt-tried": "here"}})
				}, &goamqp.StateModified{UndeliverableHere: true, MessageAnnotations: goamqp.Annotations{"x-opt-tried": "here"}}},
				{func(m *goamqp.Message) error {
					return rcv.ModifyMessage(Background(t), m, &goamqp.ModifyMessageOptions{DeliveryFailed: true})
				}, &goamqp.StateModified{DeliveryFailed: true}},
				{func(m *goamqp.Message) error { return rcv.ReleaseMessage(Background(t), m) }, &goamqp.StateReleased{}},
				{func(m *goamqp.Message) error {
					return rcv.RejectMessage(Background(t), m, &goamqp.Error{Condition: "test:no", Info: info})
				}, &goamqp.StateRejected{Error: &goamqp.Error{Condition: "test:no", Info: info}}},
			} {
				receipt := PublishJobs(t, s, 0, 1)[0]
				if err := test.settle(receiveJob(t, rcv)); err != nil {
					t.Fatal(err)
				}
				if got, err := receipt.Wait(Background(t)); err != nil || !reflect.DeepEqual(got, test.want) {
					t.Errorf("node %s: got %T %+v, %v, want %+v", r.Config.Node, got, got, err, test.want)
				}
			}
			if err := rcv.Close(Background(t)); err != nil {
				t.Fatal(err)
			}
			Reaches(t, routers[0], "jobs", 0)
		}
	})
}

// The attach response reports move for anycast and copy for multicast (AMQP 1.0 §3.5.2), whatever the client
// requested.
func TestAttachReportsDistributionMode(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, WithJobs(store.Closest))[0]
		for address, want := range map[string]amqp.Symbol{"jobs": amqp.DistributionMove, "news": amqp.DistributionCopy} {
			w := DialRaw(t, r, amqp.RoleReceiver, address, 10)
			if a, _ := NextFrame[*amqp.Attach](w); a.Source.DistributionMode != want {
				t.Errorf("%s: unexpected distribution mode %q", address, a.Source.DistributionMode)
			}
		}
	})
}

// A delivery that is lost or settled without a state gets the default outcome from the attach response (AMQP 1.0
// §3.5.3).
func TestDeliveryWithoutAnOutcomeGetsTheDefaultOutcome(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		policy := func(c *router.Config) {
			c.Store = &FakeStore{Distributions: map[string]store.Distribution{"jobs": store.Closest}, IsEndToEnd: true}
		}
		routers := Start(t, policy, policy)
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
					w := DialRawSource(t, r, amqp.RoleReceiver, &amqp.Source{Address: address, DefaultOutcome: test.def}, 10)
					if a, _ := NextFrame[*amqp.Attach](w); a.Source.DefaultOutcome != test.def {
						t.Errorf("%s: unexpected default outcome %v in the attach response", name, a.Source.DefaultOutcome)
					}
					Reaches(t, routers[0], address, 1)
					receipt := PublishJobs(t, Sender(t, routers[0], address, nil), 0, 1)[0]
					NextFrame[*amqp.Transfer](w)
					if !test.lost {
						w.Write(&amqp.Disposition{Role: amqp.RoleReceiver, Settled: true})
					} else {
						w.Nc.Close()
					}
					if got, err := receipt.Wait(Background(t)); err != nil || !reflect.DeepEqual(got, test.want) {
						t.Errorf("%s on node %s, %s: unexpected outcome %T %+v, %v", address, r.Config.Node, name, got, got, err)
					}
					w.Nc.Close()
					Reaches(t, routers[0], address, 0)
				}
			}
		}
	})
}

// An anycast address refuses durable subscriptions.
func TestAnycastRefusesDurableSubscriptions(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, WithJobs(store.Balanced))[0]
		_, err := Session(t, r).NewReceiver(Background(t), "jobs",
			&goamqp.ReceiverOptions{SourceExpiryPolicy: goamqp.ExpiryPolicyNever, SourceDurability: goamqp.DurabilityUnsettledState})
		var e *goamqp.Error
		if !errors.As(err, &e) || e.Condition != goamqp.ErrCondNotAllowed {
			t.Errorf("got %v", err)
		}
	})
}

// A policy change applies to addresses that are in use.
func TestPolicyChangeAppliesToAddressesInUse(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Distributions: map[string]store.Distribution{}}
		r := Start(t, WithStore(st))[0]
		all := []*JobWorker{StartWorker(t, Receiver(t, r, "jobs", 10), 0), StartWorker(t, Receiver(t, r, "jobs", 10), 0)}
		Reaches(t, r, "jobs", 2)
		s := Sender(t, r, "jobs", nil)
		total := func() int { return all[0].Count() + all[1].Count() }
		for _, x := range []struct {
			d    store.Distribution
			want int
		}{{store.Multicast, 20}, {store.Balanced, 30}, {store.Closest, 40}, {store.Multicast, 60}} {
			st.Mu.Lock()
			st.Distributions["jobs"] = x.d
			st.Mu.Unlock()
			st.PolicyChanged()
			PublishAll(t, s, 10, 1)
			Eventually(t, fmt.Sprint(x.want, " copies"), func() bool { return total() == x.want })
		}
	})
}

// A publisher that attached while the address was a topic must notice the first consumer of the balanced address.
func TestPublisherGetsCreditAfterItsTopicBecomesBalanced(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{}
		r := Start(t, func(c *router.Config) {
			c.Store = st
			c.LinkCredit = 10
		})[0]
		s := Sender(t, r, "jobs", nil)
		st.Mu.Lock()
		st.Distributions = map[string]store.Distribution{"jobs": store.Balanced}
		st.Mu.Unlock()
		st.PolicyChanged()
		r.Forwarder.Publishers.PressureChanged() // withholds the credit, because there is no consumer
		synctest.Wait()

		worker := StartWorker(t, Receiver(t, r, "jobs", 10), 0)
		Reaches(t, r, "jobs", 1)
		PublishAll(t, s, 30, 1)
		Eventually(t, "the worker has all jobs", func() bool { return worker.Count() == 30 })
	})
}

// While an address changes from multicast to anycast, each message reaches either all consumers or exactly one.
func TestChangeFromMulticastToAnycastDuplicatesNoJob(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		stores := []*FakeStore{{}, {}, {}}
		routers := Start(t, WithStore(stores[0]), WithStore(stores[1]), WithStore(stores[2]))
		var workers []*JobWorker
		for _, r := range routers[1:] {
			for range 2 {
				workers = append(workers, StartWorker(t, Receiver(t, r, "jobs", 10), 0))
			}
		}
		Reaches(t, routers[0], "jobs", 2)
		changes := func(i int) {
			stores[i].Mu.Lock()
			stores[i].Distributions = map[string]store.Distribution{"jobs": store.Balanced}
			stores[i].Mu.Unlock()
			stores[i].PolicyChanged()
		}
		count := func() (n int) {
			for _, w := range workers {
				n += w.Count()
			}
			return n
		}
		s := Sender(t, routers[0], "jobs", nil)
		changes(1)
		changes(2)

		// The publisher's node decides, whatever the others believe.
		WantAllAccepted(t, PublishJobs(t, s, 0, 1))
		Eventually(t, "all consumers have the first job", func() bool { return count() == len(workers) })
		changes(0)
		WantAllAccepted(t, PublishJobs(t, s, 1, 11))
		if n := count() - len(workers); n != 10 {
			t.Errorf("consumers received %d further jobs, want 10", n)
		}
	})
}

// A node that still treats an anycast address as multicast does not deliver the job, so a consumer elsewhere gets it.
func TestJobSkipsNodeWithStalePolicy(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		jobs := map[string]store.Distribution{"jobs": store.Balanced}
		routers := Start(t, WithStore(&FakeStore{Distributions: jobs}), Plain, WithStore(&FakeStore{Distributions: jobs}))
		var unaware []*JobWorker
		for range 2 {
			unaware = append(unaware, StartWorker(t, Receiver(t, routers[1], "jobs", 10), 0))
		}
		worker := StartWorker(t, Receiver(t, routers[2], "jobs", 10), 0)
		Reaches(t, routers[0], "jobs", 2)
		WantAllAccepted(t, PublishJobs(t, Sender(t, routers[0], "jobs", nil), 0, 10))
		if got := worker.Count(); got != 10 || unaware[0].Count()+unaware[1].Count() > 0 {
			t.Errorf("the worker received %d jobs and the subscribers %d and %d, want 10, 0 and 0", got, unaware[0].Count(), unaware[1].Count())
		}
	})
}

// Idle consumers get equal shares, however they are spread over the publisher's node, other nodes and edges.
func TestBalancedSharesByConsumer(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, WithJobs(store.Balanced), WithJobs(store.Balanced), WithJobs(store.Balanced))
		a, b, c := routers[0], routers[1], routers[2]
		edge := StartEdge(t, "e", nil, c)
		var workers []*JobWorker
		for _, r := range []*Router{a, a, b, c, c, c, edge, edge, edge, edge, edge, edge} {
			workers = append(workers, StartWorker(t, Receiver(t, r, "jobs", 500), 0))
		}
		Eventually(t, "a knows the numbers of consumers", func() bool {
			at := a.Forwarder.Table.Find("jobs").Targets().Locations
			return len(at) == 2 && at[0].Consumers+at[1].Consumers == 10
		})
		s := Sender(t, a, "jobs", nil)
		const share = 20
		for range share * len(workers) {
			Send(t, s, "job")
		}
		for i, w := range workers {
			if n := w.Count(); n < share*3/4 || n > share*5/4 {
				t.Errorf("consumer %d got %d jobs, want about %d", i, n, share)
			}
		}
	})
}
