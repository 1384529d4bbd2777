package leader

import (
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// defaultMaxInFlight applies if a subscription sets no max-in-flight.
const defaultMaxInFlight = 1000

// maxInFlight returns how many deliveries of one consumer may be unsettled. By default it is at most half of
// max-messages, so that with one consumer the limit always finds messages to drop that are not in flight.
func maxInFlight(l model.Limits) int {
	switch {
	case l.MaxInFlight > 0:
		return int(l.MaxInFlight)
	case l.MaxMessages > 0:
		return int(min(defaultMaxInFlight, max(1, l.MaxMessages/2)))
	}
	return defaultMaxInFlight
}

// lowMark returns 90% of limit. A backlog that has reached a limit counts as full until it has fallen to the low mark.
func lowMark(limit uint64) uint64 { return limit/10*9 + limit%10*9/10 }

// aboveLowMark reports whether a backlog is above the low mark of max-messages or max-bytes.
func aboveLowMark(l model.Limits, b shard.Totals) bool {
	return (l.MaxMessages > 0 && b.Messages > lowMark(l.MaxMessages)) || (l.MaxBytes > 0 && b.Bytes > lowMark(l.MaxBytes))
}

// effectiveLimits returns the limits with the max-in-flight that applies.
func effectiveLimits(l model.Limits) model.Limits {
	l.MaxInFlight = uint64(maxInFlight(l))
	return l
}
