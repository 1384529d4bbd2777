package forward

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

// FlushTimeout is how long copies are held for an answer from an old way on which nothing moves.
const FlushTimeout = time.Second

// pathState is how copies of one urgency reach another node.
type pathState struct {
	node      string
	queue     *SendQueue  // to the first on the way
	path      string      // appendWay; empty: there was none yet
	switching *pathSwitch // nil: copies go this way
}

// pathsLocked finds a node's, by the rank of urgency.
func (t *Table) pathsLocked(node string) *[NumPriorities]pathState {
	all := t.paths[node]
	if all == nil {
		all = &[NumPriorities]pathState{}
		link, way := t.currentPathLocked(node)
		for rank := range all {
			all[rank] = pathState{node: node, queue: link, path: way}
		}
		t.paths[node] = all
	}
	return all
}

func (t *Table) currentPathLocked(node string) (*SendQueue, string) {
	next, _ := t.treeLocked([]string{node})
	if len(next) == 0 || t.queues[next[0].Router] == nil {
		return nil, ""
	}
	return t.queues[next[0].Router], string(appendPath(nil, &next[0]))
}

// advanceEpochLocked takes the ways as they are now. With changing, no publisher is at work between. It returns the changes that are to begin as soon as mu is given back: that takes the locks of
// links, and who has one of these may wait for somebody who waits for mu.
func (t *Table) advanceEpochLocked() (begun []*pathSwitch) {
	before := t.epochAnnotation
	t.epoch++
	since := amqp.Set(annotationPath, t.node+"/"+t.incarnation+"/"+strconv.FormatUint(t.epoch, 36))
	t.epochAnnotation = &since
	for node, all := range t.paths {
		link, way := t.currentPathLocked(node)
		if way == "" && t.peers.OrderGuards(node) == nil && !slices.ContainsFunc(all[:], func(c pathState) bool { return c.switching != nil }) {
			delete(t.paths, node) // it is forgotten
			continue
		}
		for rank := range all {
			switch c := &all[rank]; {
			case c.switching != nil: // it takes the way that there is when it is over
			case way == "": // the last one stays known
			case c.path == "" || c.path == way:
				c.queue, c.path = link, way
			default:
				c.switching = &pathSwitch{table: t, state: c, priority: endpoint.PriorityLow + endpoint.Priority(rank), old: c.queue, oldPath: c.path, epoch: before, timeout: t.flushTimeout}
				begun = append(begun, c.switching)
			}
		}
	}
	return begun
}

// pathSwitch is a course between two ways.
type pathSwitch struct {
	table    *Table
	state    *pathState
	priority endpoint.Priority
	old      *SendQueue
	oldPath  string
	epoch    *amqp.Change // of the copies that have gone the old way
	timeout  time.Duration
	timer    *time.Timer // set when it begins
	finished atomic.Bool
	reports  atomic.Uint64 // how often nodes on the old way have said that something moves there
	// When it was looked at last; owned by late.
	lastReports uint64 // news
	lastAcked   uint64 // what had gone out here

	mu    sync.Mutex
	held  []heldCopy
	bytes int64
	fwd   *Forwarder // of held
}

type heldCopy struct {
	d  *Delivery
	to *amqp.Change
}

// begin sends the mark down the old way. changing is held, and mu is not.
func (x *pathSwitch) begin() {
	since, _ := x.epoch.Value.Text()
	empty := amqp.Message{Data: [][]byte{nil}}
	d := &Delivery{from: x, marker: true, priority: x.priority, pending: 1, refs: 1, msg: endpoint.NewMessage(empty.Append(nil), nil)}
	var s amqp.Sections
	err := d.scan(&s)
	var head []byte
	if err == nil {
		head, err = d.encodeHead(&s, amqp.Set(annotationTo, ""), amqp.Set(annotationPath, string(since)+x.oldPath))
	}
	if err != nil {
		panic("mark: " + err.Error()) // it is ours
	}
	x.lastAcked = x.old.bytesAcked()
	x.timer = time.AfterFunc(time.Hour, x.checkProgress)
	x.timer.Reset(x.timeout)
	d.AddPending()
	x.old.offer(d, head, nil)
	d.Distributed(nil)
}

// checkProgress ends the wait if nothing has moved on the old way since it was looked at last.
func (x *pathSwitch) checkProgress() {
	heard, passed := x.reports.Load(), x.old.bytesAcked()
	moves := heard != x.lastReports || Progressed(x.lastAcked, passed)
	x.lastReports, x.lastAcked = heard, passed
	switch {
	case x.finished.Load():
	case moves:
		x.timer.Reset(x.timeout)
	default:
		x.end()
	}
}

// bytesAcked is how many bytes the connection of a link has taken to its other end.
func (o *SendQueue) bytesAcked() uint64 {
	if o.Link == nil {
		return 0
	}
	return o.Link.Conn().BytesAcked()
}

// Progressed tells whether more than heartbeats has gone over a connection between two looks.
func Progressed(before, now uint64) bool { return now-before >= 1<<10 }

// reportProgress notes that something moves on the old way behind the first node.
func (x *pathSwitch) reportProgress(*Delivery, *endpoint.Batch) { x.reports.Add(1) }

// settle is that to the mark (origin): all in front of it is there, or lost. Whoever tells has locks.
func (x *pathSwitch) settle(*Delivery, outcomeKind, *amqp.Error, *endpoint.Batch) { x.end() }

func (x *pathSwitch) outcomeUnknown(bool) { panic("a mark is never captured") }

func (x *pathSwitch) aborted(*Delivery, *endpoint.Batch) { panic("a mark is never streamed") }

func (x *pathSwitch) end() { x.table.peers.Defer(func() { x.table.finishSwitch(x) }) }

// hold keeps a copy until there is a way.
func (x *pathSwitch) hold(f *Forwarder, d *Delivery, to *amqp.Change, b *endpoint.Batch) {
	size, window := int64(d.size()), f.cfg.NodeWindow
	x.mu.Lock()
	cause := ""
	switch {
	case len(x.held) >= window.Copies || x.bytes+size > window.Bytes:
		cause = dropWindow
	case f.Budget.Exhausted():
		cause = dropMemory
	default:
		d.AddPending()
		d.Retain()
		x.held, x.fwd = append(x.held, heldCopy{d, to}), f
		x.bytes += size
	}
	x.mu.Unlock()
	if cause != "" {
		d.countLost(f, cause, 1, b)
	}
}

// finishSwitch ends a change: what was held goes first by the way that there is now.
func (t *Table) finishSwitch(x *pathSwitch) {
	t.pathMu.Lock()
	defer t.pathMu.Unlock()
	t.mu.Lock()
	c := x.state
	if c.switching != x {
		t.mu.Unlock()
		return
	}
	x.finished.Store(true)
	x.timer.Stop()
	c.switching = nil
	c.queue, c.path = t.currentPathLocked(c.node)
	for _, a := range t.audiences {
		t.routeAudienceLocked(a)
	}
	next, _ := t.treeLocked([]string{c.node})
	ways, _ := t.hopsLocked(t.epochAnnotation, next)
	t.mu.Unlock()
	for _, h := range x.held {
		x.release(h, ways)
	}
}

// release sends a held copy on, or gives it up: there is no way any more.
func (x *pathSwitch) release(h heldCopy, ways []hop) {
	defer h.d.Release()
	if len(ways) == 1 {
		if head, err := h.d.encodeHead(nil, *h.to, *ways[0].path); err == nil {
			ways[0].queue.offer(h.d, head, nil)
			return
		}
	}
	x.fwd.metrics.dropped.WithLabelValues(dropNoPath).Inc()
	h.d.done(released, nil, nil)
}

// dropHeld lets go of all that is held: the router stops.
func (t *Table) dropHeld() {
	t.pathMu.Lock()
	defer t.pathMu.Unlock()
	var begun []*pathSwitch
	t.mu.Lock()
	for _, all := range t.paths {
		for _, c := range all {
			if c.switching != nil {
				begun = append(begun, c.switching)
			}
		}
	}
	t.mu.Unlock()
	for _, x := range begun {
		x.finished.Store(true)
		x.timer.Stop()
		for _, h := range x.held {
			x.release(h, nil)
		}
		x.held = nil
	}
}

// pathEpoch says of a copy since when it goes its way: the origin, its start and the number of the change.
type pathEpoch struct {
	origin, incarnation string
	number              uint64
}

func parseEpoch(word string) (s pathEpoch) {
	origin, rest, _ := strings.Cut(word, "/")
	life, number, _ := strings.Cut(rest, "/")
	s.origin, s.incarnation = origin, life
	s.number, _ = strconv.ParseUint(number, 36, 64)
	return s
}

// OrderGuard is the last change of which copies have come from a node. Its lock is held until they are given to this one's clients.
type OrderGuard struct {
	mu sync.Mutex
	pathEpoch
}

// admitLocked notes a copy, and tells whether it has come in its turn. One from another start of its origin has no publisher in common with those before.
func (l *OrderGuard) admitLocked(s *pathEpoch) bool {
	if s.incarnation == l.incarnation && s.number < l.number {
		return false
	}
	l.pathEpoch = *s
	return true
}
