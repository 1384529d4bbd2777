package peering_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/mesh"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// A costedLink is a connector from one router to another. It can be cut or silenced, and counts its bytes in both directions.
type costedLink struct {
	from, to string
	cost     uint32
	delay    time.Duration

	cut, silent atomic.Bool
	conn        atomic.Pointer[net.Conn]
	bytes       atomic.Int64
}

func (l *costedLink) String() string { return fmt.Sprintf("%s-%s (cost %d)", l.from, l.to, l.cost) }

func (l *costedLink) dial(ctx context.Context, address string) (net.Conn, error) {
	if l.cut.Load() {
		return nil, errors.New("the link is cut")
	}
	nc, err := DialListener(ctx, address)
	if err != nil {
		return nil, err
	}
	l.conn.Store(&nc)
	var delay latency
	delay.Store(int64(l.delay))
	return countingConn{Silenceable(delay.wrap(nc), &l.silent), &l.bytes}, nil
}

func (l *costedLink) disconnect() {
	l.cut.Store(true)
	(*l.conn.Load()).Close()
}

type countingConn struct {
	net.Conn
	bytes *atomic.Int64
}

func (c countingConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.bytes.Add(int64(n))
	return n, err
}

func (c countingConn) Write(b []byte) (int, error) {
	c.bytes.Add(int64(len(b)))
	return c.Conn.Write(b)
}

// A costedNetwork is a set of routers that are joined only by costedLinks.
type costedNetwork struct {
	t       *testing.T
	routers []*Router
	links   []*costedLink

	mu      sync.Mutex
	packets map[[2]string][]string // received, by sender and receiver
}

func startCosted(t *testing.T, size int, links ...*costedLink) *costedNetwork {
	n := &costedNetwork{t: t, links: links, packets: map[[2]string][]string{}}
	n.routers = Build(t, slices.Repeat([]func(*router.Config){func(c *router.Config) {
		WithJobs(store.Balanced)(c)
		addresses := map[string]string{}
		for _, p := range c.Peers {
			addresses[p.Name] = p.Address
		}
		c.Peers = nil
		for i, l := range links {
			if l.from == c.Node {
				c.Connectors = append(c.Connectors, router.Connector{Address: strconv.Itoa(i), Cost: l.cost})
			}
		}
		c.DialNode = func(ctx context.Context, p router.Peer) (net.Conn, error) {
			i, _ := strconv.Atoi(p.Address)
			return links[i].dial(ctx, addresses[links[i].to])
		}
	}}, size)...)
	for _, r := range n.routers {
		r.Network().Receive(func(from string, packet []byte) {
			n.mu.Lock()
			defer n.mu.Unlock()
			ends := [2]string{from, r.Config.Node}
			n.packets[ends] = append(n.packets[ends], string(packet))
		})
	}
	Run(t, n.routers)
	n.settle()
	return n
}

// settle waits until the topology has the cheapest working link of each pair of routers, and all connections have moved.
func (n *costedNetwork) settle() {
	n.t.Helper()
	want := map[[2]string]uint32{}
	for _, l := range n.links {
		ends := [2]string{min(l.from, l.to), max(l.from, l.to)}
		if !l.cut.Load() && (want[ends] == 0 || l.cost < want[ends]) {
			want[ends] = l.cost
		}
	}
	Eventually(n.t, "every connection takes its cheapest path", func() bool {
		time.Sleep(100 * time.Millisecond)
		topology := Topology(n.routers[0])
		for _, l := range n.links {
			cost := want[[2]string{min(l.from, l.to), max(l.from, l.to)}]
			if topology.Neighbors(l.from)[l.to] != cost || topology.Neighbors(l.to)[l.from] != cost {
				return false
			}
		}
		return Converged(n.routers)
	})
}

// takePackets returns and forgets the packets that one router has received from another.
func (n *costedNetwork) takePackets(from, to *Router) []string {
	n.mu.Lock()
	defer n.mu.Unlock()
	ends := [2]string{from.Config.Node, to.Config.Node}
	defer delete(n.packets, ends)
	return n.packets[ends]
}

// wantReportedPathIsUsed checks that a packet crosses exactly the links of the path that Router.Path reports.
func (n *costedNetwork) wantReportedPathIsUsed(from, to *Router) {
	n.t.Helper()
	const size = 20_000
	for _, l := range n.links {
		l.bytes.Store(0)
	}
	from.Network().Send(to.Config.Node, 1, make([]byte, size))
	Eventually(n.t, "the packet arrives", func() bool { return len(n.takePackets(from, to)) > 0 })
	path, want := from.Path(from.Config.Node, to.Config.Node)
	used := slices.DeleteFunc(slices.Clone(n.links), func(l *costedLink) bool { return l.bytes.Load() < size })
	cost, onPath := uint64(0), true
	for _, l := range used {
		cost += uint64(l.cost)
		onPath = onPath && slices.Contains(path, l.from) && slices.Contains(path, l.to)
	}
	if cost != want || !onPath || len(used) != len(path)-1 {
		n.t.Errorf("a packet crossed %v, but the reported path is %v with cost %d", used, path, want)
	}
}

// startTraffic sends numbered packets, replies, anycast jobs and topic messages from one router to another. The returned function
// stops sending, and checks that everything has arrived once and in order.
func (n *costedNetwork) startTraffic(from, to *Router) (stopAndCheck func()) {
	t := n.t
	receivers := map[string]*goamqp.Receiver{
		"replies": TemporaryReceiver(t, Session(t, to)), "jobs": Receiver(t, to, "jobs", 1000), "news": Receiver(t, to, "news", 1000),
	}
	workers := map[string]*JobWorker{}
	var senders []*goamqp.Sender
	time.Sleep(time.Second) // for the subscriptions to replace those of earlier traffic
	for kind, r := range receivers {
		workers[kind] = StartWorker(t, r, 0)
		senders = append(senders, Sender(t, from, r.Address(), nil))
	}
	var sent []string
	var sending sync.WaitGroup
	ctx, stop := context.WithCancel(t.Context())
	sending.Go(func() {
		for ; ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
			body := strconv.Itoa(len(sent))
			sent = append(sent, body)
			from.Network().Send(to.Config.Node, 1, []byte(body))
			for _, s := range senders {
				if err := SendAsync(s, body, len(sent)%2 == 0); err != nil {
					t.Error(err)
					return
				}
			}
		}
	})
	return func() {
		t.Helper()
		stop()
		sending.Wait()
		time.Sleep(5 * time.Second) // for the last messages, and any duplicates
		received := map[string][]string{"packets": n.takePackets(from, to)}
		for kind, w := range workers {
			w.Stop()
			received[kind] = w.Received()
			if err := receivers[kind].Close(Background(t)); err != nil {
				t.Error(err)
			}
		}
		for kind, got := range received {
			i := 0
			for i < min(len(got), len(sent)) && got[i] == sent[i] {
				i++
			}
			if i < max(len(got), len(sent)) {
				t.Errorf("%s were lost, repeated or reordered: got %d of %d, and from position %d: %v",
					kind, len(got), len(sent), i, got[i:min(i+10, len(got))])
			}
		}
	}
}

// meshLinks returns the identity of each link in the routing protocol, which changes if the link goes down even briefly.
func (n *costedNetwork) meshLinks() map[[2]string]mesh.Link {
	all := map[[2]string]mesh.Link{}
	for _, r := range n.routers {
		for name := range Topology(r).Neighbors(r.Config.Node) {
			all[[2]string{r.Config.Node, name}] = PeerOf(r, name).MeshLink
		}
	}
	return all
}

// A ring of expensive links has random cheaper links, which fail and then return under traffic. Some join the same two routers.
func TestG03ConnectionsMoveToTheCheapestPath(t *testing.T) {
	for seed := range uint64(4) {
		SimulateSubtest(t, fmt.Sprint(seed), func(t *testing.T) {
			const names = "abcde"
			rng := testenv.Rand(seed)
			newLink := func(from, to, cost int) *costedLink {
				return &costedLink{from: names[from : from+1], to: names[to : to+1], cost: uint32(cost),
					delay: time.Duration(1+rng.IntN(60)) * time.Millisecond}
			}
			var ring, cheap []*costedLink
			for i := range len(names) {
				ring = append(ring, newLink(i, (i+1)%len(names), 10*(1+rng.IntN(10))))
				cheap = append(cheap, newLink(i, (i+1+rng.IntN(len(names)-1))%len(names), 1+rng.IntN(3)))
			}
			n := startCosted(t, len(names), slices.Concat(ring, cheap)...)
			t.Log(n.links)
			for _, l := range cheap {
				l.disconnect()
			}
			n.settle()
			before := n.meshLinks()

			ends := rng.Perm(len(names))
			stopAndCheck := n.startTraffic(n.routers[ends[0]], n.routers[ends[1]])
			for _, l := range cheap {
				l.cut.Store(false)
				time.Sleep(time.Duration(rng.IntN(8000)) * time.Millisecond)
			}
			n.settle()
			stopAndCheck()

			after := n.meshLinks()
			for ends, link := range before {
				if after[ends] != link {
					t.Errorf("the link %v has left the topology during a handover", ends)
				}
			}
			for _, from := range n.routers {
				for _, to := range n.routers {
					if from != to {
						n.wantReportedPathIsUsed(from, to)
					}
				}
			}
		})
	}
}

// startPlant starts router d with a main link to a, and a slower fallback to the named router. Routers a, b and c are all neighbors.
func startPlant(t *testing.T, fallbackTo string, delay time.Duration) (n *costedNetwork, main *costedLink) {
	main = &costedLink{from: "d", to: "a", cost: 1}
	fallback := &costedLink{from: "d", to: fallbackTo, cost: 100, delay: delay}
	return startCosted(t, 4, main, fallback, &costedLink{from: "b", to: "a", cost: 1}, &costedLink{from: "c", to: "a", cost: 1},
		&costedLink{from: "c", to: "b", cost: 1}), main
}

// A main link that keeps failing is not used, so its failures break no connection. It is used again once it is stable.
func TestConnectionsAvoidAFlappingLink(t *testing.T) {
	for _, fallbackTo := range []string{"a", "b"} {
		SimulateSubtest(t, "fallback to "+fallbackTo, func(t *testing.T) {
			n, main := startPlant(t, fallbackTo, 30*time.Millisecond)
			c, d := n.routers[2], n.routers[3]
			main.disconnect()
			n.settle()
			onFallback := RoutedConn(d, "c")
			for range 3 {
				broken := main.conn.Load()
				main.cut.Store(false)
				Eventually(t, "the main link is back", func() bool { return main.conn.Load() != broken })
				time.Sleep(4 * time.Second)
				if path, cost := d.Path("d", "c"); cost != 101 {
					t.Errorf("the path %v with cost %d uses the flapping link", path, cost)
				}
				main.disconnect()
				time.Sleep(2 * time.Second)
			}
			if RoutedConn(d, "c") != onFallback {
				t.Error("the connection has moved to the flapping link")
			}

			stopAndCheck := n.startTraffic(d, c)
			main.cut.Store(false)
			n.settle()
			stopAndCheck()
			n.wantReportedPathIsUsed(d, c)
			n.wantReportedPathIsUsed(c, d)
		})
	}
}

// If the main link is only reset, connections are redialed on the fallback before the topology shows any change. They still return.
func TestConnectionsReturnAfterAResetOfTheMainLink(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		n, main := startPlant(t, "a", 30*time.Millisecond)
		for range 3 {
			(*main.conn.Load()).Close()
			n.settle()
			n.wantReportedPathIsUsed(n.routers[3], n.routers[2])
			n.wantReportedPathIsUsed(n.routers[2], n.routers[3])
		}
	})
}

// When the main link fails, all connections are redialed, which takes seconds on a slow fallback. The routers behind the link must
// not count as dead meanwhile, because messages for a dead router's subscribers are accepted and dropped.
func TestFailoverAcceptsOnlyDeliveredMessages(t *testing.T) {
	const c, d = 2, 3
	silence := func(l *costedLink) { l.silent.Store(true) }
	for name, x := range map[string]struct {
		fail     func(*costedLink)
		delay    time.Duration
		from, to int
	}{
		"silence":                        {silence, 30 * time.Millisecond, d, c},
		"silence, slow fallback":         {silence, 400 * time.Millisecond, d, c},
		"reset, slow fallback":           {(*costedLink).disconnect, 400 * time.Millisecond, d, c},
		"reset, slow fallback, to plant": {(*costedLink).disconnect, 400 * time.Millisecond, c, d},
	} {
		SimulateSubtest(t, name, func(t *testing.T) {
			n, main := startPlant(t, "b", x.delay)
			from, to := n.routers[x.from], n.routers[x.to]
			subscriber := StartWorker(t, Receiver(t, to, "news", 1000), 0)
			Reaches(t, from, "news", 1)
			s := Sender(t, from, "news", nil)
			fallback := PeerOf(n.routers[d], "b").MeshLink
			x.fail(main)
			var accepted []string
			for i := 0; len(accepted) < 10; i++ {
				if i == 1000 {
					t.Fatal("the fallback has not taken over")
				}
				if Is[*goamqp.StateAccepted](Send(t, s, strconv.Itoa(i))) {
					accepted = append(accepted, strconv.Itoa(i))
				}
				time.Sleep(20 * time.Millisecond)
			}
			time.Sleep(time.Second)
			if got := subscriber.Received(); !slices.Equal(got, accepted) {
				t.Errorf("received %v, but accepted %v", got, accepted)
			}
			if PeerOf(n.routers[d], "b").MeshLink != fallback {
				t.Error("the fallback has left the topology")
			}
		})
	}
}
