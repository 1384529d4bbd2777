package forward

import (
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/mesh"
)

// Multicast between routers is source-routed. The origin computes a tree that reaches all interested routers, and sends
// one copy to each neighbor in it, labeled with that neighbor's subtree. The neighbor delivers the copy locally if it
// is a recipient, and forwards it as the subtree says.
//
// Each router appears in exactly one subtree, so it never gets a duplicate, even while routers disagree about the
// topology (G5). A copy that cannot follow its path is dropped. A transit router never reroutes it, because that could
// reorder messages.

// The path in a copy's label is its epoch (see pathEpoch), followed by its subtree (see appendPath). The subtree is omitted if the
// copy is only for the neighbor. Copies that are not multicast between interior routers have noPath.
const noPath = ""

// hop is one copy of a message to a neighbor.
type hop struct {
	queue *SendQueue // to the neighbor
	path  string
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
	to.hops, to.unreachable = t.hopsLocked(t.epochText, next)
	to.unreachable += unreachable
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
func (t *Table) hopsLocked(epoch string, tree []mesh.Branch) (hops []hop, lost int) {
	for i := range tree {
		b := &tree[i]
		link := t.queues[b.Router]
		switch {
		case link == nil:
			lost += recipients(b)
		case b.Recipient && len(b.Next) == 0:
			// The neighbor is the only recipient, so the epoch alone is its path.
			hops = append(hops, hop{link, epoch, !t.guard.Trusts(b.Router)})
		default:
			hops = append(hops, hop{link, string(appendPath([]byte(epoch), b)), !t.guard.Trusts(b.Router)})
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

// transit is a parsed path: what this router does with the copies that carry it.
type transit struct {
	epoch       pathEpoch
	guards      *[NumPriorities]OrderGuard // of the origin; nil if order is not checked
	local       bool                       // this router is a recipient
	hops        []hop
	unreachable int // recipients without a path from here
}

// localTransit applies to copies without a path.
var localTransit = &transit{local: true}

// transitCache caches parsed paths until the topology changes.
type transitCache struct {
	all  sync.Map // path -> *transit
	size atomic.Int64
}

// maxTransitCacheBytes bounds the cache. Well-behaved routers use one path per origin and audience.
const maxTransitCacheBytes = 4 << 20

// transit returns the parsed form of a path.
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
		next, _ := parsePath(words[min(2, len(words)):], 0)
		t.mu.Lock()
		r.hops, r.unreachable = t.hopsLocked(words[0], next)
		t.mu.Unlock()
	}
	known.all.Store(path, r)
	if known.size.Add(int64(len(path))+100) > maxTransitCacheBytes {
		// Another router chooses the paths, so the cache starts over instead of growing without bound.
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
		d.pin() // the balancer may keep it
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
	d.routing.address = a.Name
	if d.routing.toQueue() {
		// Of a queue's message, only wildcard subscribers (forQueue) get copies.
		// Receivers of the address that have not joined the queue yet would process the message twice.
		if targets = targets.forQueue; targets == nil {
			return nil
		}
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
		targets.offerToClients(d, b)
	}
	for _, q := range targets.routers {
		// exclude is the edge that sent the message, which has served its own clients.
		if q != d.routing.exclude {
			q.offerLastHop(d, b)
		}
	}
	if len(targets.patterns) > 0 {
		targets.offerToWildcardEdges(d, b)
	}
	d.sendToHops(others.hops, b)
	// The copies for a router whose path is changing wait until the old path has drained (path.go).
	for _, x := range others.held {
		x.hold(f, d, b)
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
func (d *Delivery) sendToHops(hops []hop, b *endpoint.Batch) {
	for _, w := range hops {
		if f := w.queue.fwd; w.restricted && !f.mayForward(w.queue.Node, d.routing.address) {
			d.countLost(f, dropGrant, 1, b)
			continue
		}
		d.AddPending()
		w.queue.offer(d, w.path, b)
	}
}
