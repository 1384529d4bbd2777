package clustertime

// Clock provides a raft.Group's elapsed time (its replicated clock, in milliseconds) and its Timeline (its record of wall-clock
// jumps). Elapsed times stay comparable across changes of leader.
type Clock interface {
	Now() int64
	Timeline() *Timeline
}

// Age returns the age in milliseconds of something that was stored when the elapsed time was start.
func Age(c Clock, start int64) int64 { return c.Timeline().Age(start, c.Now()) }

// WallNow returns the quorum's wall-clock time in Unix milliseconds.
func WallNow(c Clock) int64 { return c.Timeline().Wall(c.Now()) }
