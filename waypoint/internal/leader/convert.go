package leader

import (
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// DefaultInFlight is max-in-flight where nobody said otherwise and max-messages leaves room for it.
const DefaultInFlight = 1000

// maxInFlight is how many deliveries of a subscription may be unsettled: as its limits say, else the lesser of
// DefaultInFlight and half of max-messages, so that a limit always finds something that is not in flight.
func maxInFlight(l model.Limits) int {
	switch {
	case l.MaxInFlight > 0:
		return int(l.MaxInFlight)
	case l.MaxMessages > 0:
		return int(min(DefaultInFlight, max(1, l.MaxMessages/2)))
	}
	return DefaultInFlight
}

// lowMark is how far a backlog that has reached its limit must go down before a topic takes publishes again: 90 %.
func lowMark(limit uint64) uint64 { return limit/10*9 + limit%10*9/10 }

// aboveLowMark says whether a backlog that has reached a limit is still above the low mark of one.
func aboveLowMark(l model.Limits, b shard.Totals) bool {
	return l.MaxMessages > 0 && b.Messages > lowMark(l.MaxMessages) || l.MaxBytes > 0 && b.Bytes > lowMark(l.MaxBytes)
}

// reportedLimits returns the limits that a subscriber is told, which include the effective max-in-flight.
func reportedLimits(l model.Limits) model.Limits {
	l.MaxInFlight = uint64(maxInFlight(l))
	return l
}
