package rpc

import (
	"sync/atomic"
	"time"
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
	return progress, h.net.Send(node, callBody(probeGroup, 0, &request{}))
}

// noteProgressLocked records that m arrived from node. A peer sends Ping and Reset even if it receives nothing.
func (h *Hub) noteProgressLocked(node string, m Message) {
	if progress, probed := h.probed[node]; probed && !progress && m.Kind() != KindPing && m.Kind() != KindReset {
		h.probed[node] = true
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
