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

// Message order across path changes (G3).
//
// All copies of one priority from one router to another follow the same path, so they stay in order. When the path
// changes, new copies could overtake those still on the old path. The origin therefore sends a flush marker down the
// old path, and holds new copies for that destination until the marker is settled. The marker is a copy with an empty
// address. The destination settles it after everything before it; if the path is broken, the router that cannot forward
// it does.
//
// This is fast and loses nothing while the old path works, but it is not sufficient: copies may still be in flight
// beyond a break, and a hung router settles nothing. So each copy also carries its origin's path epoch, and the
// destination drops a copy whose epoch is older than one that it has already seen (OrderGuard). The publisher sees that
// like any other lost copy.

// FlushTimeout is how long an old path or connection may make no progress before the router stops waiting for it to
// drain.
const FlushTimeout = time.Second

// pathState is the path that copies of one priority take to another router.
type pathState struct {
	node      string
	queue     *SendQueue  // to the first hop
	path      string      // in the format of appendPath; empty if there has been none
	switching *pathSwitch // set while copies are held
}

// pathsLocked returns the paths to a router, indexed by priorityIndex.
func (t *Table) pathsLocked(node string) *[NumPriorities]pathState {
	all := t.paths[node]
	if all == nil {
		all = &[NumPriorities]pathState{}
		link, path := t.currentPathLocked(node)
		for i := range all {
			all[i] = pathState{node: node, queue: link, path: path}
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

// advanceEpochLocked starts a new epoch with the current topology. pathMu must be held, so that no publisher sends
// meanwhile. It returns the new path switches, which the caller must begin after unlocking mu: begin takes the locks of
// send queues, which come before mu in the lock order.
func (t *Table) advanceEpochLocked() (switches []*pathSwitch) {
	before := t.epochText
	t.epoch++
	t.epochText = t.node + "/" + t.incarnation + "/" + strconv.FormatUint(t.epoch, 36)
	for node, all := range t.paths {
		link, path := t.currentPathLocked(node)
		// An unreachable router keeps its state while peering knows it, or a switch holds copies for it.
		if path == "" && t.peers.OrderGuards(node) == nil &&
			!slices.ContainsFunc(all[:], func(c pathState) bool { return c.switching != nil }) {
			delete(t.paths, node) // the router has been forgotten
			continue
		}
		for i := range all {
			switch c := &all[i]; {
			case c.switching != nil: // finishSwitch picks up the new path
			case path == "": // remember the last path, which must be flushed before another is used
			case c.path == "" || c.path == path:
				// No copy is on another path, so there is nothing to flush.
				c.queue = link
				c.path = path
			default:
				// New copies could overtake those on the old path. The marker carries the old epoch, like the copies
				// before it.
				c.switching = &pathSwitch{table: t, state: c, priority: endpoint.PriorityLow + endpoint.Priority(i),
					old: c.queue, oldPath: c.path, epoch: before, timeout: t.flushTimeout}
				switches = append(switches, c.switching)
			}
		}
	}
	return switches
}

// pathSwitch holds the copies for one pathState while its old path is being flushed. It is the origin of the flush
// marker.
type pathSwitch struct {
	table    *Table
	state    *pathState
	priority endpoint.Priority
	old      *SendQueue
	oldPath  string
	epoch    string // the epoch of the copies on the old path
	timeout  time.Duration
	timer    *time.Timer // set by begin
	finished atomic.Bool
	reports  atomic.Uint64 // progress reports from routers on the old path
	// The values at the last checkProgress. Owned by the timer.
	lastReports uint64
	lastAcked   uint64

	mu    sync.Mutex
	held  []*Delivery
	bytes int64
	fwd   *Forwarder // set with the first held copy
}

// begin sends the flush marker down the old path. Table.pathMu must be held, and Table.mu must not.
func (sw *pathSwitch) begin() {
	empty := amqp.Message{Data: [][]byte{nil}}
	d := newOwnDelivery(sw, empty.Append(nil), nil)
	d.envelope.marker = true
	d.envelope.priority = sw.priority
	d.content.KeepUnchanged()
	sw.lastAcked = sw.old.bytesAcked()
	// checkProgress uses sw.timer, so the timer must not fire before it is assigned.
	sw.timer = time.AfterFunc(time.Hour, sw.checkProgress)
	sw.timer.Reset(sw.timeout)
	d.AddPending()
	sw.old.offer(d, sw.epoch+sw.oldPath, nil)
	d.Distributed(nil)
}

// checkProgress ends the switch if the old path has made no progress since the last check.
func (sw *pathSwitch) checkProgress() {
	reports, acked := sw.reports.Load(), sw.old.bytesAcked()
	progressed := reports != sw.lastReports || Progressed(sw.lastAcked, acked)
	sw.lastReports = reports
	sw.lastAcked = acked
	switch {
	case sw.finished.Load():
		// The switch ended while the timer was firing.
	case progressed:
		// The old path is slow but works. Switching now would make the destination drop the copies still on it.
		sw.timer.Reset(sw.timeout)
	default:
		sw.end()
	}
}

// bytesAcked returns how many bytes the peer has acknowledged on the queue's connection.
func (q *SendQueue) bytesAcked() uint64 {
	if q.Link == nil {
		return 0
	}
	return q.Link.Conn().BytesAcked()
}

// Progressed reports whether two readings of a connection's byte count differ by more than heartbeats would explain.
func Progressed(before, now uint64) bool { return now-before >= 1<<10 }

// reportProgress records a progress report from a router on the old path.
func (sw *pathSwitch) reportProgress(*Delivery, *endpoint.Batch) { sw.reports.Add(1) }

// settle implements origin: everything before the marker has arrived or is lost. The caller may hold locks.
func (sw *pathSwitch) settle(*Delivery, outcomeKind, *amqp.Error, *endpoint.Batch) { sw.end() }

func (sw *pathSwitch) outcomeUnknown(bool) { panic("forward: a flush marker is never stored") }

func (sw *pathSwitch) aborted(*Delivery, *endpoint.Batch) {
	panic("forward: a flush marker is never streamed")
}

func (sw *pathSwitch) end() { sw.table.peers.Defer(func() { sw.table.finishSwitch(sw) }) }

// hold buffers a copy until the switch finishes, or drops it if Config.NodeWindow or memory is exhausted.
func (sw *pathSwitch) hold(f *Forwarder, d *Delivery, b *endpoint.Batch) {
	size, window := int64(d.content.Size()), f.cfg.NodeWindow
	sw.mu.Lock()
	cause := ""
	switch {
	case len(sw.held) >= window.Copies || sw.bytes+size > window.Bytes:
		cause = dropWindow
	case f.Budget.Exhausted():
		cause = dropMemory
	default:
		d.AddPending()
		d.Retain()
		sw.held = append(sw.held, d)
		sw.fwd = f
		sw.bytes += size
	}
	sw.mu.Unlock()
	if cause != "" {
		d.countLost(f, cause, 1, b)
	}
}

// finishSwitch moves to the current path and sends the held copies on it, ahead of any new ones.
func (t *Table) finishSwitch(x *pathSwitch) {
	t.pathMu.Lock()
	defer t.pathMu.Unlock()
	t.mu.Lock()
	c := x.state
	if c.switching != x {
		// Both the marker and the timer can end a switch, and the other one was first.
		t.mu.Unlock()
		return
	}
	x.finished.Store(true)
	x.timer.Stop()
	c.switching = nil
	c.queue, c.path = t.currentPathLocked(c.node)
	// The fanouts must stop holding copies for this router. No publisher multicasts before pathMu is released.
	for _, a := range t.audiences {
		t.routeAudienceLocked(a)
	}
	next, _ := t.treeLocked([]string{c.node})
	hops, _ := t.hopsLocked(t.epochText, next)
	t.mu.Unlock()
	for _, d := range x.held {
		x.release(d, hops)
	}
}

// release sends a held copy, or drops it if there is no path.
func (sw *pathSwitch) release(d *Delivery, hops []hop) {
	defer d.Release()
	if len(hops) == 1 {
		hops[0].queue.offer(d, hops[0].path, nil)
		return
	}
	sw.fwd.metrics.dropped.WithLabelValues(dropNoPath).Inc()
	d.done(released, nil, nil)
}

// dropHeld drops all held copies at shutdown.
func (t *Table) dropHeld() {
	t.pathMu.Lock()
	defer t.pathMu.Unlock()
	var switches []*pathSwitch
	t.mu.Lock()
	for _, all := range t.paths {
		for _, c := range all {
			if c.switching != nil {
				switches = append(switches, c.switching)
			}
		}
	}
	t.mu.Unlock()
	for _, x := range switches {
		x.finished.Store(true)
		x.timer.Stop()
		for _, d := range x.held {
			x.release(d, nil)
		}
		x.held = nil
	}
}

// pathEpoch identifies the topology with which an origin routed a copy. Its text form is "origin/incarnation/number".
type pathEpoch struct {
	origin, incarnation string
	number              uint64
}

func parseEpoch(word string) (s pathEpoch) {
	origin, rest, _ := strings.Cut(word, "/")
	incarnation, number, _ := strings.Cut(rest, "/")
	s.origin = origin
	s.incarnation = incarnation
	s.number, _ = strconv.ParseUint(number, 36, 64)
	return s
}

// OrderGuard holds the newest path epoch seen from one origin at one priority. Its lock is held while a copy is given
// to the local consumers.
type OrderGuard struct {
	mu sync.Mutex
	pathEpoch
}

// admitLocked records the epoch of a copy, and returns false if the copy has been overtaken. Copies from different
// incarnations of the origin have no publisher in common, so they are not compared.
func (g *OrderGuard) admitLocked(s *pathEpoch) bool {
	if s.incarnation == g.incarnation && s.number < g.number {
		return false
	}
	g.pathEpoch = *s
	return true
}
