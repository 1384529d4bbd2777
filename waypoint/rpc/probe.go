package rpc

import (
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// probeGroup addresses probes. It has no handler, so every node answers NotLeader at once.
const probeGroup = NodeGroup - 1

// Probe reports whether the data path to node has made progress since the previous call, and whether there is a route
// now. Progress is a response to a probe or traffic in an established session; neither lasts if one direction is stuck.
// Probe sends a request on the link that carries the sessions, so that an idle path makes progress too.
func (h *Hub) Probe(node string) (progress, route bool) {
	h.mu.Lock()
	progress = h.probed[node]
	h.probed[node] = false
	h.mu.Unlock()
	packet, err := newPacket(header{dir: call, group: probeGroup}, &pb.Request{})
	return progress, err == nil && h.net.Send(node, packet)
}

// recordProgressLocked records that m arrived from node.
func (h *Hub) recordProgressLocked(node string, m Message) {
	switch m.(type) {
	case *pb.Ping, *pb.SessionReset:
		// A peer sends these even if it receives nothing.
	default:
		if progress, probed := h.probed[node]; probed && !progress {
			h.probed[node] = true
		}
	}
}

// Stopwatch times a step of a leader's work, so that another goroutine can see that the step is stuck. The zero value
// is stopped.
type Stopwatch struct {
	started atomic.Int64 // nanoseconds since stopwatchEpoch; 0 if stopped
}

var stopwatchEpoch = time.Now()

// Start starts timing from zero.
func (s *Stopwatch) Start() { s.started.Store(int64(time.Since(stopwatchEpoch)) | 1) }

// Stop ends the step.
func (s *Stopwatch) Stop() { s.started.Store(0) }

// Elapsed returns the duration of the current step, or 0 if there is none.
func (s *Stopwatch) Elapsed() time.Duration {
	started := s.started.Load()
	if started == 0 {
		return 0
	}
	return max(time.Since(stopwatchEpoch)-time.Duration(started), 0)
}
