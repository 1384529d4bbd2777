package leader

import (
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Clock is the time of a raft.Group.
type Clock interface {
	Now() int64
	Timeline() *clustertime.Timeline
}

// age returns the milliseconds since the elapsed time start.
func age(c Clock, start int64) int64 { return c.Timeline().Age(start, c.Now()) }

// wallNow returns the quorum's wall-clock time in Unix milliseconds.
func wallNow(c Clock) int64 { return c.Timeline().Wall(c.Now()) }

// pauseEnd returns the end of a subscription's pause in Unix milliseconds, rpc.UntilResumed, or 0 if it is not paused.
func pauseEnd(clock Clock, s shard.SubscriptionStatus) int64 {
	switch {
	case s.Paused == 0 || s.Paused == rpc.UntilResumed:
		return s.Paused
	case age(clock, s.PausedAt) >= s.Paused:
		return 0
	}
	return clock.Timeline().Wall(s.PausedAt) + s.Paused
}

// tickInterval is the period of the work that no message triggers.
const tickInterval = 200 * time.Millisecond

// due reports whether the time *next has come, and if so schedules the next time.
func due(next *time.Time, now time.Time, interval time.Duration) bool {
	if now.Before(*next) {
		return false
	}
	*next = tick.Next(now, interval)
	return true
}

// maxScanTime bounds the time that one kind of scan may take per batch.
const maxScanTime = 10 * time.Millisecond
