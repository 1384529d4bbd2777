package mesh

import (
	"fmt"
	"maps"
	"slices"
	"time"
)

// Config identifies the router that a Mesh belongs to.
type Config struct {
	Router string // this router's name, unique in the network
	// Incarnation distinguishes this start of the router from earlier starts, and should increase each time. If it does not, the
	// other routers at first ignore this router's state as outdated. The router recovers when a neighbor sends it the state that
	// the network remembers, by flooding a higher version (handleOwnState).
	Incarnation uint64
}

const (
	helloInterval = 5 * time.Second
	deadInterval  = 4 * helloInterval // a neighbor that is silent this long is down
	// interestGrace is how long an unreachable router's interest (the addresses that it consumes or serves) stays in effect.
	interestGrace = 30 * time.Second

	// ForgetAfter is how long an unreachable router is remembered.
	ForgetAfter = 10 * time.Minute
)

// Link identifies a connection to a neighbor. There may be several links to the same neighbor.
type Link uint64

// Mesh is one router's view of the network, in a link-state routing protocol (see doc.go). For each router, it holds the state
// (the router's neighbors and link costs) and the interest (the addresses that the router consumes or serves). A Mesh is not safe
// for concurrent use, but its Table is.
type Mesh struct {
	cfg      Config
	links    map[Link]*link
	routers  map[string]*router // by name, including this router
	own      *router
	bumps    int       // how often this router has recently raised its own incarnation; at most maxBumps
	lastBump time.Time // time of the last increase

	pending map[string]uint64 // changes from Set, flooded by the next Take
	out     []Send
	changes Changes
	table   *Table
	stale   bool // the table must be recomputed
}

// link is a connection to a neighbor.
type link struct {
	cost          uint32
	peer          string    // the neighbor's name; "" before the first Hello, and after deadInterval of silence
	helloReceived time.Time // when the last Hello arrived
	helloSent     time.Time // when the last Hello was sent

	// A neighbor's Hello lists the version that the neighbor has of each router, and this router responds with the newer updates,
	// but only for reachable routers. withheld maps each unreachable router to the version that the neighbor listed, so that
	// sendWithheld can send the newer updates once that router is reachable.
	withheld map[string]Digest
}

// router is the last known state and interest of a router.
type router struct {
	state    State
	interest interestSet
	// reported is true while the interest is in effect for the Mesh's caller: reportInterest has added the whole set to Changes,
	// and has not withdrawn it since.
	reported bool
	lost     time.Time // when the router became unreachable; zero while reachable
}

// Send is a message to send on a link. The message may be shared, and must not be modified.
type Send struct {
	Link    Link
	Message *Message
}

// Changes lists the changes since the last Take.
type Changes struct {
	Table     bool       // paths have changed
	Interest  []Interest // changes to the interest of routers that are, or recently were, reachable
	Conflicts []string   // neighbors that have this router's name, or that report another router with it

	Forgotten []string // routers removed after ForgetAfter
}

// Interest is an address that another router consumes or serves.
type Interest struct {
	Router  string
	Address string
	Value   uint64 // the value passed to Set; 0 withdraws the interest
}

// New returns a Mesh that contains only this router.
func New(cfg Config, now time.Time) (*Mesh, error) {
	if cfg.Router == "" || cfg.Incarnation == 0 {
		return nil, fmt.Errorf("mesh: Config.Router (%q) and Config.Incarnation (%d) are required", cfg.Router, cfg.Incarnation)
	}
	own := &router{state: State{Router: cfg.Router, Version: Version{Incarnation: cfg.Incarnation, Seq: 1}, Neighbors: map[string]uint32{}}}
	m := &Mesh{cfg: cfg, links: map[Link]*link{}, routers: map[string]*router{cfg.Router: own}, own: own, pending: map[string]uint64{}}
	m.table = newTable(cfg.Router, m.routers)
	return m, nil
}

// Up adds a connection to a neighbor. A cost of 0 counts as 1. The connection is used once the neighbor's Hello has arrived.
func (m *Mesh) Up(l Link, cost uint32, now time.Time) {
	m.links[l] = &link{cost: max(cost, 1)}
	m.hello(l, now)
}

// SetCost changes the cost of a connection that is up.
func (m *Mesh) SetCost(l Link, cost uint32) {
	m.links[l].cost = max(cost, 1)
	m.updateNeighbors()
}

// Resync asks the neighbor on a connection that is up for the updates that this router has missed.
func (m *Mesh) Resync(l Link, now time.Time) { m.hello(l, now) }

// Down removes a connection.
func (m *Mesh) Down(l Link, now time.Time) {
	if m.links[l] != nil {
		delete(m.links, l)
		m.updateNeighbors()
	}
}

// Set sets this router's interest in an address. The value is opaque, and 0 withdraws the interest.
func (m *Mesh) Set(address string, value uint64) { m.pending[address] = value }

// Receive processes a message from a neighbor.
func (m *Mesh) Receive(l Link, msg *Message, now time.Time) {
	k := m.links[l]
	if k == nil {
		return
	}
	if h := msg.Hello; h != nil && !m.handleHello(l, k, h, now) {
		return
	}
	for i := range msg.States {
		m.handleState(l, &msg.States[i], now)
	}
	for i := range msg.Interest {
		m.handleUpdate(l, &msg.Interest[i], now)
	}
}

// MarkAlive restarts the timeouts interestGrace and ForgetAfter for an unreachable router that the caller knows to be running.
func (m *Mesh) MarkAlive(name string, now time.Time) {
	if r := m.routers[name]; r != nil && !r.lost.IsZero() {
		r.lost = now
	}
}

// Tick sends hellos and handles timeouts. Call it several times per helloInterval.
func (m *Mesh) Tick(now time.Time) {
	for _, l := range slices.Sorted(maps.Keys(m.links)) {
		k := m.links[l]
		if k.peer != "" && now.Sub(k.helloReceived) > deadInterval {
			// The neighbor is silent. Keep the link and keep sending hellos, so that the neighbor's next Hello revives the link.
			k.peer = ""
			m.updateNeighbors()
		}
		if now.Sub(k.helloSent) >= helloInterval {
			m.hello(l, now)
		}
	}
	m.refresh()
	for name, r := range m.routers {
		switch {
		case r == m.own || m.table.Reaches(name):
			r.lost = time.Time{}
		case r.lost.IsZero():
			r.lost = now
		case now.Sub(r.lost) > ForgetAfter:
			m.reportInterest(name, r, false)
			delete(m.routers, name)
			m.stale = true // the table still lists the deleted router
			m.changes.Forgotten = append(m.changes.Forgotten, name)
		case now.Sub(r.lost) > interestGrace:
			// The outage is not a short one, so report the interest as withdrawn. Keep r.interest in case the router returns.
			m.reportInterest(name, r, false)
		}
	}
}

// Take returns the messages to send, in order, and the changes since the last call.
func (m *Mesh) Take() ([]Send, Changes) {
	for _, change := range m.own.interest.set(m.pending) {
		change.Router = m.cfg.Router
		change.Incarnation = m.own.state.Version.Incarnation
		m.flood(0, &Message{Interest: []InterestUpdate{change}})
	}
	clear(m.pending)
	m.refresh()
	out := m.out
	changes := m.changes
	m.out = nil
	m.changes = Changes{}
	return out, changes
}

// Table returns the current paths. The result is immutable.
func (m *Mesh) Table() *Table {
	m.refresh()
	return m.table
}

// hello sends a Hello with this router's name, and the version that this router has of each router's state and interest.
// Unreachable routers are omitted, so that the whole network eventually forgets a dead router.
func (m *Mesh) hello(l Link, now time.Time) {
	m.refresh()
	h := &Hello{Router: m.cfg.Router, Peer: m.links[l].peer, Has: map[string]Digest{}}
	for name, r := range m.routers {
		if r == m.own || m.table.Reaches(name) {
			h.Has[name] = Digest{Version: r.state.Version, InterestSeq: r.interest.seq}
		}
	}
	m.links[l].helloSent = now
	m.send(l, &Message{Hello: h})
}

// handleHello processes a Hello and sends the updates that the neighbor lacks. It returns false if the neighbor's name is
// invalid.
func (m *Mesh) handleHello(l Link, k *link, h *Hello, now time.Time) bool {
	if h.Router == m.cfg.Router || h.Router == "" {
		m.changes.Conflicts = append(m.changes.Conflicts, fmt.Sprintf("the other end of connection %d", l))
		return false
	}
	k.helloReceived = now
	if k.peer != h.Router {
		k.peer = h.Router
		m.updateNeighbors()
		m.hello(l, now) // the neighbor may have missed this router's first Hello
	} else if h.Peer != m.cfg.Router {
		m.hello(l, now) // The neighbor does not know this router's name, for example after a timeout, so send the name again.
	}
	m.refresh()
	// Record the neighbor's version of every router. sendWithheld sends the missing updates of the reachable routers at once, and
	// leaves the other routers in k.withheld until they become reachable.
	k.withheld = map[string]Digest{}
	for name := range m.routers {
		k.withheld[name] = h.Has[name]
	}
	m.sendWithheld(l)
	return true
}

// sendWithheld sends a neighbor the missing state and interest of each router in link.withheld that has become reachable.
func (m *Mesh) sendWithheld(l Link) {
	withheld := m.links[l].withheld
	var states Message
	var updates []InterestUpdate
	for _, name := range slices.Sorted(maps.Keys(withheld)) {
		r := m.routers[name]
		has := withheld[name]
		if r != m.own && !m.table.Reaches(name) {
			// Sending the state of an unreachable router would prevent the network from ever forgetting that router.
			continue
		}
		delete(withheld, name)
		if has.Version.Compare(r.state.Version) < 0 {
			states.States = append(states.States, r.state)
		}
		if has.Version.Incarnation != r.state.Version.Incarnation {
			// The neighbor's InterestSeq belongs to another incarnation of the router, and is not comparable with r.interest.seq.
			// Send the whole interest.
			has.InterestSeq = 0
		}
		if has.InterestSeq < r.interest.seq {
			for _, change := range r.interest.since(has.InterestSeq) {
				change.Router = name
				change.Incarnation = r.state.Version.Incarnation
				updates = append(updates, change)
			}
		}
	}
	// Send the states first, because the neighbor ignores interest updates for an unknown incarnation.
	if len(states.States) > 0 {
		m.send(l, &states)
	}
	for i := range updates {
		m.send(l, &Message{Interest: updates[i : i+1]})
	}
}

// updateNeighbors floods this router's state if the neighbors or their costs have changed.
func (m *Mesh) updateNeighbors() {
	current := map[string]uint32{}
	for _, k := range m.links {
		// Of several links to one neighbor, the cheapest counts.
		if cost, ok := current[k.peer]; k.peer != "" && (!ok || k.cost < cost) {
			current[k.peer] = k.cost
		}
	}
	if maps.Equal(current, m.own.state.Neighbors) {
		return
	}
	m.own.state.Neighbors = current
	m.own.state.Version.Seq++
	m.stale = true
	m.flood(0, &Message{States: []State{m.own.state}})
}

// maxRouters bounds the memory that a faulty neighbor can use by inventing routers.
const maxRouters = 10_000

// handleState stores and floods a router's state, if the state is newer than the known state.
func (m *Mesh) handleState(from Link, s *State, now time.Time) {
	if s.Router == m.cfg.Router {
		m.handleOwnState(from, s.Version, now)
		return
	}
	r := m.routers[s.Router]
	if r == nil {
		if len(m.routers) == maxRouters {
			return
		}
		r = &router{}
		m.routers[s.Router] = r
	}
	if r.state.Version.Compare(s.Version) >= 0 {
		// This router has already flooded the same or a newer state. Stopping here ends the flood.
		return
	}
	m.resetIfRestarted(s.Router, r, s.Version.Incarnation)
	r.state = *s
	m.stale = true
	m.flood(from, &Message{States: []State{*s}})
}

// maxBumps limits the number of bumps. In a bump, a router raises its own incarnation above a higher one that the network
// remembers for its name. One bump is needed if the router has restarted with a lower incarnation, as after the clock was set
// back. Repeated bumps mean that another live router has the same name. That router may stop, so the count resets after
// interestGrace without a bump.
const maxBumps = 3

// handleOwnState handles a received state that carries this router's name. If the received version is newer than the current
// version, this router floods its real state with a still higher version.
func (m *Mesh) handleOwnState(from Link, v Version, now time.Time) {
	if now.Sub(m.lastBump) >= interestGrace {
		m.bumps = 0
	}
	switch own := &m.own.state; {
	case v.Incarnation > own.Version.Incarnation && m.bumps == maxBumps:
		// Higher incarnations keep appearing, so a live router has the same name. Report the conflict, because otherwise the two
		// routers would keep bumping forever.
		m.changes.Conflicts = append(m.changes.Conflicts, m.links[from].peer)
	case v.Incarnation > own.Version.Incarnation:
		// The network remembers an earlier process with a higher incarnation. The other routers drop a router's interest when the
		// incarnation changes, so resend the whole interest.
		m.bumps++
		m.lastBump = now
		own.Version = Version{Incarnation: v.Incarnation + 1, Seq: 1}
		again := &Message{States: []State{*own}, Interest: m.own.interest.since(0)}
		for i := range again.Interest {
			again.Interest[i].Router = own.Router
			again.Interest[i].Incarnation = own.Version.Incarnation
		}
		m.flood(0, again)
	case v.Compare(own.Version) > 0:
		// An earlier process had the same incarnation and reached a higher sequence number.
		own.Version.Seq = v.Seq + 1
		m.flood(0, &Message{States: []State{*own}})
	}
}

// resetIfRestarted drops a router's interest if the router has a new incarnation.
func (m *Mesh) resetIfRestarted(name string, r *router, incarnation uint64) {
	if r.state.Version.Incarnation == incarnation {
		return
	}
	m.reportInterest(name, r, false)
	r.interest = interestSet{}
}

// resyncInterval rate-limits the hellos that request missing updates. Without the limit, every update that follows a gap would
// trigger a Hello.
const resyncInterval = 100 * time.Millisecond

// handleUpdate applies and floods an update of a router's interest, unless the update is already known.
func (m *Mesh) handleUpdate(from Link, w *InterestUpdate, now time.Time) {
	r := m.routers[w.Router]
	if r == m.own {
		return // only Set changes this router's own interest
	}
	if r == nil || r.state.Version.Incarnation < w.Incarnation {
		// The update is from a router or an incarnation whose state has not arrived yet, so drop the update. The neighbor sends
		// the state and the update in response to this router's next Hello.
		return
	}
	if r.state.Version.Incarnation > w.Incarnation || w.Seq <= r.interest.seq {
		// The update comes from an earlier process, or has already arrived on another path.
		return
	}
	if w.From > r.interest.seq {
		// An earlier update is missing, so drop w. Applying w would advance the sequence number past the gap, and the missing
		// update would never be requested.
		if now.Sub(m.links[from].helloSent) > resyncInterval {
			m.hello(from, now) // request the missing updates
		}
		return
	}
	r.interest.apply(w, func(address string, value uint64) {
		// Report single changes only if the caller already has the router's interest. Otherwise reportInterest reports the whole
		// set, including this change, when the router becomes reachable.
		if r.reported {
			m.changes.Interest = append(m.changes.Interest, Interest{Router: w.Router, Address: address, Value: value})
		}
	})
	m.flood(from, &Message{Interest: []InterestUpdate{*w}})
}

// flood sends msg on every link except the one on which it arrived (0 for none). Parallel links to a neighbor are all used,
// because one may be a dead connection to the neighbor's previous process.
func (m *Mesh) flood(from Link, msg *Message) {
	for _, l := range slices.Sorted(maps.Keys(m.links)) {
		if l != from && m.links[l].peer != "" {
			m.send(l, msg)
		}
	}
}

func (m *Mesh) send(l Link, msg *Message) { m.out = append(m.out, Send{l, msg}) }

// refresh recomputes a stale table, and reports the interest of routers that became reachable.
func (m *Mesh) refresh() {
	if !m.stale {
		return
	}
	m.stale = false
	m.table = newTable(m.cfg.Router, m.routers)
	m.changes.Table = true
	for _, name := range m.table.Reachable() {
		m.reportInterest(name, m.routers[name], true)
	}
	for _, l := range slices.Sorted(maps.Keys(m.links)) {
		m.sendWithheld(l)
	}
}

// reportInterest adds all of a router's interest to the changes, as either present or withdrawn.
func (m *Mesh) reportInterest(name string, r *router, present bool) {
	if r.reported == present {
		return
	}
	r.reported = present
	for _, address := range slices.Sorted(maps.Keys(r.interest.live)) {
		value := uint64(0)
		if present {
			value = r.interest.live[address]
		}
		m.changes.Interest = append(m.changes.Interest, Interest{Router: name, Address: address, Value: value})
	}
}
