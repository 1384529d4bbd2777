package dispatch

import (
	"cmp"
	"container/heap"
	"slices"
)

// A Consumer is one link's part in a cursor. It outlives the link's session with the leader, and ends with
// [Cursor.Leave].
type Consumer struct {
	// Data is for the caller. Leave clears it.
	Data any

	id          uint64 // ascending in the order of joining
	hasSelector bool
	left        bool

	// Its role; see roles.go.
	standby      bool
	demotedUntil int64 // 0 unless it has exceeded the ack-timeout
	share        share
	bucketsSeen  int // bucketTable.used when its share was last empty

	// Whether it can take a message now.
	connected         bool
	stalled           bool   // its router has no memory for a delivery
	awaitedPayloadSeq uint64 // the seq of a waiting message whose payload it waits for, or 0
	credit            uint64
	deferred          uint64 // see SetDeferredCredit

	deliveries  deliveryList // its entries that are Sent or Settling
	oldestSince int64        // when the first of them became the first
	unsettled   int          // those that are Sent
	returning   int          // those that are Settling and will be Waiting again
	justFailed  bool         // it has failed a message since its last delivery

	draining   bool
	drainBegan int64
	expectedAt int64 // when the message that it last returned comes again, if that is within drainGrace

	search    search
	isolation isolation

	lastServed uint64 // consumerSet.served at its last delivery
	heapIndex  int    // its index in consumerSet.ready plus 1; 0 if it is not there
}

// Standby reports whether the consumer gets nothing, because max-active-consumers others are active.
func (x *Consumer) Standby() bool { return x.standby }

// SetDeferredCredit records further credit that the consumer's router has no room for yet. It counts only for
// [Cursor.UsableCredit].
func (x *Consumer) SetDeferredCredit(credit uint64) { x.deferred = credit }

// Settling returns how many outcomes of the consumer are not committed yet.
func (x *Consumer) Settling() int { return x.deliveries.len - x.unsettled }

// Unsettled returns how many of its deliveries have no outcome.
func (x *Consumer) Unsettled() int { return x.unsettled }

// Deliveries yields its Sent and Settling entries, in the order of sending. yield may take the entry from the consumer.
func (x *Consumer) Deliveries(yield func(*Entry) bool) {
	for e := x.deliveries.first; e != nil; {
		next := e.next
		if !yield(e) {
			return
		}
		e = next
	}
}

// deliveryList is a doubly linked list of entries. An entry is in at most one.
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

// consumerSet holds the consumers of a cursor, and knows whose turn it is. Between calls of the cursor:
//
//   - ready is a subset of active, and active of all. all and active are sorted by id, and no id is used twice.
//   - A consumer is in draining exactly while its draining is set.
//   - The entries in a consumer's deliveries are those that point to it. unacked counts them, also for consumers that
//     have left.
//   - No notice is for a consumer that has left.
type consumerSet struct {
	all    []*Consumer // those that have not left, in the order of joining
	active []*Consumer // those of them that do not stand by, in the same order
	lastID uint64
	window int // max-in-flight

	promotions uint64 // counts how often a consumer has become active, or has been pardoned

	ready   consumerHeap // those that can take a message now
	served  uint64       // counts deliveries
	unacked int          // the entries that are Sent or Settling

	draining []*Consumer
	notices  []Action // Drained and RoleChanged, for Step to return
}

// add gives a new consumer its id, and adds it in the role that it has.
func (s *consumerSet) add(x *Consumer) {
	s.lastID++
	x.id = s.lastID
	s.all = append(s.all, x)
	if !x.standby {
		s.active = append(s.active, x)
	}
}

// next returns the consumer whose turn it is, or nil if none can take a message.
func (s *consumerSet) next() *Consumer {
	if len(s.ready) == 0 {
		return nil
	}
	return s.ready[0]
}

// update must be called after each change of anything that it or consumerHeap.Less reads.
func (s *consumerSet) update(x *Consumer) {
	hasRoom := !x.standby && x.unsettled < s.window && !x.isBlockedByIsolation()
	if x.draining && x.connected && (!hasRoom || x.credit == 0) {
		// Its client may wait for the end of the drain before it settles anything.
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

// cancelDrained withdraws a Drained notice that Step has not returned yet, because the credit that it refers to is replaced.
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

// settling records that a Sent entry has become Settling. It keeps its consumer until the outcome is committed, but
// frees its place in the window at once.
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
		// The entry is Settling, so settling has already taken it out of unsettled.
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

// with adds x to consumers, which are sorted by id, unless it is there.
func with(consumers []*Consumer, x *Consumer) []*Consumer {
	if i, found := findByID(consumers, x.id); !found {
		return slices.Insert(consumers, i, x)
	}
	return consumers
}

// consumerHeap orders the consumers that can take a message.
type consumerHeap []*Consumer

func (h consumerHeap) Less(i, j int) bool {
	a, b := h[i], h[j]
	switch {
	case a.search.caughtUp != b.search.caughtUp:
		// Waiting messages are older than new ones, so those who may still find one go first.
		return b.search.caughtUp
	case a.draining != b.draining:
		// Its client waits for the answer.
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
