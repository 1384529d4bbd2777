package loop

import (
	"time"

	"github.com/posthouse/posthouse/storage/tick"
)

// A leader uses the local clock only to schedule checks and to bound scans. Ages, expiry and pauses use a clustertime.Clock.

// TickInterval is the period of a shard leader's work that no message triggers.
const TickInterval = 200 * time.Millisecond

// Due reports whether the time *next has come, and if so schedules the next time.
func Due(next *time.Time, now time.Time, interval time.Duration) bool {
	if now.Before(*next) {
		return false
	}
	*next = tick.Next(now, interval)
	return true
}

// MaxScan bounds the time that one kind of scan may take per batch.
const MaxScan = 10 * time.Millisecond
