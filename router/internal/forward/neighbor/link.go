// Package neighbor sends copies of direct messages, which bypass the store, to another interior router or to an edge router.
//
// A [Link] represents one connection, and consists of lanes. A lane is an AMQP link with a buffer:
//   - Each priority class has a shared lane in a separate session, so that a class that waits for credit or for the session
//     window does not delay another class. An edge has a single shared lane for all classes.
//   - Bulk lanes carry large messages, and are opened on demand (bulk.go).
//
// Copies of one route and class arrive in order. Until the other router has answered, a copy counts as unfinished work (a "part")
// that can affect the message's outcome.
//
// # Terms
//
// Package delivery defines copy, part, reference, taken, paced, bundle and stream.
//
//   - class: one of the three priorities of copies between routers: low, normal or high.
//   - route: the copies that must stay in order, because they have the same publisher, address and class.
//   - label: the prefix of each copy, which tells the other router what to do with the copy (wire.Label).
//   - large message: here, a stream or a message above maxSharedSize.
//   - fairness key: the user who published a large message or, without a login, the first segment of the address (fairnessKey).
//     Different keys share a bulk lane only when all bulk lanes are busy.
//   - flush marker: a copy without an address, whose result shows that the earlier copies on a lane have arrived or are lost.
//   - successor: the Link of a new connection to the same router, which takes over the buffered copies ([Link.HandOver]).
package neighbor

import (
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/syncutil"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Set holds the state that all Links of one router share. The exported fields are required, and must not change.
type Set struct {
	Node    string             // this router
	Window  buffer.Window      // bounds each lane's buffer
	Memory  *buffer.UserMemory // charged for buffered copies; belongs to no user
	Metrics *delivery.Metrics

	// watched holds the links that Tick must visit: those with buffered copies or busy bulk lanes. watched has its own lock,
	// which comes after Link.mu in the lock order.
	watched syncutil.Set[*Link]
}

// Tick applies the timeouts. It must be called periodically.
func (set *Set) Tick(now time.Time) {
	for _, l := range set.watched.List() {
		l.tick(now)
	}
}

// Link sends copies to one router or edge. Each lane's AMQP link has the Link as its Data, and the connection's handler passes
// that AMQP link's events to Credit, Outcome, Dropped and BulkDetached. The methods are safe for concurrent use.
type Link struct {
	Node string // the receiving router
	Edge bool   // the receiver is an edge that is attached to this router

	set    *Set
	conn   *endpoint.Conn
	shared []*lane // indexed by wire.ClassIndex; a single lane for an edge

	mu        sync.Mutex
	bulk      bulkLanes
	successor *Link  // set by HandOver; gets all further copies
	prefix    []byte // reused for the label of each copy
	watched   bool   // the Link is in Set.watched
	closed    bool
}

// lane is one AMQP link, and the copies that wait to be sent on that link. Link.mu guards the fields.
type lane struct {
	writer delivery.Writer
	buffer buffer.Buffer
	paused bool // set by Link.Pause, before another connection takes over

	// Only for a bulk lane.
	fairnessKey fairnessKey // the key of the large messages that the lane was last chosen for
	enqueued    uint64      // copies sent or buffered so far
}

func (set *Set) newLane(link *endpoint.Sender) *lane {
	x := &lane{writer: delivery.Writer{Link: link, Metrics: set.Metrics}}
	x.buffer.Config = buffer.Config{Window: set.Window, Memory: set.Memory, ForRouter: true, Dropped: set.dropMessages}
	return x
}

// unwritten returns the number of copies that are buffered or being written.
func (x *lane) unwritten() int {
	queued, _ := x.writer.Link.Queued()
	return queued + x.buffer.Len()
}

// drop counts a dropped copy in the metrics, and finishes the copy with the outcome released. For a presettled message, the
// metric is the only sign of the loss.
func (set *Set) drop(d *delivery.Delivery, cause delivery.Cause, b *endpoint.Batch) {
	set.dropMessages(d, d.Messages(), cause, b)
}

func (set *Set) dropMessages(d *delivery.Delivery, messages int, cause delivery.Cause, b *endpoint.Batch) {
	if !d.Marker {
		set.Metrics.Dropped(cause, messages)
	}
	d.Finish(delivery.Released, nil, b)
}

// Open attaches the shared lanes to another interior router. The lane with normal priority uses the given session. Open must be
// called on the connection's reader goroutine.
func (set *Set) Open(session *endpoint.Session, node string) (*Link, error) {
	l := &Link{Node: node, set: set, conn: session.Conn()}
	for class := endpoint.PriorityLow; class <= endpoint.PriorityHigh; class++ {
		s := session
		if class != endpoint.PriorityNormal {
			var err error
			if s, err = l.conn.Begin(); err != nil {
				return nil, err
			}
		}
		name := wire.DirectLinks[wire.ClassIndex(class)]
		x, err := l.attach(s, name, name)
		if err != nil {
			return nil, err
		}
		x.writer.Link.SetPriority(class)
		l.shared = append(l.shared, x)
	}
	return l, nil
}

func (l *Link) attach(s *endpoint.Session, name, target string) (*lane, error) {
	link, err := s.NewSender(amqp.Attach{
		Name: name, SndSettleMode: amqp.SenderMixed, Source: &amqp.Source{Address: l.set.Node}, Target: &amqp.Target{Address: target},
	}, l)
	if err != nil {
		return nil, err
	}
	return l.set.newLane(link), nil
}

// AcceptEdge accepts the AMQP link that an edge has attached to receive direct messages.
func (set *Set) AcceptEdge(link *endpoint.Sender, edge string) *Link {
	l := &Link{Node: edge, Edge: true, set: set, conn: link.Conn(), shared: []*lane{set.newLane(link)}}
	link.SetData(l)
	// Ignore the settle mode that the edge requested, as a sender may (AMQP 2.7.3). This router must decide for each copy whether
	// it needs an outcome, which requires the mode mixed.
	response := link.AttachResponse()
	response.SndSettleMode = amqp.SenderMixed
	link.Accept(response)
	return l
}

// Conn returns the link's connection.
func (l *Link) Conn() *endpoint.Conn { return l.conn }

func (l *Link) sharedLane(class endpoint.Priority) *lane {
	if l.Edge {
		return l.shared[0]
	}
	return l.shared[wire.ClassIndex(class)]
}

// lanesLocked iterates over the shared lanes, and then the bulk lanes.
func (l *Link) lanesLocked(yield func(*lane) bool) {
	for _, lanes := range [][]*lane{l.shared, l.bulk.all} {
		for _, x := range lanes {
			if !yield(x) {
				return
			}
		}
	}
}

// Offer sends, buffers or drops a copy. The caller holds a reference to d. path tells the other router where to forward the copy
// (wire.Label.Path). An edge must not be offered a bundle.
func (l *Link) Offer(d *delivery.Delivery, path string, b *endpoint.Batch) {
	l.mu.Lock()
	if successor := l.successor; successor != nil {
		// A new connection has replaced this one since the caller obtained l, so pass the copy on.
		l.mu.Unlock()
		successor.Offer(d, path, b)
		return
	}
	defer l.mu.Unlock()
	d.AddPart()
	shared := l.sharedLane(d.Priority)
	switch x, isFirst := l.laneForLocked(d); {
	case x == nil:
		l.set.drop(d, delivery.DropNoPath, b)
	case x == shared:
		l.offerLocked(x, d, path, b)
	case d.IsStream() && x.writer.IsStalled():
		l.set.drop(d, delivery.DropTime, b)
	default:
		// x is a bulk lane. If d moves its route from the shared lane to x, earlier copies of the route may still wait on the
		// shared lane, and d must not overtake them. flushBeforeLocked therefore queues a flush marker behind those copies, and
		// holds d back until the marker has a result.
		mayOvertake := isFirst && shared.unwritten() > 0
		if mayOvertake && !l.flushBeforeLocked(d, shared, b) {
			l.set.drop(d, delivery.DropMemory, b) // without a marker, d could overtake earlier copies (G3)
			return
		}
		if l.offerLocked(x, d, path, b) {
			l.recordBulkCopyLocked(d, x)
		}
	}
}

// offerLocked sends or buffers a copy on the lane x. It returns false if the buffer dropped the copy.
func (l *Link) offerLocked(x *lane, d *delivery.Delivery, path string, b *endpoint.Batch) bool {
	if x.buffer.Len() == 0 {
		if done, _ := l.sendLocked(x, d, path, b); done {
			x.buffer.EndStall()
			return true
		}
	}
	if x.buffer.NeedsSweep() {
		x.sweep(time.Now(), b)
	}
	c := x.buffer.NewCopy(d)
	c.Path = path
	// A paced copy holds a unit of its publisher's credit while it waits in the buffer, which slows the publisher down. A
	// publisher should wait only for subscribers that are still taking messages. Only the other router knows whether its
	// subscribers are, so ask for pacing regardless.
	c.Paced = true
	c.Expires = true
	before := x.buffer.Len()
	x.buffer.Add(c, false, b)
	l.watchLocked()
	return x.buffer.Len() > before
}

// TrySend implements delivery.Receiver.
func (l *Link) TrySend(d *delivery.Delivery, b *endpoint.Batch) (sent, unsettled bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	x, _ := l.laneForLocked(d)
	if x == nil || (d.IsStream() && x.writer.IsStalled()) {
		return false, false
	}
	sent, unsettled = l.sendLocked(x, d, wire.NoPath, b)
	if sent && x != l.sharedLane(d.Priority) {
		l.recordBulkCopyLocked(d, x)
	}
	return sent, unsettled
}

// Credit sends the buffered copies of the lane whose AMQP link has received credit.
func (l *Link) Credit(link *endpoint.Sender, b *endpoint.Batch) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for x := range l.lanesLocked {
		if x.writer.Link == link {
			l.flushLocked(x, b)
		}
	}
}

func (l *Link) flushLocked(x *lane, b *endpoint.Batch) {
	for x.buffer.Len() > 0 {
		c := &x.buffer.Copies()[0]
		if done, _ := l.sendLocked(x, c.Delivery, c.Path, b); !done {
			return
		}
		x.buffer.Remove(0, b)
	}
}

func (x *lane) sweep(now time.Time, b *endpoint.Batch) {
	if x.paused {
		x.buffer.RestartTimeouts(now)
	}
	x.buffer.Sweep(now, buffer.Rules{}, b)
}

func (l *Link) watchLocked() {
	if !l.watched {
		l.watched = true
		l.set.watched.Add(l)
	}
}

// tick drops the copies that have waited too long.
func (l *Link) tick(now time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.watched = l.tickBulkLocked(now)
	for x := range l.lanesLocked {
		x.sweep(now, nil)
		l.flushLocked(x, nil)
		x.buffer.Shrink()
		l.watched = l.watched || x.buffer.Len() > 0
	}
	if !l.watched {
		l.set.watched.Remove(l)
	}
}

// Pause stops sending on the shared lane of a class, and returns the lane's AMQP link. Buffered copies do not expire while the
// lane is paused.
func (l *Link) Pause(class endpoint.Priority) *endpoint.Sender {
	l.mu.Lock()
	defer l.mu.Unlock()
	x := l.sharedLane(class)
	x.paused = true
	return x.writer.Link
}

// Resume undoes all calls of Pause.
func (l *Link) Resume() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, x := range l.shared {
		x.paused = false
		l.flushLocked(x, nil)
	}
}

// HandOver passes the buffered copies of the shared lanes, and all future copies, to successor, which must not have been offered
// any copy yet. The bulk lanes of l finish sending their messages.
func (l *Link) HandOver(successor *Link) {
	l.mu.Lock()
	defer l.mu.Unlock()
	successor.mu.Lock() // Holding both locks cannot deadlock, because a successor never locks its predecessor.
	defer successor.mu.Unlock()
	l.successor = successor
	for i, next := range successor.shared {
		next.buffer, l.shared[i].buffer = l.shared[i].buffer, next.buffer
		successor.flushLocked(next, nil)
	}
	successor.watchLocked()
}

// IsBusy reports whether any copy is buffered, being written or unsettled.
func (l *Link) IsBusy() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	for x := range l.lanesLocked {
		if x.buffer.Len() > 0 || x.writer.Link.Outstanding() > 0 {
			return true
		}
	}
	return false
}

// Messages returns the number of messages that the current lanes have sent.
func (l *Link) Messages() (n uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for x := range l.lanesLocked {
		n += x.writer.Messages
	}
	return n
}

// Close drops the buffered copies, and all future copies, because the connection is gone.
func (l *Link) Close() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	for x := range l.lanesLocked {
		l.emptyLocked(x)
	}
}

func (l *Link) emptyLocked(x *lane) {
	for x.buffer.Len() > 0 {
		l.set.drop(x.buffer.Copies()[0].Delivery, delivery.DropNoPath, nil)
		x.buffer.Remove(0, nil)
	}
	x.buffer.Shrink()
}
