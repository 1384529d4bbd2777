package router

import (
	"bytes"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/mesh"
)

// Where everybody gets a copy, one goes to each neighbour by whom others are reached, and says its whole way. That neighbour gives it to its own clients, if it is for
// these, and sends it on as it says. So each node is in one copy, and nobody gets two, whatever nodes believe of the ways while those change; in a settled network copies follow
// one tree for each origin, and no link carries a message twice. What can't go on is lost until its origin has heard of that: who made a way of his own would put it out of order.

// annotationWay is a delivery annotation of these copies: where they have entered the network and since which change of the ways (courses.go), and, unless the copy is
// for the neighbour alone, how it goes on from there (appendWay).
const annotationWay amqp.Symbol = "x-opt-posthouse-way"

// way is where one copy goes.
type way struct {
	link *outlet // to the neighbour
	note *amqp.Change
	// alone: the copy is for the neighbour alone. All of these have the same note.
	alone bool
}

// audience is some nodes whose clients receive from the same addresses. These share it: so other ways are a matter of how many audiences there are, and not of how many
// addresses.
type audience struct {
	nodes []string // sorted; never changed
	users int      // addresses; guarded by table.mu
	to    [urgencies]atomic.Pointer[waysTo]
}

// waysTo is how copies reach an audience. It is never changed.
type waysTo struct {
	ways  []way
	held  []*change    // copies for these nodes wait for a new way
	alone *amqp.Change // the note of copies for a neighbour alone; nil: there are none
	lost  int          // nodes to whom there is no way
}

// all is its nodes; nil has none.
func (x *audience) all() []string {
	if x == nil {
		return nil
	}
	return x.nodes
}

var toNobody = &waysTo{}

// ways is how copies of an urgency reach it.
func (x *audience) ways(u endpoint.Priority) *waysTo {
	if x == nil {
		return toNobody
	}
	return x.to[rank(u)].Load()
}

// gatherLocked adds a node to an address's audience, or takes it out.
func (t *table) gatherLocked(a *address, node string, begin bool) {
	nodes := slices.DeleteFunc(slices.Clone(a.others.all()), func(x string) bool { return x == node })
	if begin {
		nodes = append(nodes, node)
		slices.Sort(nodes)
	}
	if before := a.others; before != nil {
		if before.users--; before.users == 0 {
			delete(t.audiences, strings.Join(before.nodes, " "))
		}
	}
	if a.others = nil; len(nodes) == 0 {
		return
	}
	key := strings.Join(nodes, " ")
	x := t.audiences[key]
	if x == nil {
		x = &audience{nodes: nodes}
		t.leadLocked(x)
		t.audiences[key] = x
	}
	x.users++
	a.others = x
}

// leadLocked finds anew how copies reach an audience.
func (t *table) leadLocked(x *audience) {
	var all *waysTo // of those who wait for nothing
	for rank := range urgencies {
		var held []*change
		open := make([]string, 0, len(x.nodes))
		for _, node := range x.nodes {
			if c := t.coursesLocked(node)[rank].change; c != nil {
				held = append(held, c)
			} else {
				open = append(open, node)
			}
		}
		to := all
		if to == nil || len(held) > 0 {
			to = t.waysToLocked(open, held)
		}
		if len(held) == 0 {
			all = to
		}
		x.to[rank].Store(to)
	}
}

func (t *table) waysToLocked(open []string, held []*change) *waysTo {
	to := &waysTo{held: held}
	next, none := t.leadToLocked(open)
	to.ways, to.lost = t.waysLocked(t.since, next)
	to.lost += none
	for _, w := range to.ways {
		if w.alone {
			to.alone = w.note
		}
	}
	return to
}

// leadToLocked says by what ways copies for some nodes go, and to how many there is none. A node that can't speak to this one is no neighbour, but this one may be able to speak to it.
func (t *table) leadToLocked(nodes []string) (next []mesh.Branch, none int) {
	next, lost := t.spread(nodes)
	for _, node := range lost {
		if t.links[node] == nil {
			none++
		} else {
			next = append(next, mesh.Branch{Router: node, Recipient: true})
		}
	}
	return next, none
}

// waysLocked finds the links for copies with this note. For whoever has none just now there is no copy: the network is about to change.
func (t *table) waysLocked(alone *amqp.Change, next []mesh.Branch) (ways []way, lost int) {
	for i := range next {
		b := &next[i]
		link := t.links[b.Router]
		switch {
		case link == nil:
			lost += recipients(b)
		case b.Recipient && len(b.Next) == 0:
			ways = append(ways, way{link, alone, true})
		default:
			ways = append(ways, way{link, noteOf(alone, b), false})
		}
	}
	return ways, lost
}

func recipients(b *mesh.Branch) (n int) {
	if b.Recipient {
		n++
	}
	for i := range b.Next {
		n += recipients(&b.Next[i])
	}
	return n
}

// noteOf is that of a copy that goes on from the neighbour.
func noteOf(alone *amqp.Change, b *mesh.Branch) *amqp.Change {
	since, _ := alone.Value.Text()
	note := amqp.Set(annotationWay, string(appendWay(bytes.Clone(since), b)))
	return &note
}

// appendWay writes down a node, with a slash in front if it only hands the copy on, then in the same way those that it hands one to, and a slash: "a/1 b c / /d e / /" is a way by b
// to b, c and e. Names have no slashes and no blanks.
func appendWay(text []byte, b *mesh.Branch) []byte {
	text = append(text, ' ')
	if !b.Recipient {
		text = append(text, '/')
	}
	text = append(text, b.Router...)
	for i := range b.Next {
		text = appendWay(text, &b.Next[i])
	}
	return append(text, " /"...)
}

// junction is what to do with copies of one note.
type junction struct {
	since  since
	latest *[urgencies]latest // of their origin; nil: they are not compared
	here   bool               // it is for this node, too
	ways   []way
	lost   int // nodes to whom there is no way from here
}

// forThisNode is that of copies without a note.
var forThisNode = &junction{here: true}

// junctions are those of the copies that have come since the ways changed.
type junctions struct {
	all  sync.Map // by what the note says
	size atomic.Int64
}

// maxJunctions bounds the bytes of their notes. There is one for each audience of each origin, if nobody makes any up.
const maxJunctions = 4 << 20

// junction finds out what to do with a copy.
func (t *table) junction(note string) *junction {
	known := t.junctions.Load()
	if r, ok := known.all.Load(note); ok {
		return r.(*junction)
	}
	r := &junction{}
	if words := strings.Fields(note); len(words) > 0 {
		r.since = readSince(words[0])
		r.latest = t.latest(r.since.origin)
		r.here = len(words) == 1 || words[1] == t.node
		alone := amqp.Set(annotationWay, words[0])
		next, _ := readWays(words[min(2, len(words)):], 0)
		t.mu.Lock()
		r.ways, r.lost = t.waysLocked(&alone, next)
		t.mu.Unlock()
	}
	known.all.Store(note, r)
	if known.size.Add(int64(len(note))+100) > maxJunctions {
		t.junctions.CompareAndSwap(known, &junctions{})
	}
	return r
}

// maxHops is how many nodes a copy may go through.
const maxHops = 256

// readWays undoes appendWay, for all behind a node. It returns what is left.
func readWays(words []string, hops int) (next []mesh.Branch, rest []string) {
	if hops > maxHops {
		return nil, nil
	}
	for len(words) > 0 && words[0] != "/" {
		name, passes := strings.CutPrefix(words[0], "/")
		b := mesh.Branch{Router: name, Recipient: !passes}
		b.Next, words = readWays(words[1:], hops+1)
		next = append(next, b)
	}
	return next, words[min(1, len(words)):]
}

// distribute hands a copy to each direct subscriber, or the message to one. Which of these is said by what says to whom: the address's policy may change meanwhile.
func (d *delivery) distribute(r *Router, a *address, b *endpoint.Batch) {
	r.streaming.begin(d)
	x := d.spread(r, a, b)
	r.streaming.end(d)
	if x != nil {
		x.offer(d, b)
	} else {
		d.distributed(b)
	}
}

// spread gives a copy to each of an address's clients, and one to each neighbour that leads to others. The distributor holds the bytes. If the message is for one of these
// nobody has got it, and who is to choose is returned.
func (d *delivery) spread(r *Router, a *address, b *endpoint.Batch) *anycast {
	targets := a.targets()
	if targets.others != nil { // else it has nothing to do with the ways, and does not wait for them
		r.table.changing.RLock()
		defer r.table.changing.RUnlock()
		targets = a.targets()
	}
	if targets.any != nil {
		d.mu.Lock()
		d.onEnqueue = false
		d.pacing.on.Store(false)
		d.mu.Unlock()
		return targets.any
	}
	others := targets.others.ways(d.urgency)
	queued := a.queue.Load().offer(d, b)
	for _, o := range targets.all {
		if o != d.skip && (!queued || o.remote()) {
			o.hand(d, &a.to, b)
		}
	}
	d.send(others.ways, &a.to, b)
	for _, x := range others.held {
		x.hold(r, d, &a.to, b)
	}
	d.lose(r, dropWay, others.lost, b)
	return nil
}

// lose notes copies that can't be sent: there is somebody who wants the message, so it is not as if nobody were there.
func (d *delivery) lose(r *Router, cause string, copies int, b *endpoint.Batch) {
	if copies > 0 {
		if !d.mark {
			r.metrics.dropped.WithLabelValues(cause).Add(float64(copies))
		}
		d.begin()
		d.done(released, nil, b)
	}
}

// send gives copies to neighbours.
func (d *delivery) send(ways []way, to *amqp.Change, b *endpoint.Batch) {
	for _, w := range ways {
		var head []byte
		var err error
		if w.alone {
			err = d.addressed(to, w.note)
		} else {
			head, err = d.heading(nil, *to, *w.note)
		}
		if err == nil {
			d.begin()
			w.link.offer(d, head, b)
		}
	}
}
