package multicast

import (
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Message order across path changes (G3).
//
// All copies of one priority from one router to another follow the same path, and so stay in order. When the path changes, new
// copies could overtake copies that are still on the old path. The origin (the publisher's router) therefore sends a flush
// marker, which is a copy with an empty address, down the old path, and holds new copies for that destination until the marker is
// settled. The destination settles the marker after all earlier copies. If the path is broken, the router that cannot forward the
// marker settles it.
//
// Flushing is fast and loses nothing while the old path works, but is not sufficient: copies may still be in flight beyond a
// break, and a hung router settles nothing. So each copy also carries the origin's path epoch, a number that grows with each
// change of the topology. The destination drops a copy that is from an older epoch than the newest seen so far (OrderGuards). To
// the publisher, that looks like any other lost copy.
//
// For example, epoch 8 changes the path from a-b-d to a-c-d, because b hangs. After 1 s without progress (FlushTimeout), router a
// sends the held copies through c. If b later forwards copies of epoch 7, d drops those copies, because epoch 8 has arrived.

// FlushTimeout is how long the router waits for an old path or connection to drain while there is no progress.
const FlushTimeout = time.Second

// Progressed reports whether two readings of a connection's byte count differ by more than heartbeats would explain.
func Progressed(before, now uint64) bool { return now-before >= 1<<10 }

// path is the path that copies of one priority class have taken to another router. Paths.mu guards the fields.
type path struct {
	node      string
	link      *neighbor.Link // to the first hop
	text      string         // in the format of appendPath; empty if there has never been a path
	switching *pathSwitch    // set while copies are held
}

// usePathsLocked returns the paths to a router, and adds them to Paths.used, so that later changes cause a flush.
func (p *Paths) usePathsLocked(node string) *[wire.NumClasses]path {
	all := p.used[node]
	if all == nil {
		all = new([wire.NumClasses]path)
		current := p.currentPathLocked(node)
		for i := range all {
			all[i] = current
		}
		p.used[node] = all
	}
	return all
}

func (p *Paths) currentPathLocked(node string) path {
	branches := p.branchesLocked([]string{node})
	if len(branches) == 0 || p.links[branches[0].Router] == nil {
		return path{node: node}
	}
	return path{node: node, link: p.links[branches[0].Router], text: string(appendPath(nil, &branches[0]))}
}

// epochLocked returns the text form of the current pathEpoch.
func (p *Paths) epochLocked() string {
	return p.cfg.Node + "/" + p.incarnation + "/" + strconv.FormatUint(p.epoch, 36)
}

// advanceEpochLocked starts a new epoch with the current topology, and returns the switches that the caller must begin.
func (p *Paths) advanceEpochLocked() (switches []*pathSwitch) {
	before := p.epochLocked()
	p.epoch++
	for node, all := range p.used {
		current := p.currentPathLocked(node)
		isSwitching := slices.ContainsFunc(all[:], func(old path) bool { return old.switching != nil })
		if isForgotten := current.text == "" && p.network.OrderGuards(node) == nil; isForgotten && !isSwitching {
			delete(p.used, node)
			continue
		}
		for i := range all {
			switch old := &all[i]; {
			case old.switching != nil: // A switch is already in progress, and pathSwitch.finish will use whichever path is current then.
			case current.text == "":
				// The router is unreachable now. Keep the old path, because it must be flushed before a different path is used.
			case old.text == "" || old.text == current.text:
				// No copy is on another path, so there is nothing to flush.
				*old = current
			default:
				// The path has changed, so flush the old path before new copies can overtake the copies on it. The marker carries
				// the old epoch, like the copies ahead of it.
				sw := &pathSwitch{paths: p, path: old, class: endpoint.PriorityLow + endpoint.Priority(i)}
				sw.old = hop{link: old.link, path: before + old.text}
				sw.held.Config = buffer.Config{Window: p.cfg.Window, Memory: p.cfg.Memory, ForRouter: true, Dropped: sw.drop}
				old.switching = sw
				switches = append(switches, sw)
			}
		}
	}
	return switches
}

// pathSwitch holds the copies for one destination and priority class while the old path is being flushed. As the flush marker's
// delivery.Origin, the pathSwitch receives the marker's result.
type pathSwitch struct {
	paths *Paths
	path  *path
	class endpoint.Priority
	old   hop

	finished atomic.Bool
	reported atomic.Bool // a router on the old path has reported progress since the last check

	mu   sync.Mutex
	held buffer.Buffer // each held copy keeps its delivery's outcome open (Delivery.AddPart)
}

// begin sends the flush marker down the old path. Paths.sending is held, and Paths.mu is not.
func (sw *pathSwitch) begin() {
	sw.watchProgress(sw.old.link.Conn().BytesAcked())
	marker := delivery.NewMarker(sw, sw.class)
	sw.old.link.Offer(marker, sw.old.path, nil)
	marker.Distributed(nil)
}

// watchProgress ends the switch if the old path makes no progress within Config.FlushTimeout.
func (sw *pathSwitch) watchProgress(lastAcked uint64) {
	time.AfterFunc(sw.paths.cfg.FlushTimeout, func() {
		switch acked := sw.old.link.Conn().BytesAcked(); {
		case sw.finished.Load():
		case sw.reported.Swap(false) || Progressed(lastAcked, acked):
			// The old path is slow but works. Switching now would make the destination drop the copies that are still in flight.
			sw.watchProgress(acked)
		default:
			sw.paths.network.Defer(sw.finish)
		}
	})
}

// Settle implements delivery.Origin. The final result means that every copy before the marker has arrived or is lost.
func (sw *pathSwitch) Settle(result delivery.Result, _ *endpoint.Batch) {
	if result.Interim {
		sw.reported.Store(true)
	} else {
		sw.paths.network.Defer(sw.finish)
	}
}

// hold buffers a copy until the switch finishes.
func (sw *pathSwitch) hold(d *delivery.Delivery, b *endpoint.Batch) {
	sw.mu.Lock()
	defer sw.mu.Unlock()
	d.AddPart()
	sw.held.Add(sw.held.NewCopy(d), false, b)
}

func (sw *pathSwitch) drop(d *delivery.Delivery, messages int, cause delivery.Cause, b *endpoint.Batch) {
	sw.paths.cfg.Metrics.Dropped(cause, messages)
	d.Finish(delivery.Released, nil, b)
}

// finish switches to the current path, and sends the held copies ahead of any new copies.
func (sw *pathSwitch) finish() {
	p := sw.paths
	p.sending.Lock()
	defer p.sending.Unlock()
	if sw.finished.Swap(true) {
		return // both the marker and the timer can end a switch
	}
	p.mu.Lock()
	*sw.path = p.currentPathLocked(sw.path.node)
	next := p.treeLocked([]string{sw.path.node})
	p.cache.Store(&cache{})
	p.mu.Unlock()

	// sw.mu is not needed, because callers of hold have a read lock on p.sending, and finish has the write lock.
	for sw.held.Len() > 0 {
		d := sw.held.Copies()[0].Delivery
		p.sendAlong(&next, d, nil)
		// This undoes the AddPart in hold, without affecting the outcome. sendAlong has added its own part for the sent copy.
		d.Finish(delivery.NoReceiver, nil, nil)
		sw.held.Remove(0, nil)
	}
	sw.held.Shrink()
}

// Close frees the held copies. It must be called after all links are closed.
func (p *Paths) Close() {
	var switches []*pathSwitch
	p.mu.Lock()
	for _, all := range p.used {
		for _, old := range all {
			if old.switching != nil {
				switches = append(switches, old.switching)
			}
		}
	}
	p.mu.Unlock()
	for _, sw := range switches {
		sw.finish()
	}
}
