package leader

import (
	"math"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// backoff holds a cursor's messages that wait out their redelivery delay. Such a message is in stageWaiting, or has no
// delivery if the link of an exclusive cursor has changed since. It blocks an exclusive cursor (G3); other messages of a
// shared cursor pass it, except as in awaitRedelivery.
//
// The failure count is replicated, but the wait is not: a new leader redelivers at once, and backs off after the next failure.
type backoff struct {
	until map[uint64]int64 // by seq, on the Raft group's clock
	next  int64            // when to call expireBackoff; valid unless until is empty
	brief int64            // the last end of a wait of at most drainGrace; valid unless until is empty
}

// holds reports whether the message at seq must not be sent yet.
func (b *backoff) holds(seq uint64) bool { return len(b.until) > 0 && b.until[seq] != 0 }

// backsOff reports whether the message at seq waits for its redelivery delay at now. c may be nil.
func (c *cursor) backsOff(seq uint64, now int64) bool { return c != nil && c.backoff.until[seq] > now }

// freeReturns is how often in a row consumers may return a message without a counted failure before it backs off. Qpid
// JMS releases the message when a listener throws, so releases must not be able to loop at full speed.
const freeReturns = 2

// backOff starts the redelivery delay of a delivery that a consumer has returned. Call it before putBack.
func (d *dispatcher) backOff(c *cursor, dl *delivery) {
	var failures uint32
	if dl.counted {
		failures = d.machine.Failures(c.sub, dl.seq)
	} else {
		// A consumer that closes returns what it has prefetched, so its returns stop counting once it is gone. An
		// exclusive cursor forgets its deliveries with the link.
		if c.group != nil {
			if m := c.group.members[dl.returnedBy]; m == nil || m.link == nil {
				dl.returns = 0
			}
			dl.returnedBy = dl.member
		}
		dl.returns = min(dl.returns+1, math.MaxUint8-1)
		failures = uint32(max(int(dl.returns)-freeReturns, 0))
	}
	wait := c.limits.RedeliveryDelay(failures).Milliseconds()
	if wait == 0 {
		return
	}
	b, until := &c.backoff, d.cfg.Raft.Now()+wait
	if len(b.until) == 0 {
		b.until, b.next = map[uint64]int64{}, until
	}
	b.until[dl.seq], b.next = until, min(b.next, until)
	if wait <= drainGrace {
		b.brief = max(b.brief, until)
	}
}

// awaitRedelivery stops a shared cursor with only one link while a failed message is about to come again. A consumer that rolls
// back expects the same messages next. Other messages still pass one that keeps failing, because its waits get longer.
func (d *dispatcher) awaitRedelivery(c *cursor) blockedReason {
	switch {
	case c.group == nil || c.group.links != 1:
	case c.pendingRedeliveries > 0:
		return blockedCommit
	case len(c.backoff.until) > 0 && c.backoff.brief > d.cfg.Raft.Now():
		return blockedBackoff
	}
	return notBlocked
}

// expireBackoff ends the waits that are over, and sets the cursor's timer for the next one.
func (d *dispatcher) expireBackoff(c *cursor) {
	b := &c.backoff
	if now := d.cfg.Raft.Now(); now >= b.next {
		b.next = math.MaxInt64
		for seq, until := range b.until {
			if until <= now {
				delete(b.until, seq)
			} else {
				b.next = min(b.next, max(until, now+timerResolution))
			}
		}
		if c.group != nil {
			c.group.version++
		}
	}
	if len(b.until) > 0 {
		d.timers.set(c, b.next)
	}
}

// drainGrace is the longest back-off, in milliseconds, that a drain waits for. A client that polls right after a first
// failure thus gets the message again.
const drainGrace = 50

// backoffEndsSoon reports whether a message will be available again within drainGrace.
func (d *dispatcher) backoffEndsSoon(c *cursor) bool {
	return len(c.backoff.until) > 0 && c.backoff.next-d.cfg.Raft.Now() <= drainGrace
}

// backoffStall describes the messages that back off, or returns nil if there are none.
func (d *dispatcher) backoffStall(c *cursor) *pb.Stall {
	s := &pb.Stall{Reason: rpc.StallBackoff}
	for seq, until := range c.backoff.until {
		if d.machine.IsSettled(c.sub, seq) {
			continue
		}
		if s.Count++; s.Seq == 0 || seq < s.Seq {
			s.Seq, s.Until = seq, d.cfg.Raft.Timeline().Wall(until)
		}
	}
	if s.Count == 0 {
		return nil
	}
	return s
}
