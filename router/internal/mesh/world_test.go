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

// world is many routers in simulated time, with connections that can be cut and lose messages, and copies of messages under way.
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

	index map[string]int // of distances: a router's place
	near  [][]uint64     // likewise: what connections cost

	said, bytes int // messages between routers
	slowest     time.Duration

	copies  int // made of messages
	reached map[delivered]int
	lost    map[int]int // by message: recipients that were given up
}

// node is a router, with what it has made of the news.
type node struct {
	*Mesh
	name  string
	boot  uint64
	wants map[string]map[string]uint64 // address -> router -> value
	own   map[string]uint64
}

type wire struct {
	ends   [2]string
	cost   uint32
	delay  time.Duration
	carry  map[carried]int // copies by message and direction
	latest [2]time.Time    // connections keep the order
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
	return q[i].at.Before(q[j].at) || q[i].at.Equal(q[j].at) && q[i].order < q[j].order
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

// later does something after a while.
func (w *world) later(d time.Duration, do func()) {
	w.order++
	heap.Push(&w.queue, event{w.now.Add(d), w.order, do})
}

// run lets time pass.
func (w *world) run(d time.Duration) {
	until := w.now.Add(d)
	for len(w.queue) > 0 && !w.queue[0].at.After(until) {
		e := heap.Pop(&w.queue).(event)
		w.now = e.at
		e.do()
	}
	w.now = until
}

// start begins a router, or begins it anew with nothing.
func (w *world) start(name string) *node {
	n := &node{name: name, boot: 1, wants: map[string]map[string]uint64{}, own: map[string]uint64{}}
	if before := w.nodes[name]; before != nil {
		n.boot = before.boot + 1
		for _, l := range slices.Sorted(maps.Keys(w.links)) { // cut draws random numbers, so the order must be fixed
			if slices.Contains(w.links[l].ends[:], name) {
				w.cut(l)
			}
		}
	}
	var err error
	if n.Mesh, err = New(Config{Router: name, Boot: n.boot}, w.now); err != nil {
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

func (w *world) cut(l Link) {
	x := w.links[l]
	delete(w.links, l)
	for _, name := range x.ends {
		n := w.nodes[name]
		w.later(time.Duration(w.rnd.IntN(50))*time.Millisecond, func() { // each notices in its own time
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

// take sends what a router has to say, and notes what is new to it.
func (w *world) take(n *node) {
	out, news := n.Take()
	for _, s := range out {
		w.send(n, s)
	}
	for _, clash := range news.Clashes {
		w.t.Errorf("%s hears of another one of its name, from %s", n.name, clash)
	}
	for _, x := range news.Wants {
		if n.wants[x.Address] == nil {
			n.wants[x.Address] = map[string]uint64{}
		}
		if n.wants[x.Address][x.Router] = x.Value; x.Value == 0 {
			delete(n.wants[x.Address], x.Router)
		}
	}
}

func (w *world) send(n *node, s Send) {
	x := w.links[s.Link]
	data, err := json.Marshal(s.Message)
	if err != nil {
		w.t.Fatal(err)
	}
	w.said++
	w.bytes += len(data)
	if x == nil || w.rnd.Float64() < w.loss {
		return
	}
	w.pass(x, n.name, func(to *node) {
		var m Message
		if err := json.Unmarshal(data, &m); err != nil {
			w.t.Fatal(err)
		}
		to.Hear(s.Link, &m, w.now)
		w.take(to)
	})
}

// pass has something arrive at the other end of a connection, unless that is cut by then.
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

// publish sends a message from a router to all that want an address, as far as that router knows. It returns how many these are.
func (w *world) publish(id int, from, address string) int {
	n := w.nodes[from]
	to := slices.Sorted(maps.Keys(n.wants[address]))
	next, lost := n.Table().Spread(to)
	w.lost[id] += len(lost)
	w.forward(id, n, next)
	return len(to)
}

func (w *world) forward(id int, n *node, ways []Branch) {
	for _, way := range ways {
		x := w.between(n.name, way.Router)
		if x == nil {
			w.lost[id] += way.recipients()
			continue
		}
		w.copies++
		x.carry[carried{id, way.Router}]++
		w.pass(x, n.name, func(next *node) {
			if way.For {
				w.reached[delivered{id, next.name}]++
			}
			w.forward(id, next, way.Next)
		})
	}
}

func (b *Branch) recipients() (n int) {
	if b.For {
		n++
	}
	for i := range b.Next {
		n += b.Next[i].recipients()
	}
	return n
}

// between is the cheapest connection of two routers.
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

// distances is what each way costs, as a plain look at all connections has it.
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

// differs says what a router has wrong, if anything.
func (w *world) differs(names []string, d [][]uint64) string {
	for i, name := range names {
		n := w.nodes[name]
		for j, other := range names {
			next, cost, ok := n.Table().Next(other)
			switch is := i != j && d[i][j] < 1<<40; {
			case ok != is:
				return fmt.Sprintf("%s reaches %s: %t", name, other, ok)
			case ok && cost != d[i][j]:
				return fmt.Sprintf("from %s to %s, by %s, costs %d and not %d", name, other, next, cost, d[i][j])
			case ok && w.near[i][w.index[next]]+d[w.index[next]][j] != cost: // so whatever goes from one to the next arrives, and in no circle
				return fmt.Sprintf("from %s to %s it goes by %s, which is not on the shortest way", name, other, next)
			}
			for address, value := range w.nodes[other].own {
				if ok && n.wants[address][other] != value {
					return fmt.Sprintf("%s has %d of %s for %q, which is %d there", name, n.wants[address][other], other, address, value)
				}
			}
		}
		for address, at := range n.wants {
			for other := range at { // of who can't be reached it is not known
				if w.nodes[other].own[address] == 0 && n.Table().Reaches(other) {
					return fmt.Sprintf("%s believes that %s wants %q", name, other, address)
				}
			}
		}
	}
	return ""
}

// settle waits until all routers agree with what is so.
func (w *world) settle(most time.Duration) time.Duration {
	w.t.Helper()
	names, d := w.distances()
	began := w.now
	for w.differs(names, d) != "" {
		if w.now.Sub(began) > most {
			w.t.Fatalf("after %v %s", most, w.differs(names, d))
		}
		w.run(10 * time.Millisecond)
	}
	took := w.now.Sub(began)
	w.slowest = max(w.slowest, took)
	return took
}
