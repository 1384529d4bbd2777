package leader

import (
	"slices"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/alarm"
	"github.com/posthouse/posthouse/waypoint/internal/leader/inspect"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// This file tells operators why a subscription's messages are not being delivered. Each reason, such as a consumer without
// credit, is called a stall (pb.Stall). The file also supplies the delivery statistics.
//
// The leader keeps a cursor for a subscription, and the cursor's core (dispatch.Cursor) decides which consumer gets which
// message. The main function, dispatcher.stalls, asks the core for an Explanation, and converts each reason in it to a stall.

// unacked returns the number of unacknowledged deliveries of all subscriptions.
func (d *dispatcher) unacked() (n int) {
	for c := range d.active {
		n += c.core.Unacked()
	}
	return n
}

// heldBy returns the memory, in bytes, that a user's cursors have charged to the DispatchBudget.
func (d *dispatcher) heldBy(user string) (bytes int64) {
	for _, c := range d.cursors {
		if c.payer == user {
			bytes += c.charge.Total
		}
	}
	return bytes
}

// subscribed yields the state of each cursor that has a subscriber and is not idle.
func (d *dispatcher) subscribed(yield func(alarm.DispatchState) bool) {
	for c := range d.active {
		if !c.hasSubscriber() {
			continue
		}
		backlog, _ := d.machine.Backlog(c.sub)
		state := alarm.DispatchState{
			Sub: c.sub, Hold: c.hold(backlog.Messages), WaitsForMemory: c.waitsFor == dispatch.WaitMemory,
			MayGrow: c.charge.MayGrow, Entries: c.core.Len(), Bytes: c.charge.Total,
		}
		if !yield(state) {
			return
		}
	}
}

// addStats fills in the statistics that only dispatch knows. c may be nil.
func (c *cursor) addStats(s *pb.CursorStats) {
	if c == nil {
		return
	}
	s.InFlight = uint64(c.core.Unacked())
	if c.hasSubscriber() {
		x := c.core.Explain()
		s.Parked = uint64(x.Refused.Count + x.Unselected.Count + x.Oversized.Count)
	}
	for _, m := range c.members {
		if m.link == nil || m.link.implicit {
			// Count only the consumers that are attached. A member has no link after its session is lost. An implicit link gets
			// no deliveries, and exists only to process the last outcomes or the detach of a link that has already ended.
			continue
		}
		s.Consumers++
		switch {
		case !c.shared:
			s.Router = m.Router
		case c.limits.MaxActiveConsumers == 0:
			// Without max-active-consumers no consumer is a standby, so s.Standby and s.ActiveNodes stay empty.
		case m.consumer.Standby():
			s.Standby++
		case !slices.Contains(s.ActiveNodes, m.Router):
			s.ActiveNodes = append(s.ActiveNodes, m.Router)
		}
	}
	slices.Sort(s.ActiveNodes)
}

// diagnosable yields the subscriptions for which dispatcher.stalls may know a reason that the replicated state does not show.
func (d *dispatcher) diagnosable(yield func(sub uint64) bool) {
	for c := range d.active {
		if c.hasDiagnosis() && !yield(c.sub) {
			return
		}
	}
}

// hasDiagnosis reports whether dispatch may know why the backlog of c is stalled. That is the case if c has a subscriber, or if a
// message has exceeded the max-message-size of a subscriber, which may have detached since. c may be nil.
func (c *cursor) hasDiagnosis() bool { return c != nil && (c.hasSubscriber() || c.warnedOversized) }

// diagnosis is the state of one cursor's dispatch at one moment.
type diagnosis struct {
	dispatch.Explanation
	clock   clustertime.Clock
	cursor  *cursor
	backlog uint64 // the number of messages in the backlog
}

// stalls explains why the messages of a backlog are not being sent, the most specific reason first. For a cursor that is sending,
// or is blocked only briefly, stalls reports at most a slow consumer.
//
// c may be nil. After a leader change or the loss of its session, a router must report which deliveries of a shared cursor its
// consumers still hold. awaitingRouter means that such a report is missing.
func (d *dispatcher) stalls(c *cursor, backlog uint64, awaitingRouter bool) []*pb.Stall {
	if c == nil || backlog == 0 {
		return nil
	}
	x := diagnosis{Explanation: c.core.Explain(), clock: d.cfg.Raft, cursor: c, backlog: backlog}
	// An oversized message is reported even without a subscriber. The other reasons describe the present consumers.
	stalls := []*pb.Stall{x.tooLarge()}
	if !c.hasSubscriber() {
		return withoutNil(stalls)
	}
	stalls = append(stalls, x.unselected(), x.held())
	isReading := c.waitsFor == dispatch.WaitRead || c.waitsFor == dispatch.WaitFind
	isTransientWait := isReading || c.waitsFor == dispatch.WaitCommit || c.waitsFor == dispatch.WaitMark
	waitsForOrder := x.Ordered || c.core.HasGroups()
	switch {
	case c.isAttaching() || inspect.PauseEnd(d.cfg.Raft, c.status) != 0:
		// The cursor is not expected to send, so a lack of credit is not a stall.
	case x.Obstacle == dispatch.Stalled:
		// A consumer has credit and is below max-in-flight, but the router has no memory for more deliveries.
		stalls = append(stalls, &pb.Stall{Reason: rpc.StallSlowReader})
	case awaitingRouter && (!c.core.IsReconciled() || (waitsForOrder && x.Obstacle != dispatch.NoObstacle)):
		// Either the core cannot send yet, because the missing router may still hold messages that were delivered earlier. Or the
		// attached consumers are blocked, and may be waiting for message groups that the missing router's consumers own.
		stalls = append(stalls, &pb.Stall{Reason: rpc.StallAwaitingRouter})
	case x.Obstacle == dispatch.NoCredit:
		s := x.unacked(rpc.StallConsumerBusy)
		if c.hasOverdueLink() {
			s.Detail = rpc.DetailOverdue
		}
		stalls = append(stalls, s)
	case x.Obstacle == dispatch.WindowFull:
		s := x.unacked(rpc.StallUnacked)
		s.Limit = uint64(shard.MaxInFlight(c.limits))
		stalls = append(stalls, s)
	case x.Obstacle == dispatch.Isolating:
		// A consumer has credit, but gets suspected poison messages one at a time.
		s := x.unacked(rpc.StallUnacked)
		s.Detail = rpc.DetailSuspects
		stalls = append(stalls, s)
	case !c.ready && !isTransientWait:
		// A consumer could take a message, but the cursor is neither scheduled to run nor in a brief wait.
		stalls = append(stalls, x.idleConsumerStalls()...)
	}
	return withoutNil(append(stalls, x.slowConsumer()))
}

func withoutNil(stalls []*pb.Stall) []*pb.Stall {
	return slices.DeleteFunc(stalls, func(s *pb.Stall) bool { return s == nil })
}

func (c *cursor) hasOverdueLink() bool {
	for _, m := range c.members {
		if m.link != nil && m.link.lastOutcomeOverdue {
			return true
		}
	}
	return false
}

// isAttaching reports whether none of the cursor's links is in linkAttached, because all are attaching or detaching.
func (c *cursor) isAttaching() bool {
	for _, m := range c.members {
		if m.link != nil && m.link.state == linkAttached {
			return false
		}
	}
	return true
}

// idleConsumerStalls explains why a consumer gets nothing although it has credit and is below max-in-flight. The result may
// contain nil elements.
func (x *diagnosis) idleConsumerStalls() []*pb.Stall {
	c := x.cursor
	var stalls []*pb.Stall
	if c.waitsFor == dispatch.WaitMemory {
		stalls = append(stalls, &pb.Stall{Reason: rpc.StallMemory, Count: uint64(c.core.Waiting()), Size: uint64(c.charge.Total)})
	}
	stalls = append(stalls, x.byTime(rpc.StallBackoff, x.Backoff))
	// An ordered cursor treats all messages as one message group. If the group's next message is available but the idle consumer
	// does not get it, another consumer still owns the group, and has yet to hand it over.
	isHandover := x.Ordered && x.Grouped.Seq != 0
	if !x.Ordered && x.Grouped.Seq != 0 {
		stalls = append(stalls, x.count(rpc.StallReserved, rpc.DetailGroup, x.Grouped))
	}
	stalls = append(stalls, x.count(rpc.StallReserved, rpc.DetailSelector, x.Reserved))
	if unacked := x.unacked(rpc.StallUnacked); unacked.Count > 0 {
		if isHandover {
			unacked.Detail = rpc.DetailHandover
		} else if unacked.Count < x.backlog {
			unacked.Detail = rpc.DetailPartial
		}
		stalls = append(stalls, unacked)
	}
	return append(stalls, x.delayed(), x.count(rpc.StallParked, x.standbyDetail(), x.Refused))
}

// unacked describes the deliveries that have no committed outcome.
func (x *diagnosis) unacked(reason string) *pb.Stall {
	core := x.cursor.core
	s := &pb.Stall{Reason: reason, Count: uint64(core.Unacked())}
	if e := core.OldestUnacked(); e != nil {
		s.Seq = e.Seq
		s.Since = e.SentAt
		if x.cursor.shared {
			s.Router = memberOf(e.Consumer()).Router
		}
	}
	return s
}

// slowConsumer describes the consumer that is most likely to be hung, or returns nil. This check is separate because one hung
// consumer causes no other kind of stall as long as the remaining consumers make progress.
func (x *diagnosis) slowConsumer() *pb.Stall {
	core := x.cursor.core
	e, since := core.SlowestDelivery()
	if e == nil || x.cursor.forwards || x.clock.Now()-since < model.SlowAck.Milliseconds() {
		return nil
	}
	return &pb.Stall{
		Reason: rpc.StallSlowConsumer, Seq: e.Seq, Since: x.clock.Timeline().Wall(since),
		Count: uint64(e.Consumer().Unsettled()), Router: memberOf(e.Consumer()).Router,
	}
}

// count returns a stall for the messages that t counts, or nil if there are none.
func (x *diagnosis) count(reason, detail string, t dispatch.Tally) *pb.Stall {
	if t.Count == 0 {
		return nil
	}
	return &pb.Stall{Reason: reason, Detail: detail, Count: uint64(t.Count), Seq: t.Seq}
}

// byTime is like count, for messages that wait until a certain time.
func (x *diagnosis) byTime(reason string, t dispatch.Tally) *pb.Stall {
	s := x.count(reason, "", t)
	if s != nil {
		s.Until = x.clock.Timeline().Wall(t.Until)
	}
	return s
}

func (x *diagnosis) delayed() *pb.Stall {
	s := x.byTime(rpc.StallDelayed, x.Delayed)
	if s != nil && !x.clock.Timeline().Settled() {
		s.Detail = rpc.DetailClock
	}
	return s
}

func (x *diagnosis) standbyDetail() string {
	if x.HasStandbys {
		return rpc.DetailStandby
	}
	return ""
}

func (x *diagnosis) unselected() *pb.Stall {
	return x.count(rpc.StallUnselected, x.standbyDetail(), x.Unselected)
}

func (x *diagnosis) tooLarge() *pb.Stall {
	s := x.count(rpc.StallTooLarge, "", x.Oversized)
	if s != nil {
		s.Size = x.Oversize.Size
		s.Limit = x.Oversize.Limit
	}
	return s
}

// held describes the messages that wait behind a failing message of their message group, or returns nil if there are none.
func (x *diagnosis) held() *pb.Stall {
	h := x.cursor.hold(x.backlog)
	if h.Waiting == 0 {
		return nil
	}
	s := &pb.Stall{Reason: rpc.StallHeld, Count: uint64(h.Waiting), Seq: h.Seq, Since: x.clock.Timeline().Wall(h.Since)}
	if !x.Ordered {
		s.Limit = uint64(h.Groups)
	}
	return s
}

// hold describes the messages that wait behind a failing message of their message group. backlog is the number of messages in the
// backlog. In an ordered cursor the whole backlog waits, but the core stops scanning at the failing message, and counts only the
// messages that it has scanned. So hold adds the unscanned messages.
func (c *cursor) hold(backlog uint64) dispatch.Hold {
	h := c.core.Hold()
	if h.Groups > 0 && c.core.IsOrdered() {
		h.Waiting += max(int(backlog)-c.core.Len(), 0)
	}
	return h
}
