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

// Multicast between routers is source-routed. The origin computes a tree that reaches all interested routers, and sends
// one copy to each neighbor in it, annotated with that neighbor's subtree. The neighbor delivers the copy locally if it
// is a recipient, and forwards it as the subtree says.
//
// Each router appears in exactly one subtree, so it never gets a duplicate, even while routers disagree about the
// topology (G5). A copy that cannot follow its path is dropped. A transit router never reroutes it, because that could
// reorder messages.

// annotationPath is the delivery annotation that holds a copy's path epoch (see pathEpoch), followed by its subtree
// (see appendPath). The subtree is omitted if the copy is only for the neighbor.
const annotationPath amqp.Symbol = "x-opt-posthouse-path"

// hop is one copy of a message to a neighbor.
type hop struct {
	queue *SendQueue // to the neighbor
	path  *amqp.Change
	// last is set if the neighbor does not forward the copy. All such hops share one path annotation.
	last bool
	// restricted is set if the neighbor gets only the addresses that are granted to it.
	restricted bool
}

// audience is a set of routers that are interested in an address. Addresses with the same set share one audience, so
// the cost of a topology change depends on the number of audiences and not on the number of addresses.
type audience struct {
	nodes   []string // sorted; immutable
	refs    int      // addresses that use it; guarded by Table.mu
	fanouts [NumPriorities]atomic.Pointer[fanout]
}

// fanout says how the copies of one priority reach an audience. It is immutable.
type fanout struct {
	hops        []hop
	held        []*pathSwitch // routers whose copies wait for a path switch
	lastHopPath *amqp.Change  // the path annotation of last hops; nil if there are none
	unreachable int           // routers without a path
}

// all returns the routers of the audience. x may be nil.
func (x *audience) all() []string {
	if x == nil {
		return nil
	}
	return x.nodes
}

var emptyFanout = &fanout{}

// fanout returns the current fanout for a priority. x may be nil.
func (x *audience) fanout(u endpoint.Priority) *fanout {
	if x == nil {
		return emptyFanout
	}
	return x.fanouts[priorityIndex(u)].Load()
}

// updateAudienceLocked adds a router to the audience of an address, or removes it.
func (t *Table) updateAudienceLocked(a *Address, node string, add bool) {
	nodes := slices.DeleteFunc(slices.Clone(a.remote.all()), func(x string) bool { return x == node })
	if add {
		nodes = append(nodes, node)
	}
	t.releaseAudienceLocked(a.remote)
	a.remote = t.acquireAudienceLocked(nodes)
}

// acquireAudienceLocked returns the audience of the given routers, or nil if there are none. nodes may be unsorted and have
// duplicates.
func (t *Table) acquireAudienceLocked(nodes []string) *audience {
	if len(nodes) == 0 {
		return nil
	}
	nodes = slices.Clone(nodes)
	slices.Sort(nodes)
	nodes = slices.Compact(nodes)
	key := strings.Join(nodes, " ")
	x := t.audiences[key]
	if x == nil {
		x = &audience{nodes: nodes}
		t.routeAudienceLocked(x)
		t.audiences[key] = x
	}
	x.refs++
	return x
}

// releaseAudienceLocked undoes acquireAudienceLocked. x may be nil.
func (t *Table) releaseAudienceLocked(x *audience) {
	if x == nil {
		return
	}
	if x.refs--; x.refs == 0 {
		delete(t.audiences, strings.Join(x.nodes, " "))
	}
}

// routeAudienceLocked recomputes the fanouts of an audience.
func (t *Table) routeAudienceLocked(x *audience) {
	var all *fanout // shared by the priorities that have no path switch
	for i := range NumPriorities {
		var held []*pathSwitch
		ready := make([]string, 0, len(x.nodes))
		for _, node := range x.nodes {
			if c := t.pathsLocked(node)[i].switching; c != nil {
				held = append(held, c)
			} else {
				ready = append(ready, node)
			}
		}
		to := all
		if to == nil || len(held) > 0 {
			to = t.fanoutLocked(ready, held)
		}
		if len(held) == 0 {
			all = to
		}
		x.fanouts[i].Store(to)
	}
}

func (t *Table) fanoutLocked(ready []string, held []*pathSwitch) *fanout {
	to := &fanout{held: held}
	next, unreachable := t.treeLocked(ready)
	to.hops, to.unreachable = t.hopsLocked(t.epochAnnotation, next)
	to.unreachable += unreachable
	for _, w := range to.hops {
		if w.last {
			to.lastHopPath = w.path
		}
	}
	return to
}

// treeLocked returns the tree that reaches nodes, and the number of them that are unreachable. A router that is not in
// the topology is still reachable if the outbound connection to it works.
func (t *Table) treeLocked(nodes []string) (next []mesh.Branch, unreachable int) {
	next, lost := t.peers.Spread(nodes)
	for _, node := range lost {
		if t.queues[node] == nil {
			unreachable++
		} else {
			next = append(next, mesh.Branch{Router: node, Recipient: true})
		}
	}
	return next, unreachable
}

// hopsLocked returns the hops to the roots of tree, and the number of recipients behind roots that have no send queue.
// In that case the topology is about to change.
func (t *Table) hopsLocked(epoch *amqp.Change, tree []mesh.Branch) (hops []hop, lost int) {
	for i := range tree {
		b := &tree[i]
		link := t.queues[b.Router]
		switch {
		case link == nil:
			lost += recipients(b)
		case b.Recipient && len(b.Next) == 0:
			// The neighbor is the only recipient, so the epoch alone is its annotation.
			hops = append(hops, hop{link, epoch, true, !t.guard.Trusts(b.Router)})
		default:
			hops = append(hops, hop{link, pathAnnotation(epoch, b), false, !t.guard.Trusts(b.Router)})
		}
	}
	return hops, lost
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

// pathAnnotation returns the annotation of a copy that the neighbor must forward along b.
func pathAnnotation(epoch *amqp.Change, b *mesh.Branch) *amqp.Change {
	epochText, _ := epoch.Value.Text()
	path := amqp.Set(annotationPath, string(appendPath(bytes.Clone(epochText), b)))
	return &path
}

// appendPath appends a subtree in preorder: the router's name, prefixed with a slash if it only forwards the copy, then
// its children, then a slash. For example, " b c / /d e / / /" goes to b, from there to c, and through d to e. Names
// contain neither slashes nor spaces.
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

// transit is a parsed path annotation: what this router does with the copies that carry it.
type transit struct {
	epoch       pathEpoch
	guards      *[NumPriorities]OrderGuard // of the origin; nil if order is not checked
	local       bool                       // this router is a recipient
	hops        []hop
	unreachable int // recipients without a path from here
}

// localTransit applies to copies without a path annotation.
var localTransit = &transit{local: true}

// transitCache caches parsed path annotations until the topology changes.
type transitCache struct {
	all  sync.Map // annotation text -> *transit
	size atomic.Int64
}

// maxTransitCacheBytes bounds the cache. Well-behaved routers use one annotation per origin and audience.
const maxTransitCacheBytes = 4 << 20

// transit returns the parsed form of a path annotation.
func (t *Table) transit(path string) *transit {
	// The cache is loaded first. If the topology changes meanwhile, the stale result goes into the discarded cache.
	known := t.transits.Load()
	if r, ok := known.all.Load(path); ok {
		return r.(*transit)
	}
	r := &transit{}
	if words := strings.Fields(path); len(words) > 0 {
		r.epoch = parseEpoch(words[0])
		r.guards = t.peers.OrderGuards(r.epoch.origin)
		// The words are the epoch, this router, and its children. Without a subtree the copy is only for this router.
		// In a subtree, the name of a router that only forwards has a slash and does not compare equal.
		r.local = len(words) == 1 || words[1] == t.node
		epoch := amqp.Set(annotationPath, words[0])
		next, _ := parsePath(words[min(2, len(words)):], 0)
		t.mu.Lock()
		r.hops, r.unreachable = t.hopsLocked(&epoch, next)
		t.mu.Unlock()
	}
	known.all.Store(path, r)
	if known.size.Add(int64(len(path))+100) > maxTransitCacheBytes {
		// Another router chooses the annotations, so the cache starts over instead of growing without bound.
		t.transits.CompareAndSwap(known, &transitCache{})
	}
	return r
}

// maxHops bounds the depth of a path.
const maxHops = 256

// parsePath parses the children of a router in the format of appendPath, and returns the remaining words.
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

// distribute gives a copy to each subscriber of a, or passes the message to its balancer. It ends the distributor's
// part.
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

// multicast gives a copy to each local subscriber and each next hop. For an anycast address it sends nothing and
// returns the balancer. Both come from one snapshot of the targets, because the policy may change concurrently.
func (d *Delivery) multicast(f *Forwarder, a *Address, b *endpoint.Batch) Balancer {
	targets := a.Targets()
	if targets.audience != nil { // purely local traffic must not wait for a topology change
		f.Table.pathMu.RLock()
		defer f.Table.pathMu.RUnlock()
		// The paths may have changed before the lock was taken.
		targets = a.Targets()
	}
	to := &a.to
	if d.routing.toQueue() {
		// Of a queue's message, only wildcard subscribers (forQueue) get copies.
		// Receivers of the address that have not joined the queue yet would process the message twice.
		if targets = targets.forQueue; targets == nil {
			return nil
		}
		to = &amqp.Change{Key: annotationToQueue, Value: a.to.Value}
		d.content.SetRemoteHead(nil, nil) // it may have been encoded with annotationTo
	}
	if targets.balancer != nil {
		// An anycast message gets its consumer's outcome, so it is neither accepted on enqueue nor paced.
		d.mu.Lock()
		d.routing.onEnqueue = false
		d.pacing.on.Store(false)
		d.mu.Unlock()
		return targets.balancer
	}
	others := targets.audience.fanout(d.envelope.priority)
	if queued := a.queue.Load().offer(d, b); !queued {
		targets.offerToClients(d, to, b)
	}
	for _, q := range targets.routers {
		// exclude is the edge that sent the message, which has served its own clients.
		if q != d.routing.exclude {
			q.offerLastHop(d, to, b)
		}
	}
	if len(targets.patterns) > 0 {
		targets.offerToWildcardEdges(d, to, b)
	}
	d.sendToHops(others.hops, to, b)
	// The copies for a router whose path is changing wait until the old path has drained (path.go).
	for _, x := range others.held {
		x.hold(f, d, to, b)
	}
	d.countLost(f, dropNoPath, others.unreachable, b)
	return nil
}

// countLost counts copies that cannot be sent. They count as released, so the message is not treated as having no
// receivers.
func (d *Delivery) countLost(f *Forwarder, cause string, copies int, b *endpoint.Batch) {
	if copies > 0 {
		if !d.envelope.marker {
			f.metrics.dropped.WithLabelValues(cause).Add(float64(copies))
		}
		d.AddPending()
		d.done(released, nil, b)
	}
}

// sendToHops gives a copy to each hop.
func (d *Delivery) sendToHops(hops []hop, to *amqp.Change, b *endpoint.Batch) {
	for _, w := range hops {
		if f := w.queue.fwd; w.restricted && !f.mayForward(w.queue.Node, to) {
			d.countLost(f, dropGrant, 1, b)
			continue
		}
		var head []byte
		var err error
		if w.last {
			// All last hops share one encoding, which a nil head selects.
			err = d.ensureRemoteHead(to, w.path)
		} else {
			head, err = d.content.EncodeHead(nil, *to, *w.path)
		}
		if err == nil {
			d.AddPending()
			w.queue.offer(d, head, b)
		}
	}
}
