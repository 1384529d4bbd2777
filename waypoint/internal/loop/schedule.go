package loop

import (
	"time"

	"github.com/posthouse/posthouse/storage/tick"
)

// A leader uses the local clock only to schedule checks and to limit the duration of scans. Ages, expiry and pauses use a
// clustertime.Clock.

// TickInterval is the interval of a shard leader's periodic work, which no message triggers.
const TickInterval = 200 * time.Millisecond

// Due reports whether now has reached *next. If so, Due advances *next to the first multiple of interval after now.
func Due(next *time.Time, now time.Time, interval time.Duration) bool {
	if now.Before(*next) {
		return false
	}
	*next = tick.Next(now, interval)
	return true
}

// MaxScan bounds the time that one kind of scan may take per batch.
const MaxScan = 10 * time.Millisecond
