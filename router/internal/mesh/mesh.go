package mesh

import (
	"fmt"
	"maps"
	"slices"
	"time"
)

// Config is what New needs. Zero times take the defaults named.
type Config struct {
	Router string // this one's name, unique in the network
	Boot   uint64 // higher at each of its starts, or else it takes a moment longer until it is heard

	HelloEvery  time.Duration // default 5 s
	SilentAfter time.Duration // a neighbour that says nothing for so long is not there; default four Hellos
	MissFor     time.Duration // what is wanted at a router that can't be reached still counts for so long; default 30 s
	ForgetAfter time.Duration // a router that can't be reached is forgotten; default 10 min
}

// Link names a connection to a neighbour. There may be several to the same one.
type Link uint64

// Mesh is what one router knows of the network. It is not safe for concurrent use; its Table is.
type Mesh struct {
	cfg     Config
	links   map[Link]*link
	routers map[string]*router // by name, this one included
	own     *router
	lives   int       // see mostLives
	lived   time.Time // when it took the last

	pending map[string]uint64 // of Set, to be told by the next Take
	out     []Send
	news    News
	table   *Table
	stale   bool // the table is
}

// link is a connection to a neighbour.
type link struct {
	cost  uint32
	peer  string    // "": it has not said yet, or nothing for long
	heard time.Time // the last Hello
	asked time.Time // our own last one

	// withheld holds the peer's versions of the routers that were unreachable when its last Hello was answered. The
	// answer left them out, so they are sent when they become reachable.
	withheld map[string]Heard
}

// router is what is known of a router.
type router struct {
	state State
	wants wants
	told  bool      // they are in News
	lost  time.Time // since when it can't be reached; zero: it can
}

// Send is a message for a neighbour. It may be shared, and must not be changed.
type Send struct {
	Link    Link
	Message *Message
}

// News is what has changed for others.
type News struct {
	Table   bool     // ways have changed
	Wants   []Want   // addresses at routers that can be reached, or could be a short while ago, or, with Value 0, no longer
	Clashes []string // another router has this one's name: who says so

	Forgotten []string // routers that can't be reached for long
}

// Want is an address that is wanted or served at another router.
type Want struct {
	Router  string
	Address string
	Value   uint64 // what Set said; 0: no longer
}

// New begins with this router alone.
func New(cfg Config, now time.Time) (*Mesh, error) {
	if cfg.Router == "" || cfg.Boot == 0 {
		return nil, fmt.Errorf("mesh: Config.Router is %q and Boot %d; both are needed", cfg.Router, cfg.Boot)
	}
	for _, d := range []struct {
		v   *time.Duration
		def time.Duration
	}{{&cfg.HelloEvery, 5 * time.Second}, {&cfg.SilentAfter, 0}, {&cfg.MissFor, 30 * time.Second}, {&cfg.ForgetAfter, 10 * time.Minute}} {
		if *d.v == 0 {
			*d.v = d.def
		}
	}
	if cfg.SilentAfter == 0 {
		cfg.SilentAfter = 4 * cfg.HelloEvery
	}
	own := &router{state: State{Router: cfg.Router, Version: Version{Boot: cfg.Boot, Seq: 1}, Neighbours: map[string]uint32{}}}
	m := &Mesh{cfg: cfg, links: map[Link]*link{}, routers: map[string]*router{cfg.Router: own}, own: own, pending: map[string]uint64{}}
	m.table = newTable(cfg.Router, m.routers)
	return m, nil
}

// Up tells of a connection that stands, and what it costs to use it, at least 1. It is of use when the neighbour has said who it is.
func (m *Mesh) Up(l Link, cost uint32, now time.Time) {
	m.links[l] = &link{cost: max(cost, 1)}
	m.hello(l, now)
}

// Down tells that a connection is gone.
func (m *Mesh) Down(l Link, now time.Time) {
	if m.links[l] != nil {
		delete(m.links, l)
		m.neighbours()
	}
}

// Set says what is wanted or served here: any number but 0, which ends it. The same again changes nothing.
func (m *Mesh) Set(address string, value uint64) { m.pending[address] = value }

// Hear takes in what a neighbour has said.
func (m *Mesh) Hear(l Link, msg *Message, now time.Time) {
	k := m.links[l]
	if k == nil {
		return
	}
	if h := msg.Hello; h != nil && !m.greeted(l, k, h, now) {
		return
	}
	for i := range msg.States {
		m.takeState(l, &msg.States[i], now)
	}
	for i := range msg.Wants {
		m.takeWants(l, &msg.Wants[i], now)
	}
}

// There says that a router is there, though there may be no way to it: it is neither given up nor forgotten, as if it had been reached until now.
func (m *Mesh) There(name string, now time.Time) {
	if r := m.routers[name]; r != nil && !r.lost.IsZero() {
		r.lost = now
	}
}

// Tick is to be called every now and then, a few times in a HelloEvery.
func (m *Mesh) Tick(now time.Time) {
	for _, l := range slices.Sorted(maps.Keys(m.links)) {
		k := m.links[l]
		if k.peer != "" && now.Sub(k.heard) > m.cfg.SilentAfter {
			k.peer = ""
			m.neighbours()
		}
		if now.Sub(k.asked) >= m.cfg.HelloEvery {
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
		case now.Sub(r.lost) > m.cfg.ForgetAfter:
			m.tellWants(name, r, false)
			delete(m.routers, name)
			m.stale = true // Table knows the name
			m.news.Forgotten = append(m.news.Forgotten, name)
		case now.Sub(r.lost) > m.cfg.MissFor:
			m.tellWants(name, r, false)
		}
	}
}

// Take returns what is to be sent, in this order, and what is new since the last call.
func (m *Mesh) Take() ([]Send, News) {
	for _, change := range m.own.wants.set(m.pending) {
		change.Router, change.Boot = m.cfg.Router, m.own.state.Version.Boot
		m.flood(0, &Message{Wants: []Wanted{change}})
	}
	clear(m.pending)
	m.refresh()
	out, news := m.out, m.news
	m.out, m.news = nil, News{}
	return out, news
}

// Table is the ways as they are now. It never changes, and any goroutine may use it.
func (m *Mesh) Table() *Table {
	m.refresh()
	return m.table
}

// hello says who we are and what we have. Of routers that can't be reached nothing is said, so that they are forgotten everywhere.
func (m *Mesh) hello(l Link, now time.Time) {
	m.refresh()
	h := &Hello{Router: m.cfg.Router, Boot: m.own.state.Version.Boot, Hears: m.links[l].peer, Has: map[string]Heard{}}
	for name, r := range m.routers {
		if r == m.own || m.table.Reaches(name) {
			h.Has[name] = Heard{Version: r.state.Version, Wants: r.wants.seq}
		}
	}
	m.links[l].asked = now
	m.send(l, &Message{Hello: h})
}

// greeted takes a Hello, and answers with what its sender has not heard. False: the connection leads nowhere.
func (m *Mesh) greeted(l Link, k *link, h *Hello, now time.Time) bool {
	if h.Router == m.cfg.Router || h.Router == "" {
		m.news.Clashes = append(m.news.Clashes, fmt.Sprintf("the other end of connection %d", l))
		return false
	}
	k.heard = now
	if k.peer != h.Router {
		k.peer = h.Router
		m.neighbours()
		m.hello(l, now) // it may not have had this connection when we said so first
	} else if h.Hears != m.cfg.Router {
		m.hello(l, now) // it has begun anew, which was not noticed here
	}
	m.refresh()
	k.withheld = map[string]Heard{}
	for name := range m.routers {
		k.withheld[name] = h.Has[name]
	}
	m.sendWithheld(l)
	return true
}

// sendWithheld sends a peer the state and addresses that it lacks of each withheld router that is now reachable.
func (m *Mesh) sendWithheld(l Link) {
	withheld := m.links[l].withheld
	var tell Message
	var wants []Wanted
	for _, name := range slices.Sorted(maps.Keys(withheld)) {
		r, has := m.routers[name], withheld[name]
		if r != m.own && !m.table.Reaches(name) {
			continue
		}
		delete(withheld, name)
		if has.Version.Compare(r.state.Version) < 0 {
			tell.States = append(tell.States, r.state)
		}
		if has.Version.Boot != r.state.Version.Boot {
			has.Wants = 0
		}
		if has.Wants < r.wants.seq {
			for _, change := range r.wants.since(has.Wants) {
				change.Router, change.Boot = name, r.state.Version.Boot
				wants = append(wants, change)
			}
		}
	}
	if len(tell.States) > 0 {
		m.send(l, &tell)
	}
	for i := range wants {
		m.send(l, &Message{Wants: wants[i : i+1]})
	}
}

// neighbours says anew who the neighbours are, if that has changed.
func (m *Mesh) neighbours() {
	now := map[string]uint32{}
	for _, k := range m.links {
		if cost, ok := now[k.peer]; k.peer != "" && (!ok || k.cost < cost) {
			now[k.peer] = k.cost
		}
	}
	if maps.Equal(now, m.own.state.Neighbours) {
		return
	}
	m.own.state.Neighbours = now
	m.own.state.Version.Seq++
	m.stale = true
	m.flood(0, &Message{States: []State{m.own.state}})
}

// mostRouters is how many are known at a time: what a neighbour makes up takes no more.
const mostRouters = 10_000

// takeState takes what a router says of its neighbours, and hands it on if it is new.
func (m *Mesh) takeState(from Link, s *State, now time.Time) {
	if s.Router == m.cfg.Router {
		m.contradict(from, s.Version, now)
		return
	}
	r := m.routers[s.Router]
	if r == nil {
		if len(m.routers) == mostRouters {
			return
		}
		r = &router{}
		m.routers[s.Router] = r
	}
	if r.state.Version.Compare(s.Version) >= 0 {
		return
	}
	m.newLife(s.Router, r, s.Version.Boot)
	r.state = *s
	m.stale = true
	m.flood(from, &Message{States: []State{*s}})
}

// mostLives is how often a router takes a higher number for its start, since that of an earlier one was higher: its clock was set back. Whoever goes on to have
// a higher one lives, and has the same name. He may go: after Config.MissFor this one tries again.
const mostLives = 3

// contradict answers what somebody believes of this router: an earlier life is put right by the next Hello, unless it seems to be a later one.
func (m *Mesh) contradict(from Link, v Version, now time.Time) {
	if now.Sub(m.lived) >= m.cfg.MissFor {
		m.lives = 0
	}
	switch own := &m.own.state; {
	case v.Boot > own.Version.Boot && m.lives == mostLives:
		m.news.Clashes = append(m.news.Clashes, m.links[from].peer)
	case v.Boot > own.Version.Boot:
		m.lives++
		m.lived = now
		own.Version = Version{Boot: v.Boot + 1, Seq: 1}
		again := &Message{States: []State{*own}, Wants: m.own.wants.since(0)}
		for i := range again.Wants {
			again.Wants[i].Router, again.Wants[i].Boot = own.Router, own.Version.Boot
		}
		m.flood(0, again)
	case v.Compare(own.Version) > 0:
		own.Version.Seq = v.Seq + 1
		m.flood(0, &Message{States: []State{*own}})
	}
}

// newLife forgets what a router wanted before it started anew.
func (m *Mesh) newLife(name string, r *router, boot uint64) {
	if r.state.Version.Boot == boot {
		return
	}
	m.tellWants(name, r, false)
	r.wants = wants{}
}

// gapAgain is how long a Hello is waited for: what comes behind a gap tells of the same one.
const gapAgain = 100 * time.Millisecond

// takeWants takes a change of a router's addresses, and hands it on if it is new.
func (m *Mesh) takeWants(from Link, w *Wanted, now time.Time) {
	r := m.routers[w.Router]
	if r == m.own {
		return
	}
	if r == nil || r.state.Version.Boot < w.Boot {
		return // what it is a part of comes with the answer to a Hello
	}
	if r.state.Version.Boot > w.Boot || w.Seq <= r.wants.seq {
		return
	}
	if w.From > r.wants.seq {
		if now.Sub(m.links[from].asked) > gapAgain {
			m.hello(from, now) // something is missing in between
		}
		return
	}
	r.wants.apply(w, func(address string, value uint64) {
		if r.told {
			m.news.Wants = append(m.news.Wants, Want{Router: w.Router, Address: address, Value: value})
		}
	})
	m.flood(from, &Message{Wants: []Wanted{*w}})
}

// flood sends msg on every link but the one that it arrived on. It uses all links to a peer, because one of them may be
// a dead connection to the peer's previous process.
func (m *Mesh) flood(from Link, msg *Message) {
	for _, l := range slices.Sorted(maps.Keys(m.links)) {
		if l != from && m.links[l].peer != "" {
			m.send(l, msg)
		}
	}
}

func (m *Mesh) send(l Link, msg *Message) { m.out = append(m.out, Send{l, msg}) }

// refresh makes the table anew if it is stale, and tells what is wanted at routers that have come with it.
func (m *Mesh) refresh() {
	if !m.stale {
		return
	}
	m.stale = false
	m.table = newTable(m.cfg.Router, m.routers)
	m.news.Table = true
	for _, name := range m.table.Reached() {
		m.tellWants(name, m.routers[name], true)
	}
	for _, l := range slices.Sorted(maps.Keys(m.links)) {
		m.sendWithheld(l)
	}
}

// tellWants tells all that is wanted at a router, or that it is no longer.
func (m *Mesh) tellWants(name string, r *router, begin bool) {
	if r.told == begin {
		return
	}
	r.told = begin
	for _, address := range slices.Sorted(maps.Keys(r.wants.live)) {
		value := uint64(0)
		if begin {
			value = r.wants.live[address]
		}
		m.news.Wants = append(m.news.Wants, Want{Router: name, Address: address, Value: value})
	}
}
