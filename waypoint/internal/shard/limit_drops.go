package shard

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// LimitDropTime says when a subscription last lost a message that no operator discarded and no dead-letter queue took.
type LimitDropTime struct {
	Sub uint64
	// At is the time of the drop in elapsed milliseconds (the Raft group's monotonic time). It is 0 if the subscription is
	// suspended and has no such drop in its drop log yet, because the drops during a suspension are logged later.
	At        int64
	Suspended bool // every new message is dropped, under the overflow mode drop-newest or suspend
}

// noteDrop records a loss that no dead-letter queue took, unless an operator has ordered it.
func (c *cursor) noteDrop(cause model.Cause, time int64) {
	if !cause.IsOrdered() && time >= c.lastLoss.at {
		c.lastLoss = timedCause{cause, time}
	}
	if cause.IsLimit() && time >= c.lastLimitDrop.at {
		c.lastLimitDrop = timedCause{cause, time}
	}
}

// isMoved reports whether the command marks all of r as moved to a dead-letter queue. A leader does that in the command that
// drops the messages.
func (ac *applyContext) isMoved(sub uint64, r Range) bool {
	covers := func(moved Range) bool { return moved.From <= r.From && r.Through <= moved.Through }
	return slices.ContainsFunc(ac.moves, func(x EditDrops) bool { return x.Sub == sub && slices.ContainsFunc(x.Ranges, covers) })
}

// timedCause is the cause and the elapsed time of a drop, in milliseconds.
type timedCause struct {
	cause model.Cause
	at    int64
}

// LastLimitDrop returns the cause and the elapsed time of a subscription's latest drop at a backlog limit (model.Cause.IsLimit),
// or zeros. A pending drop counts as a drop by the last command.
func (m *Machine) LastLimitDrop(sub uint64) (cause model.Cause, at int64) {
	return m.lastDrop(sub, func(c *cursor) timedCause { return c.lastLimitDrop })
}

// LastLoss is like LastLimitDrop for every loss that LimitDropTime covers.
func (m *Machine) LastLoss(sub uint64) (cause model.Cause, at int64) {
	return m.lastDrop(sub, func(c *cursor) timedCause { return c.lastLoss })
}

func (m *Machine) lastDrop(sub uint64, recorded func(*cursor) timedCause) (cause model.Cause, at int64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil {
		return 0, 0
	}
	if pending := c.pendingOverflow(); pending != 0 {
		return pending, m.time
	}
	last := recorded(c)
	return last.cause, last.at
}

// LimitDropTimes returns an entry for each subscription that has lost messages, or is suspended. Commands may be
// applied during the call, so the result is not a consistent snapshot.
func (m *Machine) LimitDropTimes() (list []LimitDropTime) {
	m.mu.RLock()
	feeds := slices.Collect(maps.Values(m.postponingFeeds))
	for t := range m.droppingFeeds.from(0) {
		if m.postponingFeeds[t.id] == nil {
			feeds = append(feeds, t)
		}
	}
	m.mu.RUnlock()
	inChunks(m, feeds, func(t *feed) {
		cursors := t.dropping
		if m.postponingFeeds[t.id] != nil {
			cursors = t.cursors // a cursor has no drop log while its first drops are pending
		}
		for _, c := range cursors {
			suspended := c.suspension.cause != 0 && !c.isHistory()
			if c.pendingOverflow() != 0 {
				list = append(list, LimitDropTime{Sub: c.sub, At: m.time})
			} else if suspended || c.lastLoss.at != 0 {
				list = append(list, LimitDropTime{Sub: c.sub, At: c.lastLoss.at, Suspended: suspended})
			}
		}
	})
	return list
}
