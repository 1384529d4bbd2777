package pressure

import (
	"sync/atomic"

	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Memory bounds the bytes of the publishes that are queued at all leaders of a node. Each router already limits its
// unacknowledged publishes to each leader, but that does not bound the sum, because the node does not control the number of
// routers and leaders. Memory is safe for concurrent use.
type Memory struct {
	// Wide holds the publishers that have a wide (very costly) transaction in progress at a leader of the node. Each publisher
	// may have only one at a time; see work.WideSlots.
	Wide work.NodeSlots

	low, full int64
	used      atomic.Int64
	level     atomic.Uint32
}

// NewMemory returns a Memory that throttles publishers above low bytes, and refuses them above full.
func NewMemory(low, full int64) *Memory { return &Memory{low: low, full: full} }

// Level returns the current memory pressure, which says whether publishers are warned (LevelWarn), throttled (LevelLow) or
// refused (LevelFull).
//
// To avoid flapping, a level ends only when the usage has fallen a quarter of m.low below the usage at which the level begins.
// For example, if m.low is 64 MiB, LevelWarn begins above 48 MiB and ends at 32 MiB, and LevelLow begins above 64 MiB and ends at
// 48 MiB.
func (m *Memory) Level() rpc.Level {
	step := m.low / 4
	full := m.full
	low := m.low
	warn := m.low - step
	previous := rpc.Level(m.level.Load())
	if previous >= rpc.LevelFull {
		full -= step
	}
	if previous >= rpc.LevelLow {
		low -= step
	}
	if previous >= rpc.LevelWarn {
		warn -= step
	}
	level := rpc.LevelOK
	switch used := m.used.Load(); {
	case used > full:
		level = rpc.LevelFull
	case used > low:
		level = rpc.LevelLow
	case used > warn:
		level = rpc.LevelWarn
	}
	if level != previous {
		m.level.Store(uint32(level))
	}
	return level
}

// Add changes the bytes that are queued by delta, which may be negative.
func (m *Memory) Add(delta int64) { m.used.Add(delta) }

// Used returns the bytes that are queued.
func (m *Memory) Used() int64 { return m.used.Load() }
