package peering_test

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/mesh"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// line returns the links of a chain of n nodes, in which each node connects to the previous one.
func line(n int) (links [][2]int) {
	for i := 1; i < n; i++ {
		links = append(links, [2]int{i, i - 1})
	}
	return links
}

// Multicast, anycast, temporary addresses and large messages all work across a chain of four nodes.
func TestMessagesOfEveryKindCrossAChainOfNodes(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, _ := Network(t, 4, line(4), func(c *router.Config) {
			c.Store = &FakeStore{Distributions: map[string]store.Distribution{"jobs": store.Balanced}}
		})
		first, last := routers[0], routers[3]
		for _, x := range []struct{ from, to *Router }{{first, last}, {last, first}} {
			r := Receiver(t, x.to, "news", 10)
			Reaches(t, x.from, "news", 1)
			s := Sender(t, x.from, "news", nil)
			receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("hello")), nil)
			if err != nil {
				t.Fatal(err)
			}
			if err := r.AcceptMessage(Background(t), Receive(t, r)); err != nil {
				t.Fatal(err)
			}
			if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
				t.Errorf("got %T, %v, want accepted", state, err)
			}
			r.Close(Background(t))
			Reaches(t, x.from, "news", 0)
		}

		worker := Receiver(t, last, "jobs", 10)
		Reaches(t, first, "jobs", 1)
		receipts := PublishJobs(t, Sender(t, first, "jobs", nil), 0, 5)
		for range 5 {
			if err := worker.AcceptMessage(Background(t), Receive(t, worker)); err != nil {
				t.Fatal(err)
			}
		}
		WantAllAccepted(t, receipts)

		reply := TemporaryReceiver(t, Session(t, first))
		answers := Sender(t, last, reply.Address(), nil)
		if err := answers.Send(Background(t), goamqp.NewMessage([]byte("answer")), &goamqp.SendOptions{Settled: true}); err != nil {
			t.Fatal(err)
		}
		if m := Receive(t, reply); Text(m) != "answer" {
			t.Errorf("got %s", Text(m))
		}

		big := Receiver(t, last, "big", 1)
		Reaches(t, first, "big", 1)
		body := make([]byte, 8<<20)
		sent := make(chan error, 1)
		go func() {
			sent <- Sender(t, first, "big", nil).Send(Background(t), goamqp.NewMessage(body), nil)
		}()
		m := Receive(t, big)
		if len(m.GetData()) != len(body) {
			t.Errorf("got %d bytes, want %d", len(m.GetData()), len(body))
		}
		if err := big.AcceptMessage(Background(t), m); err != nil {
			t.Fatal(err)
		}
		if err := <-sent; err != nil {
			t.Error(err)
		}
	})
}

// Both ends of a link use the higher of the connector's and the listener's cost.
func TestLinkCostIsTheHigherOfBothEnds(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		for _, x := range []struct{ listener, connector, want uint32 }{{7, 3, 7}, {3, 7, 7}, {0, 3, 3}} {
			l := Listen(t)
			routers := Start(t, func(c *router.Config) { c.Peers, c.MoreNodes = nil, []router.Listener{{Listener: l, Cost: x.listener}} },
				func(c *router.Config) {
					c.Peers, c.Connectors = nil, []router.Connector{{Address: l.Addr().String(), Cost: x.connector}}
				})
			for i, r := range routers {
				other := routers[1-i].Config.Node
				Eventually(t, "the nodes are neighbors", func() bool { _, cost := r.Path(r.Config.Node, other); return cost > 0 })
				if _, cost := r.Path(r.Config.Node, other); cost != uint64(x.want) {
					t.Errorf("listener cost %d, connector cost %d: %s has cost %d, want the higher", x.listener, x.connector, r.Config.Node, cost)
				}
			}
		}
	})
}

// When one link of a ring is cut, traffic takes the other path and every message in flight gets an outcome.
func TestRingHeals(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		release := map[string]bool{}
		for i := range 4 {
			release[fmt.Sprint("news", i)] = true // release messages while no subscriber is reachable
		}
		routers, cuts := Network(t, 4, append(line(4), [2]int{0, 3}), func(c *router.Config) { c.Store = &FakeStore{Release: release} })
		for round, from := range routers {
			to := routers[(round+1)%4]
			address := fmt.Sprint("news", round)
			adjacent := func() bool {
				next, _, _ := Topology(from).Next(to.Config.Node)
				return next == to.Config.Node && DestinationCount(from, address) == 1
			}
			r := Receiver(t, to, address, 1000)
			Eventually(t, "the nodes are neighbors", adjacent)
			s := Sender(t, from, address, nil)
			const count = 300
			done, cut := make(chan struct{}), make(chan struct{})
			cutOnce := sync.OnceFunc(func() {
				cuts.Set(to, from, true) // to dialled this connection
				close(cut)
			})
			go func() {
				defer close(done)
				for n := 0; n < count; {
					if n == count/2 {
						<-cut // messages are accepted on enqueue, so the publisher could finish before the cut
					}
					if Is[*goamqp.StateAccepted](Send(t, s, fmt.Sprint(n))) {
						n++
					}
				}
			}()
			for last := -1; last < count-1; {
				m := Receive(t, r)
				var i int
				if _, err := fmt.Sscan(Text(m), &i); err != nil || i < last {
					t.Fatalf("got %q after %d", Text(m), last)
				}
				if last = i; i == 10 {
					cutOnce()
				}
				if err := r.AcceptMessage(Background(t), m); err != nil {
					t.Fatal(err)
				}
			}
			<-done
			if next, _, _ := Topology(from).Next(to.Config.Node); next == to.Config.Node {
				t.Errorf("round %d: the route still uses the cut link", round)
			}
			cuts.Set(to, from, false)
			Eventually(t, "the nodes are neighbors again", adjacent)
		}
	})
}

// A silent peer is eventually forgotten unless it is in the configuration.
func TestUnconfiguredPeersAreForgotten(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain, Plain)[0]
		r.Peers.Testing().Add("stranger")
		r.Peers.Testing().ForgetUnknown(time.Now())
		if !r.Peers.Knows("stranger") {
			t.Error("the peer was forgotten too early")
		}
		r.Peers.Testing().ForgetUnknown(time.Now().Add(2 * mesh.ForgetAfter))
		if r.Peers.Knows("stranger") || !r.Peers.Knows("b") {
			t.Errorf("known peers = %v, want only b", r.Connected())
		}
	})
}

// Two nodes reconnect even if each forgets the other while the connection is being restored.
func TestPeerReconnectsWhileBeingForgotten(t *testing.T) {
	testenv.Slow(t)
	Simulate(t, func(t *testing.T) {
		routers, cuts := Network(t, 2, line(2), func(c *router.Config) {
			c.Store = &FakeStore{Release: map[string]bool{"news": true, "to-a": true, "to-b": true}}
		})
		a, b := routers[0], routers[1]
		receivers := []*goamqp.Receiver{Receiver(t, a, "news", 100), Receiver(t, b, "news", 100)}
		Receiver(t, a, "to-a", 100)
		Receiver(t, b, "to-b", 100)
		probes := []*goamqp.Sender{Sender(t, b, "to-a", nil), Sender(t, a, "to-b", nil)}
		rng := testenv.Rand(0)
		for round := range 5 {
			cuts.Set(b, a, true)
			time.Sleep(time.Duration(rng.IntN(5000)) * time.Microsecond)
			var forget sync.WaitGroup
			for _, r := range []*Router{a, b} {
				rng := testenv.Rand(rng.Uint64())
				other := b.Config.Node
				if r == b {
					other = a.Config.Node
				}
				forget.Go(func() {
					for range 100 {
						r.Peers.Testing().Forget(other)
						time.Sleep(time.Duration(rng.IntN(1000)) * time.Microsecond)
					}
				})
			}
			time.Sleep(time.Duration(rng.IntN(5000)) * time.Microsecond)
			cuts.Set(b, a, false)
			forget.Wait()
			// A router remembers remote subscribers while their route is down, so reaches alone does not prove a route.
			for _, probe := range probes {
				Eventually(t, "the route is back", func() bool {
					_, accepted := Send(t, probe, "probe").(*goamqp.StateAccepted)
					return accepted
				})
			}
			for _, r := range routers {
				Reaches(t, r, "news", 2)
				s := Sender(t, r, "news", nil)
				if err := s.Send(Background(t), goamqp.NewMessage(fmt.Append(nil, r.Config.Node, round)),
					&goamqp.SendOptions{Settled: true}); err != nil {
					t.Fatal(err)
				}
				for _, x := range receivers {
					if m := Receive(t, x); Text(m) != fmt.Sprint(r.Config.Node, round) {
						t.Fatalf("unexpected message %s in round %d", Text(m), round)
					}
				}
			}
		}
	})
}

// Across a network, closest picks the nearest consumer. Balanced spreads jobs over consumers, not over nodes.
func TestAnycastFollowsDistanceAndConsumerCountAcrossHops(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, _ := Network(t, 3, line(3), func(c *router.Config) {
			c.Store = &FakeStore{Distributions: map[string]store.Distribution{"near": store.Closest, "even": store.Balanced}}
			c.Testing.NearTimeout = Timeout
		})
		a, b, c := routers[0], routers[1], routers[2]
		far, near := Receiver(t, c, "near", 100), Receiver(t, b, "near", 100)
		waitForCredit(t, b, "near")
		Reaches(t, a, "near", 2)
		receipts := PublishJobs(t, Sender(t, a, "near", nil), 0, 10)
		for range receipts {
			if err := near.AcceptMessage(Background(t), Receive(t, near)); err != nil {
				t.Fatal(err)
			}
		}
		if m := far.Prefetched(); m != nil {
			t.Errorf("the distant consumer received %s", Text(m))
		}

		one := Receiver(t, b, "even", 1000)
		var many []*goamqp.Receiver
		for range 4 {
			many = append(many, Receiver(t, c, "even", 1000))
		}
		Eventually(t, "a knows c's consumer count", func() bool {
			x := a.Forwarder.Table.Find("even")
			return x != nil && slices.Contains(x.Targets().Locations, table.Location{Cost: 2, Consumers: 4})
		})
		const jobs = 100
		s := Sender(t, a, "even", nil)
		// A consumer that settles early gets more jobs, so receive all of them before accepting any.
		given := func(receivers ...*goamqp.Receiver) (each []int) {
			each, got := make([]int, len(receivers)), make([][]*goamqp.Message, len(receivers))
			Eventually(t, "all jobs are received", func() bool {
				all := 0
				for i, r := range receivers {
					for m := r.Prefetched(); m != nil; m = r.Prefetched() {
						got[i] = append(got[i], m)
					}
					each[i] = len(got[i])
					all += each[i]
				}
				return all == jobs
			})
			for i, r := range receivers {
				for _, m := range got[i] {
					if err := r.AcceptMessage(Background(t), m); err != nil {
						t.Fatal(err)
					}
				}
			}
			return each
		}
		// A router requests credit only if a job arrives while its probe is outstanding.
		for _, r := range routers {
			AddLatency(r.Config.Nodes, time.Millisecond)
		}
		PublishJobs(t, s, 0, jobs)
		Eventually(t, "both nodes have granted enough credit", func() bool {
			x := anycast.At(a.Forwarder.Table.Find("even"))
			reported := 0
			for _, credit := range x.TestingState().Credit {
				if credit > jobs {
					reported++
				}
			}
			return reported == 2
		})
		given(append(many, one)...)
		Eventually(t, "all jobs are settled", func() bool {
			x := anycast.At(a.Forwarder.Table.Find("even"))
			return x.TestingState().Unsettled == 0
		})
		PublishJobs(t, s, 0, jobs)
		each := given(append([]*goamqp.Receiver{one}, many...)...)
		if each[0] < jobs/10 || each[0] > jobs*3/10 {
			t.Errorf("%d jobs were split %d, want about a fifth for the first consumer", jobs, each)
		}
	})
}

// A near consumer that is slow, but not slow enough to time out, does not keep jobs from an idle distant one.
func TestSlowNearConsumerDoesNotHoardJobs(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers, _ := Network(t, 3, line(3), WithJobs(store.Closest))
		slow := StartWorker(t, Receiver(t, routers[1], "jobs", 1), anycast.NearTimeout/2)
		Reaches(t, routers[0], "jobs", 1)
		receipts := PublishJobs(t, Sender(t, routers[0], "jobs", nil), 0, 50)
		Eventually(t, "the slow consumer is working", func() bool { return slow.Count() >= 3 })
		idle := StartWorker(t, Receiver(t, routers[2], "jobs", 10), 0)
		WantAllAccepted(t, receipts)
		if s, i := slow.Count(), idle.Count(); i < s {
			t.Errorf("the slow consumer processed %d jobs and the idle one only %d", s, i)
		}
	})
}

// A saturated 160 kbit/s link loses no messages and does not trip the idle timeout.
func TestSlowLinkStaysUp(t *testing.T) {
	testenv.Slow(t)
	for name, joined := range map[string]func(t *testing.T, change func(*router.Config)) []*Router{
		"connector": func(t *testing.T, change func(*router.Config)) []*Router {
			routers, _ := Network(t, 2, line(2), change)
			return routers
		},
		"cluster": func(t *testing.T, change func(*router.Config)) []*Router { return Start(t, change, change) },
	} {
		SimulateSubtest(t, name, func(t *testing.T) {
			routers := joined(t, func(c *router.Config) {
				c.PeerIdleTimeout = 2 * time.Second
				dial := c.DialNode
				c.DialNode = func(ctx context.Context, p router.Peer) (net.Conn, error) {
					nc, err := dial(ctx, p)
					if err == nil {
						nc = Throttle(nc, 20)
					}
					return nc, err
				}
			})
			a, b := routers[0], routers[1]
			r := Receiver(t, b, "news", 1000)
			Reaches(t, a, "news", 1)
			near := func() mesh.Link { return PeerOf(a, "b").MeshLink }
			Eventually(t, "the nodes are neighbors", func() bool { return near() != 0 })
			before := near()
			s := Sender(t, a, "news", nil)
			const count = 3
			for i := range count {
				if err := SendAsync(s, fmt.Sprintf("%d %s", i, make([]byte, 100_000)), true); err != nil {
					t.Fatal(err)
				}
			}
			for i := range count {
				var n int
				if _, err := fmt.Sscan(Text(Receive(t, r)), &n); err != nil || n != i {
					t.Fatalf("got message %d, want %d", n, i)
				}
			}
			if near() != before {
				t.Error("the connection was lost")
			}
		})
	}
}
