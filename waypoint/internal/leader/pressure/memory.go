package pressure

import (
	"sync/atomic"

	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Memory bounds the publishes that are queued at all leaders of a node. A router's window bounds only what it sends to
// one leader, and the node does not control how many routers and leaders there are. Memory is safe for concurrent use.
type Memory struct {
	// Overshoot is how far beyond the limit publishes are still taken, in bytes. It is for what routers have sent before
	// they learn that they are throttled. Set it before use.
	Overshoot int64
	// Wide has the publishers whose wide transaction is in progress at one of these leaders.
	Wide work.NodeSlots

	limit int64
	used  atomic.Int64
	level atomic.Uint32
}

// NewMemory returns a Memory of limit bytes. Publishers are warned above 3/8 of the limit, throttled above half of it,
// and refused above all of it.
func NewMemory(limit int64) *Memory { return &Memory{limit: limit} }

// Level returns the current pressure level. To avoid flapping, a level ends 1/8 of the limit below where it begins.
func (m *Memory) Level() rpc.Level {
	full := m.limit + m.Overshoot
	low := m.limit / 2
	warn := m.limit / 8 * 3
	previous := rpc.Level(m.level.Load())
	if previous >= rpc.LevelFull {
		full -= m.limit / 8
	}
	if previous >= rpc.LevelLow {
		low -= m.limit / 8
	}
	if previous >= rpc.LevelWarn {
		warn -= m.limit / 8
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
