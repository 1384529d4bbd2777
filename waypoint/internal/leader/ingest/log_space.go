package ingest

import "time"

// MaxLogSpaceWait is the longest time between two batches of publishes while log space is low. It is well below the time after
// which routers report the leader as stalled.
const MaxLogSpaceWait = time.Second

// WaitsForLogSpace reports whether publishes and parts must stay out of the next batch, so that the copy to a new replica can
// finish. All other operations continue, because acknowledgments need little log space and allow messages to be deleted from
// disk.
func (in *Ingest) WaitsForLogSpace() bool {
	return in.cfg.ShortOfLog() && in.cfg.Epoch.Now().Sub(in.lastStored) < MaxLogSpaceWait
}
