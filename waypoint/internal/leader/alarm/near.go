package alarm

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A full queue normally rejects publishes, which the publishers notice. A queue with drop-oldest, such as a dead-letter queue,
// loses messages instead, and often has no consumer to see the gap. So operators are warned before such a queue is full. With
// max-messages 10,000, the warning comes at 8,000 messages, and can come again once the backlog has fallen to 7,000.
const (
	nearLimitFill = 0.8 // the fraction of max-messages or max-bytes that causes the warning
	// rearmFill is the fraction to which the backlog must fall before the queue can be warned about again. It is below
	// nearLimitFill, so that a queue that hovers around nearLimitFill causes only one warning.
	rearmFill = 0.7
)

// warnNearLimit emits an event if a drop-oldest queue that reads from t (a shard's log of messages) has newly reached
// nearLimitFill. The result reports whether an event was emitted.
func (a *Alarms) warnNearLimit(t *shard.Feed) bool {
	if t.View != shard.Unfiltered(t.Address) {
		return false // a queue's feed has no selector, so this feed has no queue
	}
	sub, _ := a.cfg.Machine.QueueOn(t.Address)
	if _, warned := a.nearLimit[sub]; warned {
		return false
	}
	cur, ok := a.cfg.Machine.Cursor(sub)
	dropsOldest := ok && cur.Limits.Overflow == model.OverflowDropOldest
	if !dropsOldest || !Reportable(&cur) || a.fill(&cur) < nearLimitFill {
		return false
	}
	a.nearLimit[sub] = struct{}{}
	e := a.cfg.newEvent(rpc.EventLimitNear, &cur)
	e.Limit, e.Max, e.Used, e.Overflow = a.size.describe(&cur)
	a.cfg.Log.Warn("a queue is nearly full, and will then drop its oldest messages; consume it or raise its limit",
		"subscription", e.Name, "id", e.Sub, "address", e.Address, "limit", e.Limit, "max", e.Max, "used", e.Used)
	a.cfg.Events(e)
	return true
}

// forgetDrainedQueues rearms the warning for the queues that have fallen to rearmFill or were deleted.
func (a *Alarms) forgetDrainedQueues() {
	for sub := range a.nearLimit {
		if cur, ok := a.cfg.Machine.Cursor(sub); !ok || a.fill(&cur) <= rearmFill {
			delete(a.nearLimit, sub)
		}
	}
}

// fill returns the fraction of the nearest size limit that a backlog uses, or 0 if there is no limit.
func (a *Alarms) fill(cur *shard.Cursor) float64 {
	_, limit, used := a.nearestLimit(cur)
	if limit == 0 {
		return 0
	}
	return float64(used) / float64(limit)
}
