package multicast

import (
	"strings"
	"sync"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/syncutil"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Transit says what this router does with a copy of a message from another router: whether to deliver the copy locally, and where
// to forward it. The origin (the publisher's router) computes the tree of routers that a copy must visit, and sends that path
// along with the copy (wire.Label.Path). A Transit is the parsed path. It is immutable, and shared by all copies with the same
// path.
type Transit struct {
	// Local reports whether this router is a recipient.
	Local bool

	epoch  pathEpoch
	guards *OrderGuards // for the origin router; nil if order is not checked
	next   tree
}

// localTransit applies to copies without a path.
var localTransit = &Transit{Local: true}

// Transit parses a wire.Label.Path. The result is cached.
func (p *Paths) Transit(path string) *Transit {
	if path == wire.NoPath {
		return localTransit
	}
	// A path change replaces p.cache. Load the cache first, so that if the paths change during this call, the stale result goes
	// into the old cache, which is no longer used.
	c := p.cache.Load()
	if t, ok := c.transits.Load(path); ok {
		return t.(*Transit)
	}
	t := &Transit{}
	if words := strings.Fields(path); len(words) > 0 {
		t.epoch = parseEpoch(words[0])
		t.guards = p.network.OrderGuards(t.epoch.origin)
		// The words are the path epoch (the version of the origin's topology), this router's name, and this router's children
		// (see appendPath). The name is "b" if router b is a recipient, and "/b", which does not equal Config.Node, if b only
		// forwards. A path with only the epoch also means that this router is a recipient.
		t.Local = len(words) == 1 || words[1] == p.cfg.Node
		children, _ := parsePath(words[min(2, len(words)):], 0)
		p.mu.Lock()
		t.next = p.hopsLocked(words[0], children)
		p.mu.Unlock()
	}
	c.transits.Store(path, t)
	p.chargeCache(c, path)
	return t
}

// Forward passes another router's copy to the next routers on the path. The caller holds a reference to d.
func (p *Paths) Forward(d *delivery.Delivery, t *Transit, b *endpoint.Batch) {
	if d.Marker && len(t.next.hops) > 0 {
		p.markers.add(d, t.next.hops)
	}
	p.sendAlong(&t.next, d, b)
}

// OrderGuards holds the newest path epoch that has arrived from one origin, for each priority class.
type OrderGuards [wire.NumClasses]struct {
	mu     sync.Mutex
	newest pathEpoch
}

// InOrder keeps messages in order across a path change (guarantee G3; see switch.go). If a copy from a newer path epoch has
// already arrived, that copy has overtaken this one, and InOrder returns false. Otherwise it calls deliver and returns true.
// Calls for the same origin and class are serialized.
func (t *Transit) InOrder(class endpoint.Priority, deliver func()) bool {
	if t.guards != nil {
		guard := &t.guards[wire.ClassIndex(class)]
		guard.mu.Lock()
		defer guard.mu.Unlock()
		// Compare epochs only within one incarnation (one start) of the origin. Copies from different incarnations have no
		// publisher in common, so their order does not matter.
		if t.epoch.incarnation == guard.newest.incarnation && t.epoch.number < guard.newest.number {
			return false
		}
		guard.newest = t.epoch
	}
	deliver()
	return true
}

// transitMarkers tracks the flush markers that this router is forwarding. An origin sends such a marker down an old path, and
// waits for it before using a new path (switch.go). The origin stops waiting if it sees no progress, but can observe only the
// first hop. A marker may wait here behind a long backlog on a slow link, so this router reports its own progress to the origin.
type transitMarkers struct{ syncutil.Set[*transitMarker] }

type transitMarker struct {
	delivery *delivery.Delivery
	hops     []hop
	acked    atomic.Uint64 // bytes acknowledged on the hops' connections at the last check
}

func (all *transitMarkers) add(d *delivery.Delivery, hops []hop) {
	d.Pin()
	m := &transitMarker{delivery: d, hops: hops}
	m.progressed()
	all.Add(m)
}

// progressed reports whether the next hops have made progress since the last call.
func (m *transitMarker) progressed() bool {
	var acked uint64
	for _, h := range m.hops {
		acked += h.link.Conn().BytesAcked()
	}
	return Progressed(m.acked.Swap(acked), acked)
}

// Tick reports the progress of flush markers. It must be called more often than Config.FlushTimeout.
func (p *Paths) Tick() {
	for _, m := range p.markers.List() {
		if m.delivery.Origin() == nil {
			p.markers.Remove(m)
		} else if m.progressed() {
			m.delivery.ReportProgress(nil)
		}
	}
}
