package leader

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/leader/inspect"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/metrics"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// env holds the dependencies that all components share during an epoch (one period of leadership). The fields never change.
type env struct {
	cfg      *Config
	log      *slog.Logger
	metrics  *metrics.Metrics
	machine  *shard.Machine
	reader   *message.Reader
	rates    *inspect.Rates
	refusing *atomic.Value // the subscriptions that refuse publishes; points to Leader.refusing
	epoch    *loop.Epoch

	// searcher is a second Reader, for the slow disk searches for urgent (high-priority) messages. If the searches used
	// env.reader, ordinary reads would queue behind them. Each queued read holds some of the shard's memory for reads, so the
	// backlogs of all users would stall (G15).
	searcher *message.Reader

	// inheritedSeq is the shard's last sequence number when the epoch began. No earlier leader has dispatched a message with a
	// higher number.
	inheritedSeq uint64
	// inheritedTime is the Raft group's time when the epoch began. No earlier leader has dispatched a message with a later
	// delivery time.
	inheritedTime int64
}

// verifyTimeout bounds how long a read waits for a quorum.
const verifyTimeout = 3 * time.Second

// readVerified runs a read on a new goroutine, after a quorum has confirmed the leadership, so that a deposed leader returns no
// stale data. The callback must either reply or return an error.
func (e *env) readVerified(reply replyFunc, read func() error) {
	e.epoch.Go(func() {
		ctx, cancel := context.WithTimeout(e.epoch.Context(), verifyTimeout)
		defer cancel()
		if err := e.cfg.Raft.VerifyLeader(ctx); err != nil {
			reply(nil, &rpc.UnavailableError{Text: "no quorum confirms this leader: " + err.Error()})
		} else if err := read(); err != nil {
			reply(nil, &rpc.UnavailableError{Text: err.Error()})
		}
	})
}
