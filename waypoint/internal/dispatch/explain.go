package dispatch

import "slices"

// Obstacle is why no consumer can take a message.
type Obstacle uint8

// The obstacles, in the order in which obstacleOf checks them for one consumer. Explain reports the highest value among the
// consumers, which describes the consumer that is closest to taking a message.
const (
	NoCredit   Obstacle = iota // no active consumer has credit
	WindowFull                 // a consumer has credit, but has reached max-in-flight
	Isolating                  // a consumer has credit, but gets suspected poison messages one at a time
	Stalled                    // a consumer has credit and room, but the router has no memory
	NoObstacle                 // a consumer can take a message
)

// This file tells an operator why a subscription's messages are not being delivered. It covers only the scanned messages, which
// the cursor has reached in its pass through the backlog and has an Entry for. A group is a message group, whose messages are
// delivered in order, to one consumer at a time. An active consumer is any consumer that is not a standby.

// Tally counts the waiting messages of one kind.
type Tally struct {
	Count int
	// Seq is the oldest message. In Explanation.Delayed and Explanation.Backoff, Seq is the message that is due first.
	Seq   uint64
	Until int64 // for Explanation.Delayed and Backoff, when the message Seq is due
}

func (t *Tally) add(e *Entry) {
	if t.Seq == 0 || e.Seq < t.Seq {
		t.Seq = e.Seq
	}
	t.Count++
}

// Explanation says why the scanned messages are still waiting. Each waiting message counts in exactly one Tally.
type Explanation struct {
	Obstacle Obstacle
	Ordered  bool // all messages form one group, so the unscanned messages wait for that group too

	Delayed Tally // Delayed messages wait for their delivery delay, or have expired by a clock that may be wrong.
	// Backoff messages wait for their redelivery delay, or behind a repeatedly failed message of their group that is in flight.
	Backoff     Tally
	Grouped     Tally    // waiting for earlier messages of the group, or for the group's consumer
	Reserved    Tally    // ungrouped, and waiting for a consumer that may want them but cannot take a message now
	Unselected  Tally    // selected by no active consumer
	Refused     Tally    // declared undeliverable by every active consumer whose selector matches
	Oversized   Tally    // larger than the max-message-size of the link that was last tried
	Oversize    Oversize // the size of the message Oversized.Seq, and the limit that it exceeds
	HasStandbys bool
}

// Explain describes the cursor for an operator. The cost is linear in the number of messages that are available (ready to be
// sent) or parked (taken out of their group because no active consumer wants them).
func (c *Cursor) Explain() Explanation {
	x := Explanation{
		Ordered: c.groups.ordered,
		Delayed: c.index.tallyByTime(listDelayed),
		Backoff: c.index.tallyByTime(listBackoff),
	}
	x.Grouped.Count = c.index.counts[listBehind]
	for _, consumer := range c.consumers.all {
		x.Obstacle = max(x.Obstacle, c.consumers.obstacleOf(consumer))
		x.HasStandbys = x.HasStandbys || consumer.standby
	}
	for _, l := range [...]list{listReady, listRetry, listParked} {
		ruledOut := c.consumers.ruledOutByAll(l)
		c.index.ascend(l, key{}, func(e *Entry) bool {
			// isRuledOut means that no active consumer wants e. That is true of a parked entry, and of an ungrouped entry that
			// every active consumer has passed over when looking for its next message. For a grouped entry, being passed over
			// proves nothing, because the group may just belong to another consumer.
			isRuledOut := l == listParked || (e.group == nil && e.key().compare(ruledOut) <= 0)
			c.classify(&x, e, isRuledOut)
			return true
		})
	}
	return x
}

func (ix *index) tallyByTime(l list) Tally {
	e := ix.first(l)
	if e == nil {
		return Tally{}
	}
	return Tally{Count: ix.counts[l], Seq: e.Seq, Until: e.rank}
}

func (s *consumerSet) obstacleOf(x *Consumer) Obstacle {
	switch {
	case x.standby || x.credit == 0:
		return NoCredit
	case x.unsettled >= s.window:
		return WindowFull
	case x.isBlockedByIsolation():
		return Isolating
	case x.stalled:
		return Stalled
	}
	return NoObstacle
}

// ruledOutByAll returns the position in list l up to which every active consumer has checked the entries, and found none to take.
func (s *consumerSet) ruledOutByAll(l list) (k key) {
	for i, x := range s.active {
		if start := x.search.in(l).start(); i == 0 || start.compare(k) < 0 {
			k = start
		}
	}
	return k
}

// hasRefusalsFromAll reports whether all active consumers have declared e undeliverable. ruledOutByAll can miss this case,
// because it relies on how far each consumer has searched. A consumer that has just refused e passes over e only in its next
// search, and does not search while it has no credit. This check uses only the refusals recorded in e, and so needs no payload.
func (s *consumerSet) hasRefusalsFromAll(e *Entry) bool {
	hasNotRefused := func(x *Consumer) bool { return !e.isRefusedBy(x) }
	return e.hasRefusals() && !slices.ContainsFunc(s.active, hasNotRefused)
}

// classify adds an available or parked entry to the right Tally. isRuledOut means that no active consumer will take e.
func (c *Cursor) classify(x *Explanation, e *Entry, isRuledOut bool) {
	isRuledOut = isRuledOut || c.consumers.hasRefusalsFromAll(e)
	switch {
	case e.returned != nil && e.returned.oversize != (Oversize{}):
		x.Oversized.add(e)
		if x.Oversized.Seq == e.Seq {
			x.Oversize = e.returned.oversize
		}
	case isRuledOut && e.hasRefusals():
		x.Refused.add(e)
	case e.group != nil:
		// A parked entry has left its group, and so does not reach this case.
		x.Grouped.add(e)
	case isRuledOut:
		x.Unselected.add(e)
	default:
		x.Reserved.add(e)
	}
}

// Hold describes the message groups that are held up by a failing message.
type Hold struct {
	Groups  int    // the number of such groups
	Waiting int    // the number of scanned messages that wait behind the failing messages
	Seq     uint64 // the message that has held up a group the longest
	Since   int64  // when Seq began to hold up the group
}

// Hold describes the groups in which later messages have to wait for a failed message. In an ordered cursor, all messages form
// one group. That group is counted even if no entry waits behind the failed message, because an ordered cursor does not scan
// ahead, and so may not know of the later messages. The cost is linear in the number of failing groups.
func (c *Cursor) Hold() (h Hold) {
	for g := range c.groups.failing {
		later := g.waiting
		if g.failing.State == Waiting {
			later-- // the failing message does not wait for itself
		}
		if later == 0 && !c.groups.ordered {
			continue
		}
		isLongest := h.Groups == 0 || g.failingSince < h.Since || (g.failingSince == h.Since && g.failing.Seq < h.Seq)
		if isLongest {
			h.Seq = g.failing.Seq
			h.Since = g.failingSince
		}
		h.Groups++
		h.Waiting += later
	}
	return h
}

// IsRefusedByAll reports whether e is Waiting, and no active consumer will take the message.
func (c *Cursor) IsRefusedByAll(e *Entry) bool {
	switch {
	case e.list == listParked:
		return true
	case e.State != Waiting || len(c.consumers.all) == 0:
		return false
	case e.list.isAvailable() && e.group == nil && e.key().compare(c.consumers.ruledOutByAll(e.list)) <= 0:
		return true
	}
	return c.consumers.hasRefusalsFromAll(e)
}
