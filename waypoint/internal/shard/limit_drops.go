package shard

import (
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// LimitDropTime says when a subscription last dropped a message at a limit. Here, max-deliveries counts as a limit.
type LimitDropTime struct {
	Sub       uint64
	At        int64 // elapsed milliseconds; 0 if the only drops are from the suspension and not logged yet
	Suspended bool  // every new message is dropped, under the overflow mode drop-newest or suspend
}

// noteDrop keeps c.limitDropAt and c.lastLimitDrop up to date.
func (c *cursor) noteDrop(cause model.Cause, time int64) {
	if cause.IsLimit() || cause == model.CauseMaxDeliveries {
		c.limitDropAt = max(c.limitDropAt, time)
	}
	if cause.IsLimit() && time >= c.lastLimitDrop.at {
		c.lastLimitDrop = timedCause{cause, time}
	}
}

// timedCause is the cause and the elapsed time of a drop, in milliseconds.
type timedCause struct {
	cause model.Cause
	at    int64
}

// LastLimitDrop returns the cause and the elapsed time of a subscription's latest drop at a backlog limit (model.Cause.IsLimit),
// or zeros.
func (m *Machine) LastLimitDrop(sub uint64) (cause model.Cause, at int64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if c := m.cursors[sub]; c != nil {
		return c.lastLimitDrop.cause, c.lastLimitDrop.at
	}
	return 0, 0
}

// LimitDropTimes returns an entry for each subscription that has dropped messages at a limit, or is suspended. As with Feeds, the
// result is not a consistent snapshot.
func (m *Machine) LimitDropTimes() (list []LimitDropTime) {
	m.mu.RLock()
	feeds := slices.Collect(m.droppingFeeds.from(0))
	m.mu.RUnlock()
	inChunks(m, feeds, func(t *feed) {
		for _, c := range t.dropping {
			suspended := c.suspension.cause != 0 && !c.isHistory()
			if suspended || c.limitDropAt != 0 {
				list = append(list, LimitDropTime{Sub: c.sub, At: c.limitDropAt, Suspended: suspended})
			}
		}
	})
	return list
}
