package neighbor

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Transfers on one AMQP link cannot interleave, so a large message on a shared lane would delay all publishers. It takes a bulk
// lane instead, which also has a session of its own, because the session window provides a stream's backpressure.
//
// All lanes use one connection, and the other router handles frames in the order in which they are written. So a route stays in
// order if it changes lanes only after its earlier copies are written:
//
//   - Later copies of the route follow the large one on its lane, until that has written them all.
//   - If the shared lane has a backlog, the large copy waits until a flush marker has passed through that.
//
// A change of the connection or the path does not wait for the bulk lanes, so later copies can then overtake those on them.
//
// A stream occupies its lane for as long as its slowest subscriber, or its publisher, likes. So messages queue only behind those
// of their own party (G15).

const (
	// maxSharedSize is the largest message on a shared lane, in bytes.
	maxSharedSize = 2 << 20
	// softMaxBulkLanes is how many lanes may be busy before a party that has one gets no further one.
	softMaxBulkLanes = 8
	// maxBulkLanes bounds the lanes to one router. Beyond it, parties share lanes.
	maxBulkLanes = 32
)

// bulkLanes is the state of a Link for large messages.
type bulkLanes struct {
	all           []*lane
	opened        int // numbers the names of the AMQP links
	lastPositions map[route]bulkPosition
	awaitsFlush   map[*delivery.Delivery]bool
}

// route identifies copies that must stay in order.
type route struct {
	address   string
	user      delivery.UserID
	publisher uint32
	priority  endpoint.Priority
}

func routeOf(d *delivery.Delivery) route { return route{d.Address, d.User, d.Publisher, d.Priority} }

// bulkPosition is the place of a route's last copy on a bulk lane.
type bulkPosition struct {
	lane   *lane
	number uint64 // lane.taken with that copy
}

func (v bulkPosition) isWritten() bool { return uint64(v.lane.unwritten()) <= v.lane.enqueued-v.number }

// fairnessKey is the user who has published a message. Without one, the first segment of the address stands in, because permissions
// usually divide addresses by it.
type fairnessKey struct {
	user    delivery.UserID
	segment string
}

func fairnessKeyOf(d *delivery.Delivery) fairnessKey {
	if d.User != delivery.NoUser {
		return fairnessKey{user: d.User}
	}
	if i := strings.IndexAny(d.Address, "/."); i >= 0 {
		return fairnessKey{segment: d.Address[:i]}
	}
	return fairnessKey{segment: d.Address}
}

// laneForLocked returns the lane for a copy, or nil if there is none. isFirst reports that its route now leaves the shared lane.
func (l *Link) laneForLocked(d *delivery.Delivery) (x *lane, isFirst bool) {
	if l.closed || l.successor != nil {
		return nil, false
	}
	if len(l.bulk.lastPositions) > 0 {
		if v, ok := l.bulk.lastPositions[routeOf(d)]; ok && !v.isWritten() {
			return v.lane, false
		}
		delete(l.bulk.lastPositions, routeOf(d))
	}
	if !d.IsStream() && d.Content.Size() <= maxSharedSize {
		return l.sharedLane(d.Priority), false
	}
	return l.pickBulkLocked(fairnessKeyOf(d)), true
}

// recordBulkCopyLocked records that a bulk lane has taken a copy.
func (l *Link) recordBulkCopyLocked(d *delivery.Delivery, x *lane) {
	if l.bulk.lastPositions == nil {
		l.bulk.lastPositions = map[route]bulkPosition{}
	}
	x.enqueued++
	l.bulk.lastPositions[routeOf(d)] = bulkPosition{x, x.enqueued}
	l.watchLocked()
}

// flushBeforeLocked keeps d from being sent until the copies that are now on a shared lane have arrived or are lost. It returns false
// if there is no memory for a marker.
func (l *Link) flushBeforeLocked(d *delivery.Delivery, shared *lane, b *endpoint.Batch) bool {
	if l.bulk.awaitsFlush == nil {
		l.bulk.awaitsFlush = map[*delivery.Delivery]bool{}
	}
	d.Pin()
	l.bulk.awaitsFlush[d] = true
	marker := delivery.NewMarker(flushed{l, d}, d.Priority)
	// As a paced copy, the marker does not count against the window.
	marker.OnEnqueue = true
	marker.Pace(nil)
	marker.AddPart()
	defer marker.Distributed(b)
	return l.offerLocked(shared, marker, wire.NoPath, b)
}

// flushed is the origin of the marker for which a copy waits.
type flushed struct {
	link    *Link
	waiting *delivery.Delivery
}

func (f flushed) Settle(delivery.Result, *endpoint.Batch) {
	l := f.link
	// If the marker was dropped, the caller holds the link's lock.
	go func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		delete(l.bulk.awaitsFlush, f.waiting)
		for _, x := range l.bulk.all {
			l.flushLocked(x, nil)
		}
	}()
}

// pickBulkLocked returns an idle lane, a new one, or else a busy one. It returns nil if there is none and none can be opened.
func (l *Link) pickBulkLocked(p fairnessKey) *lane {
	var idle, own, others []*lane
	for _, x := range l.bulk.all {
		switch {
		case x.unwritten() == 0:
			idle = append(idle, x)
		case x.fairnessKey == p:
			own = append(own, x)
		default:
			others = append(others, x)
		}
	}
	if len(own) > 0 && len(own)+len(others) >= softMaxBulkLanes {
		// The remaining lanes are kept for the parties that have none (G15).
		return leastBusy(own)
	}
	x := leastBusy(idle)
	if x == nil && len(l.bulk.all) < maxBulkLanes {
		x = l.openBulkLocked()
	}
	if x == nil {
		return cmp.Or(leastBusy(own), leastBusy(others))
	}
	x.fairnessKey = p
	return x
}

func leastBusy(lanes []*lane) *lane {
	if len(lanes) == 0 {
		return nil
	}
	return slices.MinFunc(lanes, func(a, b *lane) int { return cmp.Compare(a.unwritten(), b.unwritten()) })
}

func (l *Link) openBulkLocked() *lane {
	session, err := l.conn.Begin()
	if err != nil {
		return nil
	}
	x, err := l.attach(session, fmt.Sprint(wire.LinkStream, ".", l.bulk.opened), wire.LinkStream)
	if err != nil {
		session.End(nil)
		return nil
	}
	l.bulk.opened++
	l.bulk.all = append(l.bulk.all, x)
	return x
}

// tickBulkLocked applies the timeouts of the bulk lanes, and reports whether any is in use.
func (l *Link) tickBulkLocked(now time.Time) (busy bool) {
	for _, x := range l.bulk.all {
		// On a slow network, one message can take longer than the timeout of those behind it. A marker has its own timeout.
		awaitsFlush := x.buffer.Len() > 0 && l.bulk.awaitsFlush[x.buffer.Copies()[0].Delivery]
		if x.writer.Progressed(now) || awaitsFlush {
			x.buffer.RestartTimeouts(now)
		}
		// The other router may be waiting to time out a receiver of its own, so it gets twice as long.
		l.set.Metrics.Dropped(delivery.DropTime, x.writer.AbortStalled(now, 2*l.set.Window.Timeout))
		busy = busy || len(x.writer.Streams()) > 0
	}
	maps.DeleteFunc(l.bulk.lastPositions, func(_ route, v bulkPosition) bool { return v.isWritten() })
	return busy || len(l.bulk.lastPositions) > 0
}

// IsBulk reports whether an AMQP link is a bulk lane. The connection works without those.
func IsBulk(link endpoint.Link) bool {
	l, ok := link.Data().(*Link)
	return ok && !slices.ContainsFunc(l.shared, func(x *lane) bool { return x.writer.Link == link })
}

// BulkDetached drops the copies and ends the session of a link for which IsBulk is true.
func BulkDetached(link endpoint.Link) {
	l := link.Data().(*Link)
	l.mu.Lock()
	defer l.mu.Unlock()
	if i := slices.IndexFunc(l.bulk.all, func(x *lane) bool { return x.writer.Link == link }); i >= 0 {
		l.emptyLocked(l.bulk.all[i])
		l.bulk.all = slices.Delete(l.bulk.all, i, i+1)
	}
	link.Session().End(nil)
}
