package peering_test

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// In a chain of four nodes, every subscriber gets each message and every link carries it once.
func TestG05EachLinkCarriesAMessageOnce(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, _ := Network(t, 4, line(4), Plain)
		var receivers []*goamqp.Receiver
		for _, r := range routers {
			receivers = append(receivers, Receiver(t, r, "news", 200))
		}
		for _, r := range routers {
			Reaches(t, r, "news", 4)
		}
		const count = 100
		s := Sender(t, routers[0], "news", nil)
		for i := range count {
			receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte(fmt.Sprint(i))), nil)
			if err != nil {
				t.Fatal(err)
			}
			for _, r := range receivers {
				m := Receive(t, r)
				if Text(m) != fmt.Sprint(i) {
					t.Fatalf("got %s, want %d", Text(m), i)
				}
				if err := r.AcceptMessage(Background(t), m); err != nil {
					t.Fatal(err)
				}
			}
			if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
				t.Errorf("message %d: got %T, %v, want accepted", i, state, err)
			}
		}
		for i, r := range routers {
			want := 2 * count // one for its client and one for the next node
			if i == 3 {
				want = count
			}
			if got := CopiesSent(t, want, r); got != want {
				t.Errorf("node %s sent %v copies of %d messages, want %d", r.Config.Node, got, count, want)
			}
		}
	})
}

// Redundant paths add no copies: each message costs one per other node and one per subscriber, from any publisher.
func TestG05RedundantPathsAddNoCopies(t *testing.T) {
	const size, count = 5, 20
	ring, all := append(line(size), [2]int{0, size - 1}), [][2]int(nil)
	for i := range size {
		for j := range i {
			all = append(all, [2]int{i, j})
		}
	}
	for name, links := range map[string][][2]int{"ring": ring, "full mesh": all} {
		SimulateSubtest(t, name, func(t *testing.T) {
			routers, _ := Network(t, size, links, Plain)
			var receivers []*goamqp.Receiver
			for _, r := range routers {
				receivers = append(receivers, Receiver(t, r, "news", size*count))
			}
			for _, r := range routers {
				Reaches(t, r, "news", size)
				Eventually(t, "the topology has every link", func() bool {
					n := 0
					for _, x := range r.Nodes() {
						n += len(x.Neighbors)
					}
					return n == 2*len(links)
				})
			}
			for i, r := range routers {
				s := Sender(t, r, "news", nil)
				for n := range count {
					if err := SendAsync(s, fmt.Sprint(i, n), true); err != nil {
						t.Fatal(err)
					}
				}
				for n := range count {
					for _, r := range receivers {
						if m := Receive(t, r); Text(m) != fmt.Sprint(i, n) {
							t.Fatalf("got %s, want %d %d", Text(m), i, n)
						}
					}
				}
			}
			const want = size * count * (size + size - 1)
			if copies := CopiesSent(t, want, routers...); copies != want {
				t.Errorf("got %v copies, want %d", copies, want)
			}
		})
	}
}

// Connections in a full mesh fail and recover at random under load. No message is duplicated or reordered, and every
// accepted message reached a subscriber.
func TestG05RedundantPathsNeverDuplicate(t *testing.T) {
	for _, size := range []int{3, 5} {
		SimulateSubtest(t, fmt.Sprint(size, " nodes"), func(t *testing.T) {
			var links [][2]int
			for i := range size {
				for j := range i {
					links = append(links, [2]int{i, j})
				}
			}
			routers, cuts := Network(t, size, links, func(c *router.Config) { c.Store = &FakeStore{Release: map[string]bool{"news": true}} })
			seen := make([]map[string]int, size)
			accepted := map[string]bool{} // by any subscriber
			var mu sync.Mutex
			ctx, stop := context.WithCancel(context.Background())
			var readers sync.WaitGroup
			for i, r := range routers {
				seen[i] = map[string]int{}
				rcv := Receiver(t, r, "news", 1000)
				readers.Go(func() {
					last := map[string]int{} // by publisher
					for {
						m, err := rcv.Receive(ctx, nil)
						if err != nil {
							return
						}
						from, number, _ := strings.Cut(Text(m), ": ")
						if n, err := strconv.Atoi(number); err == nil {
							if before, some := last[from]; some && n < before {
								t.Errorf("node %d got %q after %d", i, Text(m), before)
							}
							last[from] = n
						}
						mu.Lock()
						seen[i][Text(m)]++
						accepted[Text(m)] = true
						mu.Unlock()
						if err := rcv.AcceptMessage(context.Background(), m); err != nil {
							t.Error(err)
						}
					}
				})
			}
			for _, r := range routers {
				Reaches(t, r, "news", size)
			}
			publish, end := context.WithCancel(context.Background())
			var publishers sync.WaitGroup
			reported := make([][]string, size) // messages whose publishers got the accepted outcome
			for i, r := range routers {
				settled, unsettled := Sender(t, r, "news", nil), Sender(t, r, "news", nil)
				publishers.Go(func() {
					for n := 0; publish.Err() == nil; n++ {
						if err := settled.Send(context.Background(), goamqp.NewMessage(fmt.Appendf(nil, "settled %d: %d", i, n)),
							&goamqp.SendOptions{Settled: true}); err != nil {
							t.Error(err)
							return
						}
						time.Sleep(time.Millisecond)
					}
				})
				publishers.Go(func() {
					for n := 0; publish.Err() == nil; n++ {
						name := fmt.Sprintf("unsettled %d: %d", i, n)
						if Is[*goamqp.StateAccepted](Send(t, unsettled, name)) {
							reported[i] = append(reported[i], name)
						}
						time.Sleep(time.Millisecond)
					}
				})
			}
			rng := testenv.Rand(0)
			for range 15 {
				l := links[rng.IntN(len(links))]
				cuts.Set(routers[l[0]], routers[l[1]], true)
				time.Sleep(time.Duration(rng.IntN(60_000)) * time.Microsecond)
				if rng.IntN(2) == 0 {
					for _, l := range links {
						cuts.Set(routers[l[0]], routers[l[1]], false)
					}
				}
			}
			for _, l := range links {
				cuts.Set(routers[l[0]], routers[l[1]], false)
			}
			for _, r := range routers {
				Reaches(t, r, "news", size)
			}
			end()
			publishers.Wait()
			// A router may not have noticed the last cut yet, so a message can still be lost.
			prober, probes := Sender(t, routers[0], "news", nil), []string(nil)
			Eventually(t, "a message reaches every node", func() bool {
				probe := fmt.Sprint("probe: ", len(probes))
				probes = append(probes, probe)
				Send(t, prober, probe)
				mu.Lock()
				defer mu.Unlock()
				return slices.ContainsFunc(probes, func(probe string) bool {
					return !slices.ContainsFunc(seen, func(got map[string]int) bool { return got[probe] == 0 })
				})
			})
			stop()
			readers.Wait()
			total := 0
			for i, all := range seen {
				for name, n := range all {
					if total += n; n > 1 {
						t.Errorf("node %d got %q %d times", i, name, n)
					}
				}
			}
			for _, names := range reported {
				for _, name := range names {
					if !accepted[name] {
						t.Errorf("%q was accepted but reached no subscriber", name)
					}
				}
			}
			t.Logf("%d deliveries of %d messages", total, len(accepted))
		})
	}
}

// A node that connects learns all of a peer's subscriptions, however many there are.
func TestConnectingNodeLearnsAllOfAPeersManySubscriptions(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Build(t, Plain, Plain)
		const addresses = 50_000
		for i := range addresses {
			routers[1].Peers.SetInterest(fmt.Sprintf("<&>.%050d", i), 1)
		}
		Run(t, routers)
		for _, i := range []int{0, addresses / 2, addresses - 1} {
			Reaches(t, routers[0], fmt.Sprintf("<&>.%050d", i), 1)
		}
	})
}
