package clustertime

// Clock provides the elapsed time of a raft.Group, in milliseconds, and the group's Timeline. Elapsed times stay comparable
// across changes of leader.
type Clock interface {
	Now() int64
	Timeline() *Timeline
}

// Age returns the milliseconds since the elapsed time start.
func Age(c Clock, start int64) int64 { return c.Timeline().Age(start, c.Now()) }

// WallNow returns the quorum's wall-clock time in Unix milliseconds.
func WallNow(c Clock) int64 { return c.Timeline().Wall(c.Now()) }
