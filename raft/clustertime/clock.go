package clustertime

// Clock is the time source of a raft.Group. Now returns the group's "elapsed time": a replicated, monotonic count of
// milliseconds, whose values stay comparable across changes of leader. Timeline returns the group's record of wall-clock jumps,
// which is needed to convert elapsed times to ages and to wall-clock times.
type Clock interface {
	Now() int64
	Timeline() *Timeline
}

// Age returns the age in milliseconds of something that was stored when the elapsed time was start.
func Age(c Clock, start int64) int64 { return c.Timeline().Age(start, c.Now()) }

// WallNow returns the wall-clock time that a quorum of the group's members agrees on, in Unix milliseconds.
func WallNow(c Clock) int64 { return c.Timeline().Wall(c.Now()) }
