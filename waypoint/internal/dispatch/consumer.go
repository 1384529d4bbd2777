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

	// The consumer's role; see roles.go.
	standby      bool
	demotedUntil int64 // the earliest end of the demotion; 0 if the consumer is not demoted
	share        share
	bucketsSeen  int // bucketTable.used when share last became shareEmpty

	// These fields decide whether the consumer can take a message now.
	connected         bool
	stalled           bool   // the consumer's router has no memory for a delivery
	awaitedPayloadSeq uint64 // the message for which the consumer is in readQueue, or 0
	credit            uint64
	deferred          uint64 // see SetDeferredCredit

	deliveries  deliveryList // the consumer's Sent and Settling entries
	oldestSince int64        // when deliveries.first became the oldest delivery
	unsettled   int          // the number of Sent entries
	returning   int          // the number of Settling entries that will be Waiting again
	justFailed  bool         // the consumer has reported a counted failure since the last Send

	draining   bool
	drainBegan int64
	expectedAt int64 // when the last returned message is due again, if its delay is at most drainGrace

	search    search
	isolation isolation

	lastServed uint64 // consumerSet.served at the last delivery to this consumer
	heapIndex  int    // the index in consumerSet.ready plus 1; 0 if the consumer is not ready
}

// Standby reports whether the consumer is a standby, which gets no messages because of max-active-consumers.
func (x *Consumer) Standby() bool { return x.standby }

// SetDeferredCredit records further credit that the consumer's router has no room for yet. Deferred credit counts only for
// [Cursor.UsableCredit].
func (x *Consumer) SetDeferredCredit(credit uint64) { x.deferred = credit }

// Settling returns how many outcomes of the consumer are not committed yet.
func (x *Consumer) Settling() int { return x.deliveries.len - x.unsettled }

// Unsettled returns how many of the consumer's deliveries have no outcome.
func (x *Consumer) Unsettled() int { return x.unsettled }

// Deliveries yields the consumer's Sent and Settling entries, in the order of sending. yield may take the yielded entry away from
// the consumer.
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

// consumerSet holds the consumers of a cursor, and picks the consumer to serve next. These invariants hold between calls to the
// cursor:
//
//   - ready is a subset of active, and active is a subset of all. all and active are sorted by id, and no id is used twice.
//   - A consumer is in draining if and only if Consumer.draining is set.
//   - An entry is in x.deliveries if and only if Entry.consumer is x. unacked counts these entries, even if x has left.
//   - No notice is for a consumer that has left.
type consumerSet struct {
	all    []*Consumer // the consumers that have not left, in the order of joining
	active []*Consumer // all without the standbys
	lastID uint64
	window int // max-in-flight

	promotions uint64 // counts how often a standby has become active, or a demotion has ended

	ready   consumerHeap // the consumers that can take a message now
	served  uint64       // counts deliveries
	unacked int          // the number of Sent and Settling entries

	draining []*Consumer
	notices  []Action // Drained and RoleChanged, for Step to return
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

// update adds x to ready, removes x, or restores the heap order, and ends a drain that cannot continue. Call update after
// changing any field that update or consumerHeap.Less reads.
func (s *consumerSet) update(x *Consumer) {
	hasRoom := !x.standby && x.unsettled < s.window && !x.isBlockedByIsolation()
	if x.draining && x.connected && (!hasRoom || x.credit == 0) {
		// End the drain, because the client may wait for that before settling anything.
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

// cancelDrained withdraws a Drained notice that Step has not returned yet, because the notice refers to credit that has been
// replaced.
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
		// Waiting messages are older than unscanned messages, so a consumer that may still find a waiting message goes first.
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
