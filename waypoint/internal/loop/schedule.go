package loop

import (
	"time"

	"github.com/posthouse/posthouse/storage/tick"
)

// The helpers in this file use the local clock, which a leader may use only to schedule checks and to limit the duration of
// scans. Ages, expiry and pauses use a clustertime.Clock, which gives the time that a majority of the members agree on.

// TickInterval is how often a shard leader does the work that is triggered by time, and not by a message.
const TickInterval = 200 * time.Millisecond

// Due reports whether now has reached *next. If so, Due advances *next to the first multiple of interval after now.
func Due(next *time.Time, now time.Time, interval time.Duration) bool {
	if now.Before(*next) {
		return false
	}
	*next = tick.Next(now, interval)
	return true
}

// MaxScan bounds the time that a shard leader spends on one kind of scan, such as a search for expired messages, while building
// one proposal or serving one request.
const MaxScan = 10 * time.Millisecond
