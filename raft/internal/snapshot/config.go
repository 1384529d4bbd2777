package snapshot

import (
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/raft/internal/stream"
	"github.com/posthouse/posthouse/storage"
)

// Config is what the Sender and the Receiver of one group work with. All fields are required.
type Config struct {
	Disk     *storage.Store // only for its free space
	Log      *storage.Log
	State    *storage.State
	Record   *Store
	Streams  *stream.Set // the group's connections, to which the Receiver adds the accepted ones
	Logger   *slog.Logger
	Counters *Counters
	// Incoming is shared by all groups of a node. It holds the estimated bytes of the snapshots that are being
	// received.
	Incoming *atomic.Int64

	Rate        int64         // bytes per second by which a transfer outpaces the log
	Idle        time.Duration // idle timeout of a stream, after which the transfer is resumed on another
	DialTimeout time.Duration
}

// expiry returns how long either side of a transfer may be silent before the other releases its resources.
func (c *Config) expiry() time.Duration { return 3 * c.Idle }

// Counters counts the transfers of one group, for metrics.
type Counters struct {
	Failed    atomic.Int64 // attempts that were interrupted
	BytesSent atomic.Int64
	Installed atomic.Int64 // snapshots installed from a leader
}
