package forward

import (
	"math"
	"slices"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/waypoint/model"
)

// Wildcard subscribers.
//
// A pattern is an entry of the Table like any address: it has local consumers and interested routers, and is announced by
// its name. Nothing is published to it. Instead, the Targets of an address refer to the Targets of the patterns that match
// it, and their audience is the union of all, so a router gets one copy however many of its patterns match (G5).
//
// Patterns are matched lazily. A change to any pattern only increments a version, and Address.Targets matches again when
// it finds its snapshot older than that. Updating the matching addresses at once would cost each attach a time proportional
// to the number of addresses.

// annotationToQueue replaces annotationTo in the copy of a queue's message, which only wildcard subscribers may get.
const annotationToQueue amqp.Symbol = "x-opt-posthouse-to-queue"

// neverStale is the version of Targets that do not depend on patterns.
const neverStale = math.MaxUint64

// wildcards indexes the patterns of a Table. Table.mu guards it, but version may be read without the lock.
type wildcards struct {
	version  atomic.Uint64 // incremented when the matches of any address may have changed
	patterns model.PatternMap[*Address]
	// matchable reports whether patterns may match an address, which the policy decides.
	matchable func(address string) bool

	matched map[*Address][2]*audience // the addresses that a pattern matches, with the audiences that they hold
	swept   uint64                    // the version at the last sweepMatches
}

// invalidate makes all addresses match again before their next message.
func (w *wildcards) invalidate() {
	if w.patterns.Len() > 0 {
		w.version.Add(1)
	}
}

// match returns the patterns that match an address, appended to found.
func (w *wildcards) match(found []*Address, address string) []*Address {
	w.patterns.Each(address, func(p *Address) bool {
		found = append(found, p)
		return true
	})
	if len(found) > 0 && (address == "" || model.IsPattern(address) || !w.matchable(address)) {
		return nil
	}
	return found
}

// rematch brings the targets of an address up to date with the patterns, and returns them.
func (t *Table) rematch(a *Address) *Targets {
	t.mu.Lock()
	defer t.mu.Unlock()
	w, old := &t.wildcards, a.targets.Load()
	version := w.version.Load()
	if old.version >= version || a.refs == 0 {
		return old
	}
	targets := &Targets{Queues: old.Queues, hasRemote: old.hasRemote, audience: a.remote, version: version}
	var nodes []string
	for _, p := range w.match(make([]*Address, 0, 8), a.Name) {
		targets.addPattern(p)
		for _, node := range p.remote.all() {
			if t.guard.Grant(node).AllowsAddress(p.Name) {
				nodes = append(nodes, node)
			}
		}
	}
	// The new audiences are acquired before the old ones are released, so that an unchanged one is not computed again.
	var held [2]*audience
	if len(nodes) > 0 {
		held = [2]*audience{t.acquireAudienceLocked(nodes), t.acquireAudienceLocked(slices.Concat(nodes, a.remote.all()))}
		targets.audience = held[1]
	}
	t.unmatchLocked(a)
	if len(nodes) > 0 || len(targets.patterns) > 0 {
		targets.forQueue = &Targets{patterns: targets.patterns, audience: held[0]}
		w.matched[a] = held
	}
	a.targets.Store(targets)
	return targets
}

// addPattern adds the local subscribers of a matching pattern. Table.mu must be held.
func (t *Targets) addPattern(p *Address) {
	if len(p.clients) > 0 {
		t.patterns = append(t.patterns, p.targets.Load())
	}
}

// unmatchLocked releases what an address holds because of matching patterns.
func (t *Table) unmatchLocked(a *Address) {
	if held, ok := t.wildcards.matched[a]; ok {
		t.releaseAudienceLocked(held[0])
		t.releaseAudienceLocked(held[1])
		delete(t.wildcards.matched, a)
	}
}

// sweepMatches discards stale matches, so that an idle address does not keep the links of former subscribers in memory.
func (t *Table) sweepMatches() {
	t.mu.Lock()
	defer t.mu.Unlock()
	w := &t.wildcards
	version := w.version.Load()
	if w.swept == version {
		return
	}
	w.swept = version
	for a := range w.matched {
		if a.targets.Load().version < version {
			t.routeLocked(a)
		}
	}
}

// matchLocal returns the local wildcard subscribers of an address that need not be in the table, or nil if there are none.
// Its cost depends on the length of the address, and not on the number of patterns.
func (t *Table) matchLocal(address string) *Targets {
	if t.wildcards.version.Load() == 0 { // there has never been a pattern
		return nil
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	var targets Targets
	for _, p := range t.wildcards.match(make([]*Address, 0, 8), address) {
		targets.addPattern(p)
	}
	if len(targets.patterns) == 0 {
		return nil
	}
	return &Targets{patterns: targets.patterns}
}

// HasWildcardConsumers reports whether a local consumer's pattern matches an address.
func (t *Table) HasWildcardConsumers(address string) bool { return t.matchLocal(address) != nil }

// offerToPatterns gives a copy to each local wildcard subscriber. An edge gets one for all its patterns, and none if it is
// among t.Queues.
func (t *Targets) offerToPatterns(d *Delivery, to *amqp.Change, b *endpoint.Batch) {
	overlap := len(t.patterns) > 1 || t.hasRemote
	served := map[*SendQueue]bool{}
	if t.hasRemote {
		for _, q := range t.Queues {
			if q.Edge {
				served[q] = true
			}
		}
	}
	for _, p := range t.patterns {
		for _, q := range p.Queues {
			if q.Edge && overlap {
				if served[q] {
					continue
				}
				served[q] = true
			}
			if q != d.exclude {
				q.offerLastHop(d, to, b)
			}
		}
	}
}

// headWithAddress returns the bytes that precede body for a wildcard subscriber: the header and annotations, with the
// address. It returns nil for a message in another format, which cannot be edited. Only the distributor may call it.
func (d *Delivery) headWithAddress(to *amqp.Change) []byte {
	if d.addressedHead != nil || d.format != wire.FormatAMQP {
		return d.addressedHead
	}
	var s amqp.Sections
	if scanHead(&s, d.msg.Bytes()) != nil {
		return nil // unreachable: scan has validated the message
	}
	address := amqp.Change{Key: wire.AnnotationAddress, Value: to.Value}
	edit := amqp.Edit{DropDeliveryAnnotations: true, MessageAnnotations: append(wire.RemoveReserved(&s), address)}
	room := make([]byte, 0, len(d.msg.Bytes())-len(d.body)+len(address.Key)+len(address.Value)+16)
	if head, err := edit.AppendHead(room, &s); err == nil {
		d.addressedHead = head
	}
	return d.addressedHead
}
