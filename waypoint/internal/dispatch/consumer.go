package dispatch

import (
	"cmp"
	"container/heap"
	"slices"
)

// A Consumer is the dispatch state of one receiving link. A Consumer survives the loss of the session between the link's router
// and the leader, and ends with [Cursor.Leave].
type Consumer struct {
	// Data is for the caller's use. Leave clears Data.
	Data any

	id          uint64 // ascending in the order of joining
	hasSelector bool
	left        bool

	// The consumer's role (roles.go), and its share of the buckets, which are sets of message groups (bucket.go). A consumer that
	// exceeds the ack-timeout may be hung, and is demoted: for a while, the other consumers are preferred.
	standby      bool
	demotedUntil int64 // the earliest end of the demotion; 0 if the consumer is not demoted
	share        share
	// If there were too few buckets for a rebalance to give the consumer any, bucketsSeen is bucketTable.used at that time. Once
	// that counter has grown, more buckets may be available, and the rebalance is tried again.
	bucketsSeen int

	// These fields decide whether the consumer can take a message now.
	connected         bool
	stalled           bool   // the consumer's router has no memory for a delivery
	awaitedPayloadSeq uint64 // the message whose payload the consumer waits for in readQueue, or 0
	credit            uint64
	deferred          uint64 // the client's credit that the router withholds for lack of memory; see SetDeferredCredit

	// deliveries holds the entries that are in flight to the consumer (Sent), or whose outcome is not committed yet (Settling).
	deliveries  deliveryList
	oldestSince int64 // when deliveries.first became the oldest delivery
	unsettled   int   // the number of Sent entries
	returning   int   // the number of Settling entries whose outcome requeues the message
	// justFailed means that, since it was last sent a message, the consumer has reported a failure that counts toward
	// max-deliveries. While justFailed is set, a message that the consumer releases gets no strike, because Qpid JMS releases all
	// its prefetched messages after a rollback (see Cursor.backOff).
	justFailed bool

	draining   bool
	drainBegan int64
	// If the consumer gives back a message whose redelivery delay is at most drainGrace, expectedAt is when that delay ends. A
	// drain (AMQP 2.6.7) stays open until then, so that the consumer can still get the message.
	expectedAt int64

	search    search    // which waiting messages the consumer has already checked
	isolation isolation // the period in which the consumer gets suspected poison messages one at a time

	lastServed uint64 // consumerSet.served at the last delivery to this consumer; breaks ties in consumerHeap
	heapIndex  int    // the index in consumerSet.ready plus 1; 0 if the consumer is not ready
}

// Standby reports whether the consumer is a standby, which gets no messages because of max-active-consumers.
func (x *Consumer) Standby() bool { return x.standby }

// SetDeferredCredit records credit that the client has granted, but that its router withholds until the router has memory for the
// deliveries. No message is sent against deferred credit. It counts only toward [Cursor.UsableCredit], which the leader uses to
// exempt from the backlog's limits the messages that consumers have already asked for.
func (x *Consumer) SetDeferredCredit(credit uint64) { x.deferred = credit }

// Settling returns how many outcomes of the consumer are not committed yet.
func (x *Consumer) Settling() int { return x.deliveries.len - x.unsettled }

// Unsettled returns how many of the consumer's deliveries have no outcome.
func (x *Consumer) Unsettled() int { return x.unsettled }

// Deliveries yields the consumer's Sent and Settling entries, in the order of sending. It is safe for yield to remove the yielded
// entry from the consumer's deliveries.
func (x *Consumer) Deliveries(yield func(*Entry) bool) {
	for e := x.deliveries.first; e != nil; {
		next := e.next
		if !yield(e) {
			return
		}
		e = next
	}
}

// deliveryList is a doubly linked list of entries. An entry is in at most one deliveryList.
type deliveryList struct {
	first, last *Entry
	len         int
}

func (l *deliveryList) push(e *Entry) {
	e.prev = l.last
	if l.last == nil {
		l.first = e
	} else {
		l.last.next = e
	}
	l.last = e
	l.len++
}

func (l *deliveryList) remove(e *Entry) {
	if e.prev == nil {
		l.first = e.next
	} else {
		e.prev.next = e.next
	}
	if e.next == nil {
		l.last = e.prev
	} else {
		e.next.prev = e.prev
	}
	e.prev = nil
	e.next = nil
	l.len--
}

// consumerSet holds the consumers of a cursor, and picks the consumer to serve next. Between calls to the cursor:
//
//   - Every ready consumer is active. consumerSet.all and consumerSet.active are sorted by Consumer.id, and ids are never reused.
//   - A consumer is in consumerSet.draining if and only if Consumer.draining is set.
//   - An entry is in x.deliveries if and only if Entry.consumer is x. Such an entry counts as unacked even after x has left.
//   - consumerSet.notices has no action for a consumer that has left.
type consumerSet struct {
	all    []*Consumer // the consumers that have not left, in the order of joining
	active []*Consumer // consumerSet.all without the standbys
	lastID uint64
	window int // max-in-flight

	// promotions counts how often a standby has become active, or a demotion has ended. A change in the count invalidates the
	// cached answers to "does any consumer want this message?" (see poll).
	promotions uint64

	ready   consumerHeap // the consumers that can take a message now
	served  uint64       // counts deliveries
	unacked int          // the number of Sent and Settling entries

	wantsCommit bool // see Cursor.TakeWantsCommit

	draining []*Consumer
	notices  []Action // the Drained and RoleChanged actions that Step has yet to return
}

// add assigns an id to x, and adds x as active or standby, according to x.standby.
func (s *consumerSet) add(x *Consumer) {
	s.lastID++
	x.id = s.lastID
	s.all = append(s.all, x)
	if !x.standby {
		s.active = append(s.active, x)
	}
}

// next returns the consumer to serve next, or nil if no consumer can take a message.
func (s *consumerSet) next() *Consumer {
	if len(s.ready) == 0 {
		return nil
	}
	return s.ready[0]
}

// update brings the heap s.ready up to date for x, by adding, removing or repositioning x. It also ends a drain of x that cannot
// continue. Call update after changing any field that update or consumerHeap.Less reads.
func (s *consumerSet) update(x *Consumer) {
	// Settling entries take no room in the window, but are sent again if the router fails. Counting them here keeps the number of
	// such duplicates close to max-in-flight.
	isWindowNearlyFull := 4*x.deliveries.len >= 3*s.window
	if x.Settling() > 0 && (x.draining || isWindowNearlyFull) {
		s.wantsCommit = true
	}
	hasRoom := !x.standby && x.unsettled < s.window && !x.isBlockedByIsolation()
	if x.draining && x.connected && (!hasRoom || x.credit == 0) {
		// x can be sent nothing more, so end the drain now. Waiting for room in the window could deadlock, because the client may
		// settle nothing until the drain has ended.
		s.endDrain(x)
	}
	isReady := x.connected && hasRoom && x.credit > 0 && !x.stalled && x.awaitedPayloadSeq == 0
	switch {
	case isReady && x.heapIndex == 0:
		heap.Push(&s.ready, x)
	case isReady:
		heap.Fix(&s.ready, x.heapIndex-1)
	case x.heapIndex > 0:
		heap.Remove(&s.ready, x.heapIndex-1)
	}
}

// setDraining starts or cancels a drain. The caller must call update.
func (s *consumerSet) setDraining(x *Consumer, draining bool) {
	switch {
	case draining == x.draining:
	case draining:
		s.draining = append(s.draining, x)
	default:
		s.draining = without(s.draining, x)
	}
	x.draining = draining
}

// endDrain uses up the credit of a draining consumer (AMQP 2.6.7). The caller must call update.
func (s *consumerSet) endDrain(x *Consumer) {
	s.setDraining(x, false)
	if x.credit > 0 {
		x.credit = 0
		s.notices = append(s.notices, Action{Kind: Drained, Consumer: x})
	}
}

// cancelDrained withdraws any Drained notice for x that Step has not returned yet. It is called when x gets new credit, because
// the notice applies only to the previous credit.
func (s *consumerSet) cancelDrained(x *Consumer) {
	s.notices = slices.DeleteFunc(s.notices, func(a Action) bool { return a.Consumer == x && a.Kind == Drained })
}

// assign gives e to x. The caller must call update.
func (s *consumerSet) assign(x *Consumer, e *Entry) {
	e.consumer = x
	x.deliveries.push(e)
	x.unsettled++
	s.unacked++
	s.served++
	x.lastServed = s.served
}

// settling records that a Sent entry has become Settling. The entry stays with the consumer until the outcome is committed, but
// stops counting toward the window at once.
func (s *consumerSet) settling(e *Entry) {
	x := e.consumer
	x.unsettled--
	s.update(x)
	if e.Outcome.Result == Returned {
		x.returning++
	}
}

// unassign takes e from its consumer.
func (s *consumerSet) unassign(e *Entry) {
	x := e.consumer
	e.consumer = nil
	x.deliveries.remove(e)
	s.unacked--
	switch {
	case e.State == Sent:
		x.unsettled--
		s.update(x)
	case e.Outcome.Result == Returned:
		// The entry is Settling, so consumerSet.settling has already decremented unsettled.
		x.returning--
	}
}

func without(consumers []*Consumer, x *Consumer) []*Consumer {
	if i := slices.Index(consumers, x); i >= 0 {
		return slices.Delete(consumers, i, i+1)
	}
	return consumers
}

// findByID searches consumers, which are sorted by id, like slices.BinarySearch.
func findByID(consumers []*Consumer, id uint64) (index int, found bool) {
	return slices.BinarySearchFunc(consumers, id, func(x *Consumer, id uint64) int { return cmp.Compare(x.id, id) })
}

// with inserts x into consumers, which are sorted by id, unless x is already present.
func with(consumers []*Consumer, x *Consumer) []*Consumer {
	if i, found := findByID(consumers, x.id); !found {
		return slices.Insert(consumers, i, x)
	}
	return consumers
}

// consumerHeap orders the consumers that can take a message. Other things being equal, the least loaded consumer is first: a
// consumer with 2 unsettled deliveries is served before a consumer with 5. Ties are served round-robin.
type consumerHeap []*Consumer

func (h consumerHeap) Less(i, j int) bool {
	a, b := h[i], h[j]
	switch {
	case a.search.caughtUp != b.search.caughtUp:
		// A consumer that has not caught up (has not checked all waiting messages) goes first. It may still find a waiting
		// message, which is older than the messages that the scan has yet to read.
		return b.search.caughtUp
	case a.draining != b.draining:
		// A draining consumer goes first, because the client is waiting for the drain to end.
		return a.draining
	case a.unsettled != b.unsettled:
		return a.unsettled < b.unsettled
	case a.lastServed != b.lastServed:
		return a.lastServed < b.lastServed
	}
	return a.id < b.id
}

func (h consumerHeap) Len() int { return len(h) }

func (h consumerHeap) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].heapIndex = i + 1
	h[j].heapIndex = j + 1
}

func (h *consumerHeap) Push(value any) {
	x := value.(*Consumer)
	*h = append(*h, x)
	x.heapIndex = len(*h)
}

func (h *consumerHeap) Pop() any {
	last := len(*h) - 1
	x := (*h)[last]
	(*h)[last] = nil
	*h = (*h)[:last]
	x.heapIndex = 0
	return x
}
