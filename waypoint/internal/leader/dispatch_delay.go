package leader

import (
	"cmp"
	"container/heap"
	"slices"
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/account"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// delayScheduler lets dispatch pass over messages with a delivery delay, and returns to them when they are due.
//
// A delayed message is an ordinary part of the backlog. When dispatch reaches it early, it enters the cursor's heap. When
// it is due, its record is read again and it becomes a waiting delivery, which goes before new messages. The heap is
// derived state: a new leader, or a new link of an exclusive cursor, starts at the floor and builds it again.
//
// A message is due once a command with a time at or after its deadline has been applied, and not as soon as the leader's
// clock says so. A new leader therefore knows that a message with a later deadline was never sent, even if it lies below
// the high-water mark, and need not flag it as redelivered (G4). An idle shard commits an empty command for that.
type delayScheduler struct {
	*env
	dispatcher *dispatcher

	entries   account.Tally        // in all heaps, by cursor.payer
	needClock map[*cursor]struct{} // have a deadline that has passed, and wait for any command
}

// An entry takes 40 bytes, and may leave a settled range behind it in the state machine. At maxDelayedPerCursor or
// Config.DelayedMessages, dispatch stops at the next delayed message.
const (
	maxDelayedPerCursor = 200_000
	minDelayedPerCursor = 1000 // may exceed the shard's bound by a quarter
)

// passOverWork is the estimated time to pass over one message.
const passOverWork = 200 * time.Nanosecond

// delayedRangeReserve is how many further settled ranges a cursor may have while a delayed message holds back its floor.
// Ranges with different causes do not merge, so each rejected or expired message may add two in that time.
const delayedRangeReserve = 20_000

// cursorDelays is a cursor's state in the delayScheduler.
type cursorDelays struct {
	heap     delayHeap
	timeline *clustertime.Timeline // the basis of the deadlines in heap
	stale    bool                  // heap may have entries for dropped messages
	reading  bool                  // due messages are being read
	readID   uint64                // of the latest read; the results of earlier ones are ignored
}

// extraRanges returns how many settled ranges the cursor may have in addition to maxTracked.
func (cd *cursorDelays) extraRanges() int {
	if len(cd.heap) == 0 {
		return 0
	}
	return len(cd.heap) + delayedRangeReserve
}

type delayedMessage struct {
	seq              uint64
	stored, deadline int64 // on the Raft group's clock
	delay            shard.Delay
}

// delayHeap orders messages by deadline, and then by seq.
type delayHeap []delayedMessage

func (h delayHeap) Len() int { return len(h) }
func (h delayHeap) Less(i, j int) bool {
	return cmp.Or(cmp.Compare(h[i].deadline, h[j].deadline), cmp.Compare(h[i].seq, h[j].seq)) < 0
}
func (h delayHeap) Swap(i, j int) { h[i], h[j] = h[j], h[i] }
func (h *delayHeap) Push(x any)   { *h = append(*h, x.(delayedMessage)) }
func (h *delayHeap) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}

// deadline returns when the delay of m ends.
func (s *delayScheduler) deadline(m *message) int64 {
	return m.due(s.cfg.Raft.Timeline())
}

// isEarly reports whether m has a delay and is not due.
func (s *delayScheduler) isEarly(m *message) bool {
	return m.delay != (shard.Delay{}) && s.deadline(m) > s.machine.Time()
}

// mayBeSeen reports whether an earlier link or leader may have dispatched m. The history that a recovery has lost may
// have lasted beyond any deadline.
func (s *delayScheduler) mayBeSeen(c *cursor, m *message) bool {
	return m.seq <= c.maybeSeen && (m.delay == (shard.Delay{}) || s.deadline(m) <= c.maybeSeenAt || m.seq < s.machine.Recovery())
}

// passOver remembers an early message, so that dispatch can continue behind it. It returns false if the heap is full.
func (s *delayScheduler) passOver(c *cursor, m *message) bool {
	if s.isFull(c) {
		s.prune(c)
	}
	s.await(c, s.deadline(m))
	if s.isFull(c) {
		s.dispatcher.retryLater(c) // other cursors may make room
		return false
	}
	s.followTimeline(c)
	heap.Push(&c.delays.heap, delayedMessage{seq: m.seq, stored: m.time, deadline: s.deadline(m), delay: m.delay})
	s.entries.Add(c.payer, 1)
	s.dispatcher.work += passOverWork
	return true
}

func (s *delayScheduler) isFull(c *cursor) bool {
	n := len(c.delays.heap)
	bound := s.cfg.DelayedMessages
	if n < minDelayedPerCursor {
		bound += bound / 4 // a few long backlogs must not stop all other subscriptions
	}
	return n >= maxDelayedPerCursor || !s.entries.Allows(c.payer, 1, bound)
}

// await arranges for c to be woken when a message with the given deadline is due.
func (s *delayScheduler) await(c *cursor, deadline int64) {
	if deadline <= s.cfg.Raft.Now() {
		s.needClock[c] = struct{}{}
	} else {
		s.dispatcher.timers.set(c, deadline)
	}
}

// awaitsClock reports whether the next command will make a message of c due.
func (s *delayScheduler) awaitsClock(c *cursor) bool {
	_, ok := s.needClock[c]
	return ok
}

// followTimeline recomputes the deadlines after a clock jump or downtime has taken effect.
func (s *delayScheduler) followTimeline(c *cursor) {
	cd, timeline := &c.delays, s.cfg.Raft.Timeline()
	if cd.timeline == timeline {
		return
	}
	for i, m := range cd.heap {
		cd.heap[i].deadline = m.delay.Due(m.stored, timeline)
	}
	heap.Init(&cd.heap)
	cd.timeline = timeline
}

// hasDue reports whether a message that was passed over is due. If none is, it arranges for c to be woken when one is.
func (s *delayScheduler) hasDue(c *cursor) bool {
	cd := &c.delays
	if cd.reading || len(cd.heap) == 0 {
		return cd.reading
	}
	s.followTimeline(c)
	if cd.heap[0].deadline <= s.machine.Time() {
		return true
	}
	s.await(c, cd.heap[0].deadline)
	return false
}

// readDue turns some of the due messages into waiting deliveries, and then wakes the cursor.
func (s *delayScheduler) readDue(c *cursor) {
	cd := &c.delays
	var due []delayedMessage
	var seqs []uint64
	now, limit := s.machine.Time(), min(maxReadMessages, c.maxTracked()-c.deliveries.len())
	for !cd.reading && len(cd.heap) > 0 && cd.heap[0].deadline <= now && len(due) < limit {
		m := heap.Pop(&cd.heap).(delayedMessage)
		due, seqs = append(due, m), append(seqs, m.seq)
	}
	if len(due) == 0 {
		return
	}
	s.entries.Add(c.payer, -int64(len(due)))
	if len(cd.heap) < cap(cd.heap)/4 {
		cd.heap = slices.Clone(cd.heap)
	}
	slices.Sort(seqs)
	cd.reading = true
	id, topic := cd.readID, c.topic.id
	s.reader.do(func(m *shard.Machine) {
		messages, err := readPositions(m, topic, seqs)
		s.epoch.Post(func() {
			if cd.readID != id {
				return
			}
			cd.reading = false
			if err == nil {
				s.addDue(c, messages)
				return
			}
			s.log.Error("cannot read delayed messages", "subscription", c.name, "error", err)
			cd.heap = append(cd.heap, due...)
			s.entries.Add(c.payer, int64(len(due)))
			heap.Init(&cd.heap)
			s.dispatcher.retryLater(c)
		})
	})
}

func (s *delayScheduler) addDue(c *cursor, messages []message) {
	for i := range messages {
		if m := &messages[i]; c.deliveries.find(m.seq) == nil && !s.machine.IsSettled(c.sub, m.seq) {
			c.deliveries.add(s.dispatcher.newDelivery(c, m, stageWaiting))
		}
	}
	if c.group != nil {
		c.group.version++
	}
	s.dispatcher.wake(c)
}

// reset forgets the messages that c has passed over, because dispatch starts again at the floor.
func (s *delayScheduler) reset(c *cursor) {
	s.entries.Add(c.payer, -int64(len(c.delays.heap)))
	c.delays = cursorDelays{readID: c.delays.readID + 1}
}

// dropped is called after messages of c's backlog have been dropped.
func (s *delayScheduler) dropped(c *cursor) {
	if c.delays.stale = len(c.delays.heap) > 0; !c.delays.stale {
		return
	}
	if backlog, _ := s.machine.Backlog(c.sub); uint64(len(c.delays.heap)) > 2*backlog.Messages {
		s.prune(c)
	}
}

// prune removes the entries of dropped messages.
func (s *delayScheduler) prune(c *cursor) {
	cd := &c.delays
	if !cd.stale {
		return
	}
	before := len(cd.heap)
	cd.heap = slices.Clone(slices.DeleteFunc(cd.heap, func(m delayedMessage) bool { return s.machine.IsSettled(c.sub, m.seq) }))
	heap.Init(&cd.heap)
	s.entries.Add(c.payer, int64(len(cd.heap)-before))
	cd.stale = false
}

// collect makes sure that the batch is proposed if a cursor waits for the state machine's time. It must come last.
func (s *delayScheduler) collect(b *batch) {
	if len(s.needClock) > 0 && b.cmd.Empty() {
		b.cmd.RaiseHighWaterMark = append(b.cmd.RaiseHighWaterMark, new(shard.RaiseHighWaterMark)) // changes nothing
	}
}

// applied wakes the cursors that waited for a command.
func (s *delayScheduler) applied() {
	for c := range s.needClock {
		s.dispatcher.wake(c)
	}
	clear(s.needClock)
}

// stall describes the messages that c has passed over, or returns nil if there are none.
func (s *delayScheduler) stall(c *cursor) *pb.Stall {
	s.prune(c)
	h := c.delays.heap
	if len(h) == 0 {
		return nil
	}
	return &pb.Stall{Reason: rpc.StallDelayed, Count: uint64(len(h)), Seq: h[0].seq, Until: s.cfg.Raft.Timeline().Wall(h[0].deadline)}
}
