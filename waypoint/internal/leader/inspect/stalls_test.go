package inspect

import (
	"testing"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// fixedClock is a Clock whose elapsed time is the wall-clock time.
type fixedClock int64

func (c fixedClock) Now() int64                    { return int64(c) }
func (fixedClock) Timeline() *clustertime.Timeline { return nil }

func TestPauseEndsByTheClockOfTheGroup(t *testing.T) {
	timed := shard.SubscriptionStatus{Paused: 500, PausedAt: 1000}
	for _, test := range []struct {
		status shard.SubscriptionStatus
		now    fixedClock
		want   int64
	}{
		{shard.SubscriptionStatus{}, 1000, 0},
		{shard.SubscriptionStatus{Paused: rpc.UntilResumed}, 1000, rpc.UntilResumed},
		{timed, 1499, 1500},
		{timed, 1500, 0},
	} {
		if got := PauseEnd(test.now, test.status); got != test.want {
			t.Errorf("%+v at %d: the pause ends at %d, want %d", test.status, test.now, got, test.want)
		}
	}
}
