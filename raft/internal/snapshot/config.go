package snapshot

import (
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/raft/internal/stream"
	"github.com/posthouse/posthouse/storage"
)

// Config configures the Sender and the Receiver of one group. All fields are required.
type Config struct {
	Disk     *storage.Store // used only to read the free space
	Log      *storage.Log
	State    *storage.State
	Record   *Store
	Streams  *stream.Set // the group's connections; the Receiver adds accepted connections
	Logger   *slog.Logger
	Counters *Counters
	// Incoming holds the estimated total bytes of the snapshots that are being received. All groups of a node share the counter.
	Incoming *atomic.Int64

	Rate        int64         // bytes per second that a transfer may send on top of the log's growth rate
	Idle        time.Duration // idle timeout of a stream, after which the transfer resumes on a new stream
	DialTimeout time.Duration
}

// expiry returns how long a transfer keeps its resources while the other side is silent.
func (c *Config) expiry() time.Duration { return 3 * c.Idle }

// Counters counts the transfers of one group, for metrics.
type Counters struct {
	Failed    atomic.Int64 // attempts that were interrupted
	BytesSent atomic.Int64
	Installed atomic.Int64 // snapshots installed from a leader
}
