package router

import (
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// All copies from one node to another go the same way, and so they stay in order. When that way changes, those that take the new one could overtake others that still travel
// by the old one. So a mark goes behind the last of these, and until it has an answer copies for the node are held where they have come from. The mark is a copy that nobody
// wants: the node itself answers it when it has all that was in front, or, if the way is broken, whoever can't hand it on. Copies of each urgency have a mark, and a wait, of their own.
//
// That loses nothing while the old way lasts, and is quick, but it is no proof: beyond a break there may still be some, and a node that has stopped answers nothing. So each copy says since
// which change it goes its way, and the node where it is to go to its clients drops it if there have been later ones. Its publisher is told as of any that was lost.

// holdAtMost is how long copies are held for an answer from an old way on which nothing moves.
const holdAtMost = time.Second

// course is how copies of one urgency reach another node.
type course struct {
	node   string
	link   *outlet // to the first on the way
	way    string  // appendWay; empty: there was none yet
	change *change // nil: copies go this way
}

// coursesLocked finds a node's, by the rank of urgency.
func (t *table) coursesLocked(node string) *[urgencies]course {
	all := t.courses[node]
	if all == nil {
		all = &[urgencies]course{}
		link, way := t.wayLocked(node)
		for rank := range all {
			all[rank] = course{node: node, link: link, way: way}
		}
		t.courses[node] = all
	}
	return all
}

func (t *table) wayLocked(node string) (*outlet, string) {
	next, _ := t.leadToLocked([]string{node})
	if len(next) == 0 || t.links[next[0].Router] == nil {
		return nil, ""
	}
	return t.links[next[0].Router], string(appendWay(nil, &next[0]))
}

// changeLocked takes the ways as they are now. With changing, no publisher is at work between. It returns the changes that are to begin as soon as mu is given back: that takes the locks of
// links, and who has one of these may wait for somebody who waits for mu.
func (t *table) changeLocked() (begun []*change) {
	before := t.since
	t.changes++
	since := amqp.Set(annotationWay, t.node+"/"+t.life+"/"+strconv.FormatUint(t.changes, 36))
	t.since = &since
	for node, all := range t.courses {
		link, way := t.wayLocked(node)
		if way == "" && t.latest(node) == nil && !slices.ContainsFunc(all[:], func(c course) bool { return c.change != nil }) {
			delete(t.courses, node) // it is forgotten
			continue
		}
		for rank := range all {
			switch c := &all[rank]; {
			case c.change != nil: // it takes the way that there is when it is over
			case way == "": // the last one stays known
			case c.way == "" || c.way == way:
				c.link, c.way = link, way
			default:
				c.change = &change{table: t, course: c, urgency: endpoint.PriorityLow + endpoint.Priority(rank), old: c.link, oldWay: c.way, note: before, patience: t.patience}
				begun = append(begun, c.change)
			}
		}
	}
	return begun
}

// change is a course between two ways.
type change struct {
	table    *table
	course   *course
	urgency  endpoint.Priority
	old      *outlet
	oldWay   string
	note     *amqp.Change // of the copies that have gone the old way
	patience time.Duration
	late     *time.Timer // set when it begins
	over     atomic.Bool
	news     atomic.Uint64 // how often nodes on the old way have said that something moves there
	// When it was looked at last; owned by late.
	heard  uint64 // news
	passed uint64 // what had gone out here

	mu     sync.Mutex
	held   []heldCopy
	bytes  int64
	router *Router // of held
}

type heldCopy struct {
	d  *delivery
	to *amqp.Change
}

// begin sends the mark down the old way. changing is held, and mu is not.
func (x *change) begin() {
	since, _ := x.note.Value.Text()
	empty := amqp.Message{Data: [][]byte{nil}}
	d := &delivery{from: x, mark: true, urgency: x.urgency, open: 1, holds: 1, msg: endpoint.NewMessage(empty.Append(nil), nil)}
	var s amqp.Sections
	err := d.scan(&s)
	var head []byte
	if err == nil {
		head, err = d.heading(&s, amqp.Set(annotationTo, ""), amqp.Set(annotationWay, string(since)+x.oldWay))
	}
	if err != nil {
		panic("mark: " + err.Error()) // it is ours
	}
	x.passed = x.old.passed()
	x.late = time.AfterFunc(time.Hour, x.look)
	x.late.Reset(x.patience)
	d.begin()
	x.old.offer(d, head, nil)
	d.distributed(nil)
}

// look ends the wait if nothing has moved on the old way since it was looked at last.
func (x *change) look() {
	heard, passed := x.news.Load(), x.old.passed()
	moves := heard != x.heard || moved(x.passed, passed)
	x.heard, x.passed = heard, passed
	switch {
	case x.over.Load():
	case moves:
		x.late.Reset(x.patience)
	default:
		x.end()
	}
}

// passed is how many bytes the connection of a link has taken to its other end.
func (o *outlet) passed() uint64 {
	if o.sender == nil {
		return 0
	}
	return o.sender.Conn().BytesAcked()
}

// moved tells whether more than heartbeats has gone over a connection between two looks.
func moved(before, now uint64) bool { return now-before >= 1<<10 }

// getsOn notes that something moves on the old way behind the first node.
func (x *change) getsOn(*delivery, *endpoint.Batch) { x.news.Add(1) }

// answer is that to the mark (origin): all in front of it is there, or lost. Whoever tells has locks.
func (x *change) answer(*delivery, verdict, *amqp.Error, *endpoint.Batch) { x.end() }

func (x *change) outcomeUnknown(bool) { panic("a mark is never captured") }

func (x *change) withdrawn(*delivery, *endpoint.Batch) { panic("a mark is never streamed") }

func (x *change) end() { x.table.later(func() { x.table.resume(x) }) }

// hold keeps a copy until there is a way.
func (x *change) hold(r *Router, d *delivery, to *amqp.Change, b *endpoint.Batch) {
	size, window := int64(d.size()), r.cfg.NodeWindow
	x.mu.Lock()
	cause := ""
	switch {
	case len(x.held) >= window.copies || x.bytes+size > window.bytes:
		cause = dropWindow
	case r.budget.Exhausted():
		cause = dropMemory
	default:
		d.begin()
		d.hold()
		x.held, x.router = append(x.held, heldCopy{d, to}), r
		x.bytes += size
	}
	x.mu.Unlock()
	if cause != "" {
		d.lose(r, cause, 1, b)
	}
}

// resume ends a change: what was held goes first by the way that there is now.
func (t *table) resume(x *change) {
	t.changing.Lock()
	defer t.changing.Unlock()
	t.mu.Lock()
	c := x.course
	if c.change != x {
		t.mu.Unlock()
		return
	}
	x.over.Store(true)
	x.late.Stop()
	c.change = nil
	c.link, c.way = t.wayLocked(c.node)
	for _, a := range t.audiences {
		t.leadLocked(a)
	}
	next, _ := t.leadToLocked([]string{c.node})
	ways, _ := t.waysLocked(t.since, next)
	t.mu.Unlock()
	for _, h := range x.held {
		x.release(h, ways)
	}
}

// release sends a held copy on, or gives it up: there is no way any more.
func (x *change) release(h heldCopy, ways []way) {
	defer h.d.letGo()
	if len(ways) == 1 {
		if head, err := h.d.heading(nil, *h.to, *ways[0].note); err == nil {
			ways[0].link.offer(h.d, head, nil)
			return
		}
	}
	x.router.metrics.dropped.WithLabelValues(dropWay).Inc()
	h.d.done(released, nil, nil)
}

// giveUp lets go of all that is held: the router stops.
func (t *table) giveUp() {
	t.changing.Lock()
	defer t.changing.Unlock()
	var begun []*change
	t.mu.Lock()
	for _, all := range t.courses {
		for _, c := range all {
			if c.change != nil {
				begun = append(begun, c.change)
			}
		}
	}
	t.mu.Unlock()
	for _, x := range begun {
		x.over.Store(true)
		x.late.Stop()
		for _, h := range x.held {
			x.release(h, nil)
		}
		x.held = nil
	}
}

// since says of a copy since when it goes its way: the origin, its start and the number of the change.
type since struct {
	origin, life string
	change       uint64
}

func readSince(word string) (s since) {
	origin, rest, _ := strings.Cut(word, "/")
	life, number, _ := strings.Cut(rest, "/")
	s.origin, s.life = origin, life
	s.change, _ = strconv.ParseUint(number, 36, 64)
	return s
}

// latest is the last change of which copies have come from a node. Its lock is held until they are given to this one's clients.
type latest struct {
	mu sync.Mutex
	since
}

// inTurnLocked notes a copy, and tells whether it has come in its turn. One from another start of its origin has no publisher in common with those before.
func (l *latest) inTurnLocked(s *since) bool {
	if s.life == l.life && s.change < l.change {
		return false
	}
	l.since = *s
	return true
}
