package shard

import (
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// LimitDrop says when a subscription last dropped a message at a limit, which may be max-deliveries.
type LimitDrop struct {
	Sub       uint64
	At        int64 // elapsed milliseconds; 0 if it has only missed messages during a suspension
	Suspended bool  // it drops every new message, under the overflow drop-newest or suspend
}

// noteDrop keeps c.limitDropAt up to date.
func (c *cursor) noteDrop(cause model.Cause, time int64) {
	if cause.IsLimit() || cause == model.CauseMaxDeliveries {
		c.limitDropAt = max(c.limitDropAt, time)
	}
}

// LimitDrops returns an entry for each subscription that has dropped messages at a limit, or is suspended. Like Topics, it
// is not a consistent snapshot.
func (m *Machine) LimitDrops() (list []LimitDrop) {
	m.mu.RLock()
	topics := slices.Collect(m.droppingTopics.from(0))
	m.mu.RUnlock()
	inChunks(m, topics, func(t *topic) {
		for _, c := range t.dropping {
			suspended := c.suspension.cause != 0 && !c.isHistory()
			if suspended || c.limitDropAt != 0 {
				list = append(list, LimitDrop{Sub: c.sub, At: c.limitDropAt, Suspended: suspended})
			}
		}
	})
	return list
}
