// Package multicast carries copies of a message to all routers that are interested in the message's address.
//
// Multicast is source-routed. The origin, which is the publisher's router, computes a tree that reaches the interested routers.
// The origin sends one copy to each neighbor in the tree, labeled with that neighbor's subtree. The neighbor delivers the copy
// locally if it is a recipient, and forwards the copy along the subtree (transit.go). For example, if 10 recipients are all
// behind one neighbor, the origin sends 1 copy, not 10.
//
// Each router appears in exactly one subtree, so no router gets a duplicate, even while routers disagree about the topology (G5).
// A copy that cannot follow its path is dropped. A transit router never reroutes a copy, because that could reorder messages
// (switch.go).
//
// # Terms
//
// Package delivery defines copy, part and reference.
//
//   - audience: the set of routers that must get a message ([Audience]). Each of these routers is a "recipient".
//   - class: one of the three priorities of copies between routers. Order is preserved only within a class.
//   - path: the sequence of routers that the copies of one class take from the origin to one recipient.
//   - hop: a step from this router to a neighbor, with the subtree that the neighbor must serve.
//   - transit router: a router that forwards another router's copy. A [Transit] says what to do with such a copy.
//   - epoch: the version of the topology with which the origin routed a copy (pathEpoch), and not the glossary's epoch.
//   - flush marker: a copy without an address, which the origin sends down an old path. When the marker is settled, all earlier
//     copies have arrived or are lost, and the path is "flushed".
//   - path switch: the change from an old path to a new path. New copies are "held" until the old path is flushed, or makes no
//     progress for [FlushTimeout] (pathSwitch).
//   - order guard: a recipient's record of the newest epoch from one origin. Copies of older epochs are dropped ([OrderGuards]).
package multicast

import (
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unique"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Network is this router's view of the other interior routers. The methods do not block.
type Network interface {
	// Topology returns the current topology, which is immutable.
	Topology() *mesh.Table
	// Defer runs f soon, on a goroutine that holds no lock of the data plane.
	Defer(f func())
	// OrderGuards returns the record of the newest epochs seen from the origin router node, or nil if that router is unknown.
	OrderGuards(node string) *OrderGuards
	// IsPresumedDead reports whether a router to which there is no path has been out of contact for longer than a brief
	// interruption would last.
	IsPresumedDead(node string) bool
}

// Config configures Paths. All fields are required.
type Config struct {
	Node string // this router
	// FlushTimeout is how long a path switch waits for an old path that makes no progress. It is normally the constant
	// FlushTimeout.
	FlushTimeout time.Duration
	// Window bounds the copies that are held during one path switch. Window.Timeout does not apply.
	Window  buffer.Window
	Memory  *buffer.UserMemory // charged for held copies; belongs to no user
	Guard   *auth.Guard
	Metrics *delivery.Metrics
}

// Paths maintains the paths from this router to the other interior routers. It is safe for concurrent use.
type Paths struct {
	cfg     Config
	network Network
	cache   atomic.Pointer[cache] // replaced when a path changes
	markers transitMarkers

	// sending is held for reading while copies are sent, and for writing while paths change. Lock sending before mu.
	sending sync.RWMutex

	mu sync.Mutex
	// topology is a snapshot that only Paths.change updates. Routing by the live topology could send a copy along a new path
	// before the old path is flushed.
	topology    *mesh.Table
	links       map[string]*neighbor.Link
	used        map[string]*[wire.NumClasses]path // the paths in use, by destination
	incarnation string                            // identifies this start of the router
	epoch       uint64                            // counts topology changes
}

// cache holds the trees and transits that were computed from the current paths.
type cache struct {
	trees    sync.Map // Audience -> *[wire.NumClasses]tree
	transits sync.Map // wire.Label.Path -> *Transit
	bytes    atomic.Int64
}

// maxCacheBytes bounds the cache, because clients and other routers choose the keys. A full cache is replaced by an empty cache.
const maxCacheBytes = 4 << 20

// chargeCache adds the size of a new entry, estimated from the length of its key, to c.bytes. If c then exceeds maxCacheBytes and
// is still the current cache, an empty cache replaces it.
func (p *Paths) chargeCache(c *cache, key string) {
	if c.bytes.Add(int64(2*len(key)+256)) > maxCacheBytes {
		p.cache.CompareAndSwap(c, &cache{})
	}
}

// New returns a Paths without links. Connect must be called next.
func New(cfg Config) *Paths {
	return &Paths{
		cfg: cfg, links: map[string]*neighbor.Link{}, used: map[string]*[wire.NumClasses]path{},
		incarnation: strconv.FormatInt(time.Now().UnixMicro(), 36),
	}
}

// Connect sets the network.
func (p *Paths) Connect(network Network) {
	p.network = network
	p.Reroute()
}

// SetLink sets the link to another interior router, or removes the link if link is nil. It reports whether anything changed.
func (p *Paths) SetLink(node string, link *neighbor.Link) (changed bool) {
	if p.Link(node) == link {
		return false
	}
	p.change(func() {
		p.links[node] = link
		if link == nil {
			delete(p.links, node)
		}
	})
	return true
}

// Reroute applies a change of the topology, or of the routers' grants. A grant limits the addresses for which an untrusted
// router gets copies.
func (p *Paths) Reroute() { p.change(func() {}) }

// change calls edit under the locks, and starts a new epoch.
func (p *Paths) change(edit func()) {
	p.sending.Lock()
	defer p.sending.Unlock()
	p.mu.Lock()
	edit()
	p.topology = p.network.Topology()
	switches := p.advanceEpochLocked()
	p.cache.Store(&cache{})
	p.mu.Unlock()
	// Begin the switches only after unlocking p.mu, because pathSwitch.begin takes a link's lock, which must not be taken while
	// p.mu is held.
	for _, sw := range switches {
		sw.begin()
	}
}

// Link returns the link to another interior router, or nil.
func (p *Paths) Link(node string) *neighbor.Link {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.links[node]
}

// NumLinks returns the number of connected interior routers.
func (p *Paths) NumLinks() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.links)
}

// Cost returns the cost of the path to a router.
func (p *Paths) Cost(node string) int {
	_, cost, _ := p.network.Topology().Next(node)
	return int(cost)
}

// Audience is a set of routers. It is comparable, and the zero value is empty. Addresses with equal audiences share the same
// trees, which are computed on first use, so a topology change has no cost per address.
type Audience struct{ names unique.Handle[string] }

// AudienceOf returns the set of the given routers. It may modify nodes.
func AudienceOf(nodes []string) Audience {
	if len(nodes) == 0 {
		return Audience{}
	}
	slices.Sort(nodes)
	return Audience{unique.Make(strings.Join(slices.Compact(nodes), " "))}
}

// IsEmpty reports whether the set has no router.
func (a Audience) IsEmpty() bool { return a == Audience{} }

// Nodes returns the routers in a new, sorted slice.
func (a Audience) Nodes() []string {
	if a.IsEmpty() {
		return nil
	}
	return strings.Split(a.names.Value(), " ")
}

// tree says how copies get from this router to the recipients. It is immutable.
type tree struct {
	hops        []hop
	held        []*pathSwitch // recipients whose copies wait for a path switch
	unreachable []string      // recipients without a path
}

// hop is one copy of a message to a neighbor.
type hop struct {
	link *neighbor.Link
	// path is the text for the copy's wire.Label.Path: the epoch, followed by the subtree (see appendPath). The subtree is
	// omitted if the copy is only for the neighbor.
	path string
	// restricted is set if this router does not trust the neighbor (auth.Guard.Trusts). Paths.sendAlong then drops a copy unless
	// the neighbor's grant allows the copy's address. Flush markers are exempt.
	restricted bool
}

// Send sends copies of a message that was published at this router. The caller holds a reference to d.
func (p *Paths) Send(d *delivery.Delivery, to Audience, b *endpoint.Batch) {
	if to.IsEmpty() {
		return // Return before locking p.sending, so that purely local traffic never waits for a topology change.
	}
	p.sending.RLock()
	defer p.sending.RUnlock()
	p.sendAlong(p.treeTo(to, d.Priority), d, b)
}

// Reachable returns how many routers of an audience have a path, or are waiting for a path switch.
func (p *Paths) Reachable(to Audience, class endpoint.Priority) int {
	if to.IsEmpty() {
		return 0
	}
	return len(to.Nodes()) - len(p.treeTo(to, class).unreachable)
}

func (p *Paths) sendAlong(t *tree, d *delivery.Delivery, b *endpoint.Batch) {
	for _, h := range t.hops {
		if h.restricted && !d.Marker && !p.cfg.Guard.Grant(h.link.Node).AllowsAddress(d.Address) {
			p.cfg.Metrics.DropUnsendable(d, delivery.DropGrant, 1, b)
		} else {
			h.link.Offer(d, h.path, b)
		}
	}
	for _, sw := range t.held {
		sw.hold(d, b)
	}
	for _, node := range t.unreachable {
		// The outcome released tells the publisher to try again, which is pointless if the recipient has died together with its
		// subscribers. The copy is then only counted, so that the message gets the outcome that it would have without those
		// subscribers (G8). A publisher that waits for the subscribers' outcomes must still learn that there was none.
		needsNoOutcome := d.OnEnqueue && !d.Marker
		if needsNoOutcome && p.network.IsPresumedDead(node) {
			p.cfg.Metrics.Dropped(delivery.DropNoPath, d.Messages())
		} else {
			p.cfg.Metrics.DropUnsendable(d, delivery.DropNoPath, 1, b)
		}
	}
}

func (p *Paths) treeTo(to Audience, class endpoint.Priority) *tree {
	// Load the cache before computing the trees. If the paths change during the computation, p.cache is replaced, so the stale
	// trees go into a cache that is no longer used.
	c := p.cache.Load()
	trees, ok := c.trees.Load(to)
	if !ok {
		trees = p.computeTrees(to.Nodes())
		c.trees.Store(to, trees)
		p.chargeCache(c, to.names.Value())
	}
	return &trees.(*[wire.NumClasses]tree)[wire.ClassIndex(class)]
}

func (p *Paths) computeTrees(nodes []string) *[wire.NumClasses]tree {
	p.mu.Lock()
	defer p.mu.Unlock()
	whole := p.treeLocked(nodes)
	trees := new([wire.NumClasses]tree)
	for i := range trees {
		var held []*pathSwitch
		var ready []string
		for _, node := range nodes {
			if sw := p.usePathsLocked(node)[i].switching; sw != nil {
				held = append(held, sw)
			} else {
				ready = append(ready, node)
			}
		}
		trees[i] = whole
		if len(held) > 0 {
			trees[i] = p.treeLocked(ready)
			trees[i].held = held
		}
	}
	return trees
}

func (p *Paths) treeLocked(nodes []string) tree {
	return p.hopsLocked(p.epochLocked(), p.branchesLocked(nodes))
}

// branchesLocked returns the subtrees (branches), each starting at a neighbor, that together reach the routers in nodes. A router
// that is not in the topology gets a branch of its own, because this router may still have a direct link to it.
func (p *Paths) branchesLocked(nodes []string) []mesh.Branch {
	branches, unknown := p.topology.MulticastTree(nodes)
	for _, node := range unknown {
		branches = append(branches, mesh.Branch{Router: node, Recipient: true})
	}
	return branches
}

// hopsLocked returns a tree with one hop for each branch whose first router is connected to this router. The recipients in the
// remaining branches count as unreachable.
func (p *Paths) hopsLocked(epoch string, branches []mesh.Branch) (t tree) {
	for i := range branches {
		branch := &branches[i]
		link := p.links[branch.Router]
		if link == nil {
			t.unreachable = appendRecipients(t.unreachable, branch)
			continue
		}
		h := hop{link: link, path: epoch, restricted: !p.cfg.Guard.Trusts(branch.Router)}
		if !branch.Recipient || len(branch.Next) > 0 {
			h.path = string(appendPath([]byte(epoch), branch))
		}
		t.hops = append(t.hops, h)
	}
	return t
}

func appendRecipients(nodes []string, b *mesh.Branch) []string {
	if b.Recipient {
		nodes = append(nodes, b.Router)
	}
	for i := range b.Next {
		nodes = appendRecipients(nodes, &b.Next[i])
	}
	return nodes
}
