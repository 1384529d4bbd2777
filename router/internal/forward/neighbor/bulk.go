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

// Bulk lanes keep large messages from delaying small messages on the connection to another router.
//
// A copy is a message as it is sent to one receiver, here the other router. A lane is an AMQP link with a buffer of copies. Most
// copies use a shared lane, which carries all publishers' messages of one priority. Transfers on one AMQP link cannot interleave,
// so a large message on a shared lane would delay all publishers. A stream (a message that is forwarded while still arriving), or
// a message over maxSharedSize, therefore uses a bulk lane. Each bulk lane has a separate session, because the session window
// provides a stream's backpressure.
//
// The copies with the same publisher, address and priority form a route, and must stay in order. All lanes use one connection,
// and the other router handles frames in the order in which they were written. So a route stays in order if it changes lanes only
// after the earlier copies are written:
//   - Later copies of the route follow the large copy on the bulk lane, until the lane has written all copies of the route.
//   - If the shared lane has a backlog, a flush marker (an empty copy) is queued behind that backlog, and the large copy waits
//     for the marker's result.
//
// For example, a publisher sends A (1 KiB), B (10 MiB) and C (1 KiB) to one address, and A is still buffered on the shared lane.
// B exceeds 2 MiB, so B goes to a bulk lane, and waits there for a marker that is queued behind A. C is small, but queues behind
// B. Once C is written, the route returns to the shared lane. Other publishers use the shared lane throughout.
//
// There is one exception to the order. When the connection is replaced or the path between routers changes, only the shared lanes
// are drained first, so later copies can overtake copies on bulk lanes.
//
// A stream occupies a lane for as long as the publisher or the slowest subscriber takes. So that one user cannot delay another
// (G15), a message queues only behind messages of the same user (more exactly, the same fairnessKey), until all lanes are busy.
// If one user starts 20 streams on different routes, the first 8 get a lane each (softMaxBulkLanes), and the other 12 queue on
// those 8 lanes. That leaves 24 of the 32 lanes (maxBulkLanes) for other users, one lane each.

const (
	// maxSharedSize is the largest message on a shared lane, in bytes.
	maxSharedSize = 2 << 20
	// softMaxBulkLanes keeps one user (fairnessKey) from occupying all bulk lanes. Once this many bulk lanes are busy in total, a
	// user who already has a busy lane gets no further lane.
	softMaxBulkLanes = 8
	// maxBulkLanes bounds the bulk lanes to one router. When that many are busy, different fairness keys share lanes.
	maxBulkLanes = 32
)

// bulkLanes is the state of a Link for large messages.
type bulkLanes struct {
	all           []*lane
	opened        int // lanes opened so far; makes the AMQP link names unique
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

// bulkPosition is the position of a route's last copy on a bulk lane.
type bulkPosition struct {
	lane   *lane
	number uint64 // lane.enqueued just after that copy was added
}

// isWritten reports whether the lane is done with the copy at v. A lane writes in order, so that is the case once the lane's
// unwritten copies are no more than the copies that were added after v.
func (v bulkPosition) isWritten() bool { return uint64(v.lane.unwritten()) <= v.lane.enqueued-v.number }

// fairnessKey identifies the user who published a message. Without a login, the first segment of the address is used instead,
// because permissions usually divide addresses by that segment.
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

// laneForLocked returns the lane for a copy, or nil if no lane is available. isFirst reports that this copy moves the route from
// the shared lane to a bulk lane.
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

// recordBulkCopyLocked records that the bulk lane x has sent or buffered d, so that later copies of the route follow d.
func (l *Link) recordBulkCopyLocked(d *delivery.Delivery, x *lane) {
	if l.bulk.lastPositions == nil {
		l.bulk.lastPositions = map[route]bulkPosition{}
	}
	x.enqueued++
	l.bulk.lastPositions[routeOf(d)] = bulkPosition{x, x.enqueued}
	l.watchLocked()
}

// flushBeforeLocked keeps d from being sent until the copies that are currently on the shared lane have arrived or are lost. It
// returns false if there is no memory for a flush marker.
func (l *Link) flushBeforeLocked(d *delivery.Delivery, shared *lane, b *endpoint.Batch) bool {
	if l.bulk.awaitsFlush == nil {
		l.bulk.awaitsFlush = map[*delivery.Delivery]bool{}
	}
	d.Pin()
	l.bulk.awaitsFlush[d] = true
	marker := delivery.NewMarker(flushOrigin{l, d}, d.Priority)
	// A full buffer must not drop the marker, so mark it as paced, which exempts it from the buffer's limits (see package
	// delivery). Pace has no effect unless OnEnqueue is set.
	marker.OnEnqueue = true
	marker.Pace(nil)
	marker.AddPart()
	defer marker.Distributed(b)
	return l.offerLocked(shared, marker, wire.NoPath, b)
}

// flushOrigin is the delivery.Origin of a flush marker. The marker's result unblocks the waiting copy.
type flushOrigin struct {
	link    *Link
	waiting *delivery.Delivery
}

func (f flushOrigin) Settle(delivery.Result, *endpoint.Batch) {
	l := f.link
	// Take l.mu on another goroutine. If a lane drops the marker, Settle is called with l.mu already held, and locking here would
	// deadlock.
	go func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		delete(l.bulk.awaitsFlush, f.waiting)
		for _, x := range l.bulk.all {
			l.flushLocked(x, nil)
		}
	}()
}

// pickBulkLocked returns a bulk lane for the key p, preferring an idle lane, then a new lane, then a busy lane. It returns nil if
// no lane exists and none can be opened.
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
		// The remaining lanes are reserved for fairness keys without a lane (G15).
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

// tickBulkLocked applies the timeouts of the bulk lanes, and reports whether any bulk lane is in use.
func (l *Link) tickBulkLocked(now time.Time) (busy bool) {
	for _, x := range l.bulk.all {
		// Restart the timeouts of the buffered copies in two cases:
		//   - The lane has written something. On a slow network, one message can take longer to write than the timeout.
		//   - The first copy waits for a flush marker. The marker has its own timeout.
		awaitsFlush := x.buffer.Len() > 0 && l.bulk.awaitsFlush[x.buffer.Copies()[0].Delivery]
		if x.writer.Progressed(now) || awaitsFlush {
			x.buffer.RestartTimeouts(now)
		}
		// Abort a stalled stream only after twice the usual timeout. The other router may have stopped reading because one of its
		// own receivers is stalled. That router aborts the receiver's copy after one timeout, and the stream can then continue.
		l.set.Metrics.Dropped(delivery.DropTime, x.writer.AbortStalled(now, 2*l.set.Window.Timeout))
		busy = busy || len(x.writer.Streams()) > 0
	}
	maps.DeleteFunc(l.bulk.lastPositions, func(_ route, v bulkPosition) bool { return v.isWritten() })
	return busy || len(l.bulk.lastPositions) > 0
}

// IsBulk reports whether an AMQP link is a bulk lane. The connection remains usable when a bulk lane detaches.
func IsBulk(link endpoint.Link) bool {
	l, ok := link.Data().(*Link)
	return ok && !slices.ContainsFunc(l.shared, func(x *lane) bool { return x.writer.Link == link })
}

// BulkDetached drops the buffered copies of a detached bulk lane, and ends the lane's session. IsBulk(link) must be true.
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
