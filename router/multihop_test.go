package router

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// line returns the links of a chain of n nodes, in which each node connects to the previous one.
func line(n int) (links [][2]int) {
	for i := 1; i < n; i++ {
		links = append(links, [2]int{i, i - 1})
	}
	return links
}

// A cutter closes connections and refuses new ones. Its maps are keyed by the dialing node and the dialed address.
type cutter struct {
	mu    sync.Mutex
	cut   map[[2]string]bool
	conns map[[2]string][]net.Conn
}

func (c *cutter) dialer(from string) func(context.Context, Peer) (net.Conn, error) {
	return func(ctx context.Context, p Peer) (net.Conn, error) {
		c.mu.Lock()
		defer c.mu.Unlock()
		k := [2]string{from, p.Address}
		if c.cut[k] {
			return nil, fmt.Errorf("%s is cut off", p.Address)
		}
		nc, err := dialPeer(ctx, p)
		if err == nil {
			c.conns[k] = append(c.conns[k], nc)
		}
		return nc, err
	}
}

func (c *cutter) set(from, to *Router, cut bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	k := [2]string{from.cfg.Node, to.cfg.Nodes.Addr().String()}
	if c.cut[k] = cut; cut {
		for _, nc := range c.conns[k] {
			nc.Close()
		}
		delete(c.conns, k)
	}
}

// network starts n routers joined only by connectors. Each link is a pair of indexes: the dialer, then the listener.
func network(t *testing.T, n int, links [][2]int, change func(*Config)) ([]*Router, *cutter) {
	t.Helper()
	c := &cutter{cut: map[[2]string]bool{}, conns: map[[2]string][]net.Conn{}}
	addresses := make([]string, n)
	changes := make([]func(*Config), n)
	for i := range changes {
		changes[i] = func(cfg *Config) {
			if i == 0 { // all listeners exist by now
				for _, p := range cfg.Peers {
					addresses[p.Name[0]-'a'] = p.Address
				}
				addresses[0] = cfg.Nodes.Addr().String()
			}
			cfg.Peers, cfg.DialNode = nil, c.dialer(cfg.Node)
			for _, l := range links {
				if l[0] == i {
					cfg.Connectors = append(cfg.Connectors, Connector{Address: addresses[l[1]], Cost: 1})
				}
			}
			change(cfg)
		}
	}
	routers := start(t, changes...)
	// With redundant links, the routers can converge before the last link is up.
	eventually(t, "every link is in the topology", func() bool {
		for _, l := range links {
			from, to := routers[l[0]], routers[l[1]]
			if topology(from).Neighbors(from.cfg.Node)[to.cfg.Node] == 0 {
				return false
			}
		}
		return converged(routers)
	})
	return routers, c
}

// Multicast, anycast, temporary addresses and large messages all work across a chain of four nodes.
func TestMessagesOfEveryKindCrossAChainOfNodes(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, _ := network(t, 4, line(4), func(c *Config) {
			c.Store = &fakeStore{distribution: map[string]store.Distribution{"jobs": store.Balanced}}
		})
		first, last := routers[0], routers[3]
		for _, x := range []struct{ from, to *Router }{{first, last}, {last, first}} {
			r := receiver(t, x.to, "news", 10)
			reaches(t, x.from, "news", 1)
			s := sender(t, x.from, "news", nil)
			receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte("hello")), nil)
			if err != nil {
				t.Fatal(err)
			}
			if err := r.AcceptMessage(background(t), receive(t, r)); err != nil {
				t.Fatal(err)
			}
			if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateAccepted](state) {
				t.Errorf("got %T, %v, want accepted", state, err)
			}
			r.Close(background(t))
			reaches(t, x.from, "news", 0)
		}

		worker := receiver(t, last, "jobs", 10)
		reaches(t, first, "jobs", 1)
		receipts := publishJobs(t, sender(t, first, "jobs", nil), 0, 5)
		for range 5 {
			if err := worker.AcceptMessage(background(t), receive(t, worker)); err != nil {
				t.Fatal(err)
			}
		}
		wantAllAccepted(t, receipts)

		reply := temporaryReceiver(t, session(t, first))
		answers := sender(t, last, reply.Address(), nil)
		if err := answers.Send(background(t), goamqp.NewMessage([]byte("answer")), &goamqp.SendOptions{Settled: true}); err != nil {
			t.Fatal(err)
		}
		if m := receive(t, reply); text(m) != "answer" {
			t.Errorf("got %s", text(m))
		}

		big := receiver(t, last, "big", 1)
		reaches(t, first, "big", 1)
		body := make([]byte, 8<<20)
		sent := make(chan error, 1)
		go func() {
			sent <- sender(t, first, "big", nil).Send(background(t), goamqp.NewMessage(body), nil)
		}()
		m := receive(t, big)
		if len(m.GetData()) != len(body) {
			t.Errorf("got %d bytes, want %d", len(m.GetData()), len(body))
		}
		if err := big.AcceptMessage(background(t), m); err != nil {
			t.Fatal(err)
		}
		if err := <-sent; err != nil {
			t.Error(err)
		}
	})
}

// Both ends of a link use the higher of the connector's and the listener's cost.
func TestLinkCostIsTheHigherOfBothEnds(t *testing.T) {
	simulate(t, func(t *testing.T) {
		for _, x := range []struct{ listener, connector, want uint32 }{{7, 3, 7}, {3, 7, 7}, {0, 3, 3}} {
			l := listen(t)
			routers := start(t, func(c *Config) { c.Peers, c.MoreNodes = nil, []Listener{{l, x.listener}} },
				func(c *Config) {
					c.Peers, c.Connectors = nil, []Connector{{Address: l.Addr().String(), Cost: x.connector}}
				})
			for i, r := range routers {
				other := routers[1-i].cfg.Node
				eventually(t, "the nodes are neighbors", func() bool { _, cost := r.Path(r.cfg.Node, other); return cost > 0 })
				if _, cost := r.Path(r.cfg.Node, other); cost != uint64(x.want) {
					t.Errorf("listener cost %d, connector cost %d: %s has cost %d, want the higher", x.listener, x.connector, r.cfg.Node, cost)
				}
			}
		}
	})
}

// When one link of a ring is cut, traffic takes the other path and every message in flight gets an outcome.
func TestRingHeals(t *testing.T) {
	simulate(t, func(t *testing.T) {
		release := map[string]bool{}
		for i := range 4 {
			release[fmt.Sprint("news", i)] = true // release messages while no subscriber is reachable
		}
		routers, cuts := network(t, 4, append(line(4), [2]int{0, 3}), func(c *Config) { c.Store = &fakeStore{release: release} })
		for round, from := range routers {
			to := routers[(round+1)%4]
			address := fmt.Sprint("news", round)
			adjacent := func() bool {
				next, _, _ := topology(from).Next(to.cfg.Node)
				return next == to.cfg.Node && destinationCount(from, address) == 1
			}
			r := receiver(t, to, address, 1000)
			eventually(t, "the nodes are neighbors", adjacent)
			s := sender(t, from, address, nil)
			const count = 300
			done, cut := make(chan struct{}), make(chan struct{})
			cutOnce := sync.OnceFunc(func() {
				cuts.set(to, from, true) // to dialled this connection
				close(cut)
			})
			go func() {
				defer close(done)
				for n := 0; n < count; {
					if n == count/2 {
						<-cut // messages are accepted on enqueue, so the publisher could finish before the cut
					}
					if is[*goamqp.StateAccepted](send(t, s, fmt.Sprint(n))) {
						n++
					}
				}
			}()
			for last := -1; last < count-1; {
				m := receive(t, r)
				var i int
				if _, err := fmt.Sscan(text(m), &i); err != nil || i < last {
					t.Fatalf("got %q after %d", text(m), last)
				}
				if last = i; i == 10 {
					cutOnce()
				}
				if err := r.AcceptMessage(background(t), m); err != nil {
					t.Fatal(err)
				}
			}
			<-done
			if next, _, _ := topology(from).Next(to.cfg.Node); next == to.cfg.Node {
				t.Errorf("round %d: the route still uses the cut link", round)
			}
			cuts.set(to, from, false)
			eventually(t, "the nodes are neighbors again", adjacent)
		}
	})
}

// A silent peer is eventually forgotten unless it is in the configuration.
func TestUnconfiguredPeersAreForgotten(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, plain, plain)[0]
		r.peers.Testing().Add("stranger")
		r.peers.Testing().ForgetUnknown(time.Now())
		if !r.peers.Knows("stranger") {
			t.Error("the peer was forgotten too early")
		}
		r.peers.Testing().ForgetUnknown(time.Now().Add(2 * mesh.ForgetAfter))
		if r.peers.Knows("stranger") || !r.peers.Knows("b") {
			t.Errorf("known peers = %v, want only b", r.Connected())
		}
	})
}

// Two nodes reconnect even if each forgets the other while the connection is being restored.
func TestPeerReconnectsWhileBeingForgotten(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, cuts := network(t, 2, line(2), func(c *Config) {
			c.Store = &fakeStore{release: map[string]bool{"news": true, "to-a": true, "to-b": true}}
		})
		a, b := routers[0], routers[1]
		receivers := []*goamqp.Receiver{receiver(t, a, "news", 100), receiver(t, b, "news", 100)}
		receiver(t, a, "to-a", 100)
		receiver(t, b, "to-b", 100)
		probes := []*goamqp.Sender{sender(t, b, "to-a", nil), sender(t, a, "to-b", nil)}
		rng := testenv.Rand(0)
		for round := range 5 {
			cuts.set(b, a, true)
			time.Sleep(time.Duration(rng.IntN(5000)) * time.Microsecond)
			var forget sync.WaitGroup
			for _, r := range []*Router{a, b} {
				rng := testenv.Rand(rng.Uint64())
				other := b.cfg.Node
				if r == b {
					other = a.cfg.Node
				}
				forget.Go(func() {
					for range 100 {
						r.peers.Testing().Forget(other)
						time.Sleep(time.Duration(rng.IntN(1000)) * time.Microsecond)
					}
				})
			}
			time.Sleep(time.Duration(rng.IntN(5000)) * time.Microsecond)
			cuts.set(b, a, false)
			forget.Wait()
			// A router remembers remote subscribers while their route is down, so reaches alone does not prove a route.
			for _, probe := range probes {
				eventually(t, "the route is back", func() bool {
					_, accepted := send(t, probe, "probe").(*goamqp.StateAccepted)
					return accepted
				})
			}
			for _, r := range routers {
				reaches(t, r, "news", 2)
				s := sender(t, r, "news", nil)
				if err := s.Send(background(t), goamqp.NewMessage(fmt.Append(nil, r.cfg.Node, round)),
					&goamqp.SendOptions{Settled: true}); err != nil {
					t.Fatal(err)
				}
				for _, x := range receivers {
					if m := receive(t, x); text(m) != fmt.Sprint(r.cfg.Node, round) {
						t.Fatalf("unexpected message %s in round %d", text(m), round)
					}
				}
			}
		}
	})
}

// Across a network, closest picks the nearest consumer. Balanced spreads jobs over consumers, not over nodes.
func TestAnycastFollowsDistanceAndConsumerCountAcrossHops(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, _ := network(t, 3, line(3), func(c *Config) {
			c.Store = &fakeStore{distribution: map[string]store.Distribution{"near": store.Closest, "even": store.Balanced}}
			c.nearTimeout = testTimeout
		})
		a, b, c := routers[0], routers[1], routers[2]
		far, near := receiver(t, c, "near", 100), receiver(t, b, "near", 100)
		waitForCredit(t, b, "near")
		reaches(t, a, "near", 2)
		receipts := publishJobs(t, sender(t, a, "near", nil), 0, 10)
		for range receipts {
			if err := near.AcceptMessage(background(t), receive(t, near)); err != nil {
				t.Fatal(err)
			}
		}
		if m := far.Prefetched(); m != nil {
			t.Errorf("the distant consumer received %s", text(m))
		}

		one := receiver(t, b, "even", 1000)
		var many []*goamqp.Receiver
		for range 4 {
			many = append(many, receiver(t, c, "even", 1000))
		}
		eventually(t, "a knows c's consumer count", func() bool {
			x := a.fwd.Table.Find("even")
			return x != nil && slices.Contains(x.Targets().Locations, table.Location{Cost: 2, Consumers: 4})
		})
		const jobs = 100
		s := sender(t, a, "even", nil)
		// A consumer that settles early gets more jobs, so receive all of them before accepting any.
		given := func(receivers ...*goamqp.Receiver) (each []int) {
			each, got := make([]int, len(receivers)), make([][]*goamqp.Message, len(receivers))
			eventually(t, "all jobs are received", func() bool {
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
					if err := r.AcceptMessage(background(t), m); err != nil {
						t.Fatal(err)
					}
				}
			}
			return each
		}
		// A router requests credit only if a job arrives while its probe is outstanding.
		for _, r := range routers {
			addLatency(r.cfg.Nodes, time.Millisecond)
		}
		publishJobs(t, s, 0, jobs)
		eventually(t, "both nodes have granted enough credit", func() bool {
			x := anycast.At(a.fwd.Table.Find("even"))
			reported := 0
			for _, credit := range x.TestingState().Credit {
				if credit > jobs {
					reported++
				}
			}
			return reported == 2
		})
		given(append(many, one)...)
		eventually(t, "all jobs are settled", func() bool {
			x := anycast.At(a.fwd.Table.Find("even"))
			return x.TestingState().Unsettled == 0
		})
		publishJobs(t, s, 0, jobs)
		each := given(append([]*goamqp.Receiver{one}, many...)...)
		if each[0] < jobs/10 || each[0] > jobs*3/10 {
			t.Errorf("%d jobs were split %d, want about a fifth for the first consumer", jobs, each)
		}
	})
}

// A near consumer that is slow, but not slow enough to time out, does not keep jobs from an idle distant one.
func TestSlowNearConsumerDoesNotHoardJobs(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers, _ := network(t, 3, line(3), withJobs(store.Closest))
		slow := startWorker(t, receiver(t, routers[1], "jobs", 1), anycast.NearTimeout/2)
		reaches(t, routers[0], "jobs", 1)
		receipts := publishJobs(t, sender(t, routers[0], "jobs", nil), 0, 50)
		eventually(t, "the slow consumer is working", func() bool { return slow.count() >= 3 })
		idle := startWorker(t, receiver(t, routers[2], "jobs", 10), 0)
		wantAllAccepted(t, receipts)
		if s, i := slow.count(), idle.count(); i < s {
			t.Errorf("the slow consumer processed %d jobs and the idle one only %d", s, i)
		}
	})
}

// A saturated 160 kbit/s link loses no messages and does not trip the idle timeout.
func TestSlowLinkStaysUp(t *testing.T) {
	for name, joined := range map[string]func(t *testing.T, change func(*Config)) []*Router{
		"connector": func(t *testing.T, change func(*Config)) []*Router {
			routers, _ := network(t, 2, line(2), change)
			return routers
		},
		"cluster": func(t *testing.T, change func(*Config)) []*Router { return start(t, change, change) },
	} {
		simulateSubtest(t, name, func(t *testing.T) {
			routers := joined(t, func(c *Config) {
				c.PeerIdleTimeout = 2 * time.Second
				dial := c.DialNode
				c.DialNode = func(ctx context.Context, p Peer) (net.Conn, error) {
					nc, err := dial(ctx, p)
					if err == nil {
						nc = throttle{20}.wrap(nc)
					}
					return nc, err
				}
			})
			a, b := routers[0], routers[1]
			r := receiver(t, b, "news", 1000)
			reaches(t, a, "news", 1)
			near := func() mesh.Link { return peerOf(a, "b").MeshLink }
			eventually(t, "the nodes are neighbors", func() bool { return near() != 0 })
			before := near()
			s := sender(t, a, "news", nil)
			const count = 3
			for i := range count {
				if err := sendAsync(s, fmt.Sprintf("%d %s", i, make([]byte, 100_000)), true); err != nil {
					t.Fatal(err)
				}
			}
			for i := range count {
				var n int
				if _, err := fmt.Sscan(text(receive(t, r)), &n); err != nil || n != i {
					t.Fatalf("got message %d, want %d", n, i)
				}
			}
			if near() != before {
				t.Error("the connection was lost")
			}
		})
	}
}
