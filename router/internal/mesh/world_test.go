package mesh

import (
	"container/heap"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"
)

// world simulates a network of routers, with lossy links and multicast messages.
type world struct {
	t     *testing.T
	now   time.Time
	rnd   *rand.Rand
	nodes map[string]*node
	links map[Link]*wire
	last  Link
	queue events
	order int
	loss  float64

	index map[string]int // router index in distances
	near  [][]uint64     // direct link costs, by index

	sent, bytes int // routing messages sent
	slowest     time.Duration

	copies  int // multicast copies sent
	reached map[delivered]int
	lost    map[int]int // unreachable recipients, by message
}

// node is a simulated router and the remote interest that it has learned.
type node struct {
	*Mesh
	name        string
	incarnation uint64
	interest    map[string]map[string]uint64 // address -> router -> value
	own         map[string]uint64
}

type wire struct {
	ends   [2]string
	cost   uint32
	delay  time.Duration
	carry  map[carried]int // copies by message and direction
	latest [2]time.Time    // last arrival time per direction, to preserve order
}

type delivered struct {
	message int
	router  string
}

type carried struct {
	message int
	to      string
}

type event struct {
	at    time.Time
	order int
	do    func()
}

type events []event

func (q events) Len() int { return len(q) }
func (q events) Less(i, j int) bool {
	return q[i].at.Before(q[j].at) || (q[i].at.Equal(q[j].at) && q[i].order < q[j].order)
}
func (q events) Swap(i, j int) { q[i], q[j] = q[j], q[i] }
func (q *events) Push(x any)   { *q = append(*q, x.(event)) }
func (q *events) Pop() any {
	x := (*q)[len(*q)-1]
	*q = (*q)[:len(*q)-1]
	return x
}

func newWorld(t *testing.T, seed uint64) *world {
	return &world{t: t, now: time.Unix(1e9, 0), rnd: rand.New(rand.NewPCG(seed, 1)), nodes: map[string]*node{}, links: map[Link]*wire{},
		reached: map[delivered]int{}, lost: map[int]int{}}
}

// later schedules do after d.
func (w *world) later(d time.Duration, do func()) {
	w.order++
	heap.Push(&w.queue, event{w.now.Add(d), w.order, do})
}

// run advances time by d.
func (w *world) run(d time.Duration) {
	until := w.now.Add(d)
	for len(w.queue) > 0 && !w.queue[0].at.After(until) {
		e := heap.Pop(&w.queue).(event)
		w.now = e.at
		e.do()
	}
	w.now = until
}

// start starts or restarts a router.
func (w *world) start(name string) *node {
	n := &node{name: name, incarnation: 1, interest: map[string]map[string]uint64{}, own: map[string]uint64{}}
	if before := w.nodes[name]; before != nil {
		n.incarnation = before.incarnation + 1
		for _, l := range slices.Sorted(maps.Keys(w.links)) { // disconnect draws random numbers, so the order must be fixed
			if slices.Contains(w.links[l].ends[:], name) {
				w.disconnect(l)
			}
		}
	}
	var err error
	if n.Mesh, err = New(Config{Router: name, Incarnation: n.incarnation}, w.now); err != nil {
		w.t.Fatal(err)
	}
	w.nodes[name] = n
	w.tick(n)
	return n
}

func (w *world) tick(n *node) {
	w.later(time.Second, func() {
		if w.nodes[n.name] == n {
			n.Tick(w.now)
			w.take(n)
			w.tick(n)
		}
	})
}

func (w *world) connect(a, b string, cost uint32) Link {
	w.last++
	l := w.last
	w.links[l] = &wire{ends: [2]string{a, b}, cost: cost, delay: time.Duration(1+w.rnd.IntN(20)) * time.Millisecond, carry: map[carried]int{}}
	for _, name := range w.links[l].ends {
		w.nodes[name].Up(l, cost, w.now)
		w.take(w.nodes[name])
	}
	return l
}

func (w *world) disconnect(l Link) {
	x := w.links[l]
	delete(w.links, l)
	for _, name := range x.ends {
		n := w.nodes[name]
		w.later(time.Duration(w.rnd.IntN(50))*time.Millisecond, func() { // each end notices after its own delay
			n.Down(l, w.now)
			w.take(n)
		})
	}
}

func (w *world) set(name, address string, value uint64) {
	n := w.nodes[name]
	n.Set(address, value)
	if n.own[address] = value; value == 0 {
		delete(n.own, address)
	}
	w.take(n)
}

// take sends a router's messages and records its changes.
func (w *world) take(n *node) {
	out, changes := n.Take()
	for _, s := range out {
		w.send(n, s)
	}
	for _, clash := range changes.Conflicts {
		w.t.Errorf("%s reports a name conflict from %s", n.name, clash)
	}
	for _, x := range changes.Interest {
		if n.interest[x.Address] == nil {
			n.interest[x.Address] = map[string]uint64{}
		}
		if n.interest[x.Address][x.Router] = x.Value; x.Value == 0 {
			delete(n.interest[x.Address], x.Router)
		}
	}
}

func (w *world) send(n *node, s Send) {
	x := w.links[s.Link]
	data, err := json.Marshal(s.Message)
	if err != nil {
		w.t.Fatal(err)
	}
	w.sent++
	w.bytes += len(data)
	if x == nil || w.rnd.Float64() < w.loss {
		return
	}
	w.pass(x, n.name, func(to *node) {
		var m Message
		if err := json.Unmarshal(data, &m); err != nil {
			w.t.Fatal(err)
		}
		to.Receive(s.Link, &m, w.now)
		w.take(to)
	})
}

// pass schedules an arrival at the other end of a link, unless the link is removed first.
func (w *world) pass(x *wire, from string, arrives func(to *node)) {
	other := 0
	if x.ends[0] == from {
		other = 1
	}
	at := w.now.Add(x.delay)
	if x.latest[other].After(at) {
		at = x.latest[other]
	}
	x.latest[other] = at
	to := w.nodes[x.ends[other]]
	w.later(at.Sub(w.now), func() {
		for _, still := range w.links {
			if still == x && w.nodes[to.name] == to {
				arrives(to)
			}
		}
	})
}

// publish sends a message to all routers with known interest in the address, and returns their number.
func (w *world) publish(id int, from, address string) int {
	n := w.nodes[from]
	to := slices.Sorted(maps.Keys(n.interest[address]))
	next, lost := n.Table().MulticastTree(to)
	w.lost[id] += len(lost)
	w.forward(id, n, next)
	return len(to)
}

func (w *world) forward(id int, n *node, branches []Branch) {
	for _, branch := range branches {
		x := w.between(n.name, branch.Router)
		if x == nil {
			w.lost[id] += branch.recipients()
			continue
		}
		w.copies++
		x.carry[carried{id, branch.Router}]++
		w.pass(x, n.name, func(next *node) {
			if branch.Recipient {
				w.reached[delivered{id, next.name}]++
			}
			w.forward(id, next, branch.Next)
		})
	}
}

func (b *Branch) recipients() (n int) {
	if b.Recipient {
		n++
	}
	for i := range b.Next {
		n += b.Next[i].recipients()
	}
	return n
}

// between returns the cheapest link between two routers.
func (w *world) between(a, b string) (best *wire) {
	for _, l := range slices.Sorted(maps.Keys(w.links)) {
		if x := w.links[l]; x.ends == [2]string{a, b} || x.ends == [2]string{b, a} {
			if best == nil || x.cost < best.cost {
				best = x
			}
		}
	}
	return best
}

// distances computes all shortest-path costs with Floyd-Warshall.
func (w *world) distances() (names []string, d [][]uint64) {
	names = slices.Sorted(maps.Keys(w.nodes))
	w.index, w.near = map[string]int{}, nil
	for i, name := range names {
		w.index[name] = i
		d = append(d, make([]uint64, len(names)))
		for j := range d[i] {
			d[i][j] = 1 << 40
		}
		d[i][i] = 0
	}
	for _, x := range w.links {
		i, j := w.index[x.ends[0]], w.index[x.ends[1]]
		d[i][j] = min(d[i][j], uint64(x.cost))
		d[j][i] = d[i][j]
	}
	for i := range names {
		w.near = append(w.near, slices.Clone(d[i]))
	}
	for k := range names {
		for i := range names {
			for j := range names {
				d[i][j] = min(d[i][j], d[i][k]+d[k][j])
			}
		}
	}
	return names, d
}

// differs describes a router's deviation from the real network, or returns "".
func (w *world) differs(names []string, d [][]uint64) string {
	for i, name := range names {
		n := w.nodes[name]
		for j, other := range names {
			next, cost, ok := n.Table().Next(other)
			switch live := i != j && d[i][j] < 1<<40; {
			case ok != live:
				return fmt.Sprintf("%s reaches %s: %t", name, other, ok)
			case ok && cost != d[i][j]:
				return fmt.Sprintf("from %s to %s, by %s, costs %d and not %d", name, other, next, cost, d[i][j])
			case ok && w.near[i][w.index[next]]+d[w.index[next]][j] != cost: // hop-by-hop forwarding must arrive without a loop
				return fmt.Sprintf("the next hop from %s to %s is %s, which is not on a shortest path", name, other, next)
			}
			for address, value := range w.nodes[other].own {
				if ok && n.interest[address][other] != value {
					return fmt.Sprintf("%s has %d of %s for %q, which is %d there", name, n.interest[address][other], other, address, value)
				}
			}
		}
		for address, at := range n.interest {
			for other := range at { // the interest of unreachable routers may be outdated
				if w.nodes[other].own[address] == 0 && n.Table().Reaches(other) {
					return fmt.Sprintf("%s believes that %s wants %q", name, other, address)
				}
			}
		}
	}
	return ""
}

// settle runs until all routers have converged, and returns how long that took.
func (w *world) settle(timeout time.Duration) time.Duration {
	w.t.Helper()
	names, d := w.distances()
	start := w.now
	for w.differs(names, d) != "" {
		if w.now.Sub(start) > timeout {
			w.t.Fatalf("after %v %s", timeout, w.differs(names, d))
		}
		w.run(10 * time.Millisecond)
	}
	took := w.now.Sub(start)
	w.slowest = max(w.slowest, took)
	return took
}
