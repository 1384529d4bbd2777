package forward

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

// annotationPath is a delivery annotation of these copies: where they have entered the network and since which change of the ways (courses.go), and, unless the copy is
// for the neighbour alone, how it goes on from there (appendWay).
const annotationPath amqp.Symbol = "x-opt-posthouse-way"

// hop is where one copy goes.
type hop struct {
	queue *SendQueue // to the neighbour
	path  *amqp.Change
	// alone: the copy is for the neighbour alone. All of these have the same note.
	last bool
}

// audience is some nodes whose clients receive from the same addresses. These share it: so other ways are a matter of how many audiences there are, and not of how many
// addresses.
type audience struct {
	nodes   []string // sorted; never changed
	refs    int      // addresses; guarded by table.mu
	fanouts [NumPriorities]atomic.Pointer[fanout]
}

// fanout is how copies reach an audience. It is never changed.
type fanout struct {
	hops        []hop
	held        []*pathSwitch // copies for these nodes wait for a new way
	lastHopPath *amqp.Change  // the note of copies for a neighbour alone; nil: there are none
	unreachable int           // nodes to whom there is no way
}

// all is its nodes; nil has none.
func (x *audience) all() []string {
	if x == nil {
		return nil
	}
	return x.nodes
}

var emptyFanout = &fanout{}

// fanout is how copies of an urgency reach it.
func (x *audience) fanout(u endpoint.Priority) *fanout {
	if x == nil {
		return emptyFanout
	}
	return x.fanouts[priorityIndex(u)].Load()
}

// updateAudienceLocked adds a node to an address's audience, or takes it out.
func (t *Table) updateAudienceLocked(a *Address, node string, begin bool) {
	nodes := slices.DeleteFunc(slices.Clone(a.remote.all()), func(x string) bool { return x == node })
	if begin {
		nodes = append(nodes, node)
		slices.Sort(nodes)
	}
	if before := a.remote; before != nil {
		if before.refs--; before.refs == 0 {
			delete(t.audiences, strings.Join(before.nodes, " "))
		}
	}
	if a.remote = nil; len(nodes) == 0 {
		return
	}
	key := strings.Join(nodes, " ")
	x := t.audiences[key]
	if x == nil {
		x = &audience{nodes: nodes}
		t.routeAudienceLocked(x)
		t.audiences[key] = x
	}
	x.refs++
	a.remote = x
}

// routeAudienceLocked finds anew how copies reach an audience.
func (t *Table) routeAudienceLocked(x *audience) {
	var all *fanout // of those who wait for nothing
	for rank := range NumPriorities {
		var held []*pathSwitch
		open := make([]string, 0, len(x.nodes))
		for _, node := range x.nodes {
			if c := t.pathsLocked(node)[rank].switching; c != nil {
				held = append(held, c)
			} else {
				open = append(open, node)
			}
		}
		to := all
		if to == nil || len(held) > 0 {
			to = t.fanoutLocked(open, held)
		}
		if len(held) == 0 {
			all = to
		}
		x.fanouts[rank].Store(to)
	}
}

func (t *Table) fanoutLocked(open []string, held []*pathSwitch) *fanout {
	to := &fanout{held: held}
	next, none := t.treeLocked(open)
	to.hops, to.unreachable = t.hopsLocked(t.epochAnnotation, next)
	to.unreachable += none
	for _, w := range to.hops {
		if w.last {
			to.lastHopPath = w.path
		}
	}
	return to
}

// treeLocked says by what ways copies for some nodes go, and to how many there is none. A node that can't speak to this one is no neighbour, but this one may be able to speak to it.
func (t *Table) treeLocked(nodes []string) (next []mesh.Branch, none int) {
	next, lost := t.peers.Spread(nodes)
	for _, node := range lost {
		if t.queues[node] == nil {
			none++
		} else {
			next = append(next, mesh.Branch{Router: node, Recipient: true})
		}
	}
	return next, none
}

// hopsLocked finds the links for copies with this note. For whoever has none just now there is no copy: the network is about to change.
func (t *Table) hopsLocked(alone *amqp.Change, next []mesh.Branch) (ways []hop, lost int) {
	for i := range next {
		b := &next[i]
		link := t.queues[b.Router]
		switch {
		case link == nil:
			lost += recipients(b)
		case b.Recipient && len(b.Next) == 0:
			ways = append(ways, hop{link, alone, true})
		default:
			ways = append(ways, hop{link, pathAnnotation(alone, b), false})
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

// pathAnnotation is that of a copy that goes on from the neighbour.
func pathAnnotation(alone *amqp.Change, b *mesh.Branch) *amqp.Change {
	since, _ := alone.Value.Text()
	note := amqp.Set(annotationPath, string(appendPath(bytes.Clone(since), b)))
	return &note
}

// appendPath writes down a node, with a slash in front if it only hands the copy on, then in the same way those that it hands one to, and a slash: "a/1 b c / /d e / /" is a way by b
// to b, c and e. Names have no slashes and no blanks.
func appendPath(text []byte, b *mesh.Branch) []byte {
	text = append(text, ' ')
	if !b.Recipient {
		text = append(text, '/')
	}
	text = append(text, b.Router...)
	for i := range b.Next {
		text = appendPath(text, &b.Next[i])
	}
	return append(text, " /"...)
}

// transit is what to do with copies of one note.
type transit struct {
	epoch       pathEpoch
	guards      *[NumPriorities]OrderGuard // of their origin; nil: they are not compared
	local       bool                       // it is for this node, too
	hops        []hop
	unreachable int // nodes to whom there is no way from here
}

// localTransit is that of copies without a note.
var localTransit = &transit{local: true}

// transitCache are those of the copies that have come since the ways changed.
type transitCache struct {
	all  sync.Map // by what the note says
	size atomic.Int64
}

// maxTransitCacheBytes bounds the bytes of their notes. There is one for each audience of each origin, if nobody makes any up.
const maxTransitCacheBytes = 4 << 20

// transit finds out what to do with a copy.
func (t *Table) transit(note string) *transit {
	known := t.transits.Load()
	if r, ok := known.all.Load(note); ok {
		return r.(*transit)
	}
	r := &transit{}
	if words := strings.Fields(note); len(words) > 0 {
		r.epoch = parseEpoch(words[0])
		r.guards = t.peers.OrderGuards(r.epoch.origin)
		r.local = len(words) == 1 || words[1] == t.node
		alone := amqp.Set(annotationPath, words[0])
		next, _ := parsePath(words[min(2, len(words)):], 0)
		t.mu.Lock()
		r.hops, r.unreachable = t.hopsLocked(&alone, next)
		t.mu.Unlock()
	}
	known.all.Store(note, r)
	if known.size.Add(int64(len(note))+100) > maxTransitCacheBytes {
		t.transits.CompareAndSwap(known, &transitCache{})
	}
	return r
}

// maxHops is how many nodes a copy may go through.
const maxHops = 256

// parsePath undoes appendWay, for all behind a node. It returns what is left.
func parsePath(words []string, hops int) (next []mesh.Branch, rest []string) {
	if hops > maxHops {
		return nil, nil
	}
	for len(words) > 0 && words[0] != "/" {
		name, passes := strings.CutPrefix(words[0], "/")
		b := mesh.Branch{Router: name, Recipient: !passes}
		b.Next, words = parsePath(words[1:], hops+1)
		next = append(next, b)
	}
	return next, words[min(1, len(words)):]
}

// distribute hands a copy to each direct subscriber, or the message to one. Which of these is said by what says to whom: the address's policy may change meanwhile.
func (d *Delivery) distribute(f *Forwarder, a *Address, b *endpoint.Batch) {
	f.streaming.begin(d)
	x := d.multicast(f, a, b)
	f.streaming.end(d)
	if x != nil {
		x.Offer(d, b)
	} else {
		d.Distributed(b)
	}
}

// multicast gives a copy to each of an address's clients, and one to each neighbour that leads to others. The distributor holds the bytes. If the message is for one of these
// nobody has got it, and who is to choose is returned.
func (d *Delivery) multicast(f *Forwarder, a *Address, b *endpoint.Batch) Balancer {
	targets := a.Targets()
	if targets.audience != nil { // else it has nothing to do with the ways, and does not wait for them
		f.Table.pathMu.RLock()
		defer f.Table.pathMu.RUnlock()
		targets = a.Targets()
	}
	if targets.balancer != nil {
		d.mu.Lock()
		d.onEnqueue = false
		d.pacing.on.Store(false)
		d.mu.Unlock()
		return targets.balancer
	}
	others := targets.audience.fanout(d.priority)
	queued := a.queue.Load().offer(d, b)
	for _, o := range targets.Queues {
		if o != d.exclude && (!queued || o.Remote()) {
			o.offerLastHop(d, &a.to, b)
		}
	}
	d.sendToHops(others.hops, &a.to, b)
	for _, x := range others.held {
		x.hold(f, d, &a.to, b)
	}
	d.countLost(f, dropNoPath, others.unreachable, b)
	return nil
}

// countLost notes copies that can't be sent: there is somebody who wants the message, so it is not as if nobody were there.
func (d *Delivery) countLost(f *Forwarder, cause string, copies int, b *endpoint.Batch) {
	if copies > 0 {
		if !d.marker {
			f.metrics.dropped.WithLabelValues(cause).Add(float64(copies))
		}
		d.AddPending()
		d.done(released, nil, b)
	}
}

// sendToHops gives copies to neighbours.
func (d *Delivery) sendToHops(ways []hop, to *amqp.Change, b *endpoint.Batch) {
	for _, w := range ways {
		var head []byte
		var err error
		if w.last {
			err = d.ensureRemoteHead(to, w.path)
		} else {
			head, err = d.encodeHead(nil, *to, *w.path)
		}
		if err == nil {
			d.AddPending()
			w.queue.offer(d, head, b)
		}
	}
}
