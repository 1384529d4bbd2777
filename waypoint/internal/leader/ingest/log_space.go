package ingest

import "time"

// MaxLogSpaceWait is the longest time between two batches of publishes while the log is short of space. It is well below
// the time after which routers report the leader as stalled.
const MaxLogSpaceWait = time.Second

// WaitsForLogSpace reports whether publishes and parts must stay out of the next batch, so that the copy to a new replica
// can finish. Everything else continues, because acknowledgements take little log and free disk space.
func (in *Ingest) WaitsForLogSpace() bool {
	return in.cfg.ShortOfLog() && in.cfg.Epoch.Now().Sub(in.lastStored) < MaxLogSpaceWait
}
