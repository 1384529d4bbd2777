package alarm

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A full queue normally rejects, which its publishers notice. One with drop-oldest, such as a dead-letter queue, loses
// work instead, and often has no consumer to see the gap. So operators are warned before it is full.
const (
	nearLimitFill = 0.8 // of max-messages or max-bytes
	// rearmFill is where a queue must have fallen to before it warns again, so that one that hovers does not repeat it.
	rearmFill = 0.7
)

// warnNearLimit emits an event if the topic has a drop-oldest queue that has newly filled up. It reports whether it
// did.
func (a *Alarms) warnNearLimit(t *shard.Feed) bool {
	if t.View != shard.Unfiltered(t.Address) {
		return false // a queue has no selector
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

// forgetDrainedQueues lets the queues that are no longer near their limits warn again.
func (a *Alarms) forgetDrainedQueues() {
	for sub := range a.nearLimit {
		if cur, ok := a.cfg.Machine.Cursor(sub); !ok || a.fill(&cur) <= rearmFill {
			delete(a.nearLimit, sub)
		}
	}
}

// fill returns the fraction of its nearest size limit that a backlog uses, or 0 if it has none.
func (a *Alarms) fill(cur *shard.Cursor) float64 {
	_, limit, used := a.nearestLimit(cur)
	if limit == 0 {
		return 0
	}
	return float64(used) / float64(limit)
}
