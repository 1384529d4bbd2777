package dispatch

import "slices"

// Obstacle is why no consumer can take a message.
type Obstacle uint8

// The obstacles, from the least to the most specific.
const (
	NoCredit   Obstacle = iota // no active consumer has credit
	WindowFull                 // one has credit, but has reached max-in-flight
	Isolating                  // one has credit, but gets one message at a time because of suspects
	Stalled                    // one has credit and room, but its router has no memory
	NoObstacle                 // one can take a message
)

// Tally counts the waiting messages of one kind.
type Tally struct {
	Count int
	Seq   uint64 // the oldest; of Delayed and Backoff, the one that is due first
	Until int64  // when that one is due
}

func (t *Tally) add(e *Entry) {
	if t.Seq == 0 || e.Seq < t.Seq {
		t.Seq = e.Seq
	}
	t.Count++
}

// Explanation says where the messages that the scan has passed are, and why. Each waiting message is in one Tally.
type Explanation struct {
	Obstacle Obstacle
	Ordered  bool // all messages form one group, so those that the scan has not passed wait for that group too

	Delayed     Tally // their delivery delay is running, or their expiry is in doubt
	Backoff     Tally // their redelivery delay is running, or a blocker holds their group
	Grouped     Tally // they wait for earlier messages of their group, or for its consumer
	Reserved    Tally // some consumers have ruled them out, and the others cannot take a message now
	Unselected  Tally // no active consumer selects them
	Refused     Tally // the active consumers that select them have declared them undeliverable
	Oversized   Tally // they were too large for their last consumer
	Oversize    Oversize
	HasStandbys bool
}

// Explain describes the cursor for an operator. It takes time in proportion to the available and parked messages.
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
			// A skipped message of a group may just be for another consumer, so only parking rules it out.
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

// ruledOutByAll returns the key up to which mayTake has told every active consumer to skip the entries of l.
func (s *consumerSet) ruledOutByAll(l list) (k key) {
	for i, x := range s.active {
		if start := x.search.in(l).start(); i == 0 || start.compare(k) < 0 {
			k = start
		}
	}
	return k
}

// hasRefusalsFromAll reports whether all active consumers have declared e undeliverable. A consumer without credit has not
// looked at it since, but a refusal needs no payload.
func (s *consumerSet) hasRefusalsFromAll(e *Entry) bool {
	hasNotRefused := func(x *Consumer) bool { return !e.isRefusedBy(x) }
	return e.hasRefusals() && !slices.ContainsFunc(s.active, hasNotRefused)
}

// classify adds an available or parked entry to its tally. isRuledOut means that no active consumer will take it.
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
		// A parked entry has left its group, so it does not count here.
		x.Grouped.add(e)
	case isRuledOut:
		x.Unselected.add(e)
	default:
		x.Reserved.add(e)
	}
}

// Hold describes the groups that failing messages hold.
type Hold struct {
	Groups  int    // how many there are
	Waiting int    // how many later messages wait for them, apart from those that the scan has not passed
	Seq     uint64 // the message that has held its group the longest
	Since   int64  // since when
}

// Hold returns the groups in which a message has failed and later ones have to wait for it. An ordered cursor does not read
// ahead, so its group counts even if no later message is known. It takes time in proportion to the failing groups.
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

// IsRefusedByAll reports whether e is Waiting, and no active consumer takes it.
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
