// Package timing has the leader's two notions of time.
//
// Ages, expiry and pauses use the Clock of the Raft group, in milliseconds, so that they mean the same under every leader.
// The local clock only schedules checks and bounds scans.
package timing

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

// Age returns the milliseconds since the elapsed time start.
func Age(c Clock, start int64) int64 { return c.Timeline().Age(start, c.Now()) }

// WallNow returns the quorum's wall-clock time in Unix milliseconds.
func WallNow(c Clock) int64 { return c.Timeline().Wall(c.Now()) }

// PauseEnd returns the end of a subscription's pause in Unix milliseconds, rpc.UntilResumed, or 0 if it is not paused.
func PauseEnd(clock Clock, s shard.SubscriptionStatus) int64 {
	switch {
	case s.Paused == 0 || s.Paused == rpc.UntilResumed:
		return s.Paused
	case Age(clock, s.PausedAt) >= s.Paused:
		return 0
	}
	return clock.Timeline().Wall(s.PausedAt) + s.Paused
}

// TickInterval is the period of the work that no message triggers.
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
