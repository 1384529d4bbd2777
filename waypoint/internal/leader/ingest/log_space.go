package ingest

import "time"

// MaxLogSpaceWait is the longest time between two batches of publishes while the Raft log is short of space. It is well below the
// time after which routers report the leader as stalled.
const MaxLogSpaceWait = time.Second

// WaitsForLogSpace reports whether publishes, and the chunks of large messages, must stay out of the leader's next Raft command
// (the batch). The Raft log cannot be truncated while the shard is being copied to a new replica, so slowing the publishes lets
// the copy finish before the log runs out of disk space. All other operations continue, because acknowledgments need little log
// space and allow messages to be deleted from disk.
func (in *Ingest) WaitsForLogSpace() bool {
	return in.cfg.ShortOfLog() && in.cfg.Epoch.Now().Sub(in.lastStored) < MaxLogSpaceWait
}
