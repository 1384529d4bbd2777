package leader

import (
	"log/slog"

	"github.com/posthouse/posthouse/waypoint/internal/leader/inspect"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/metrics"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// env is what all components of one epoch share. Its fields never change.
type env struct {
	cfg     *Config
	log     *slog.Logger
	metrics *metrics.Metrics
	machine *shard.Machine
	reader  *message.Reader
	rates   *inspect.Rates
	epoch   *loop.Epoch

	// inheritedSeq is the shard's last seq when the epoch began. No earlier leader has dispatched a message above it.
	inheritedSeq uint64
	// inheritedTime is the Raft group's time when the epoch began. No earlier leader has dispatched a message that was
	// delayed beyond it.
	inheritedTime int64
}
