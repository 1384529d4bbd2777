package endpoint

import (
	"slices"

	"github.com/posthouse/posthouse/router/common/queue"
)

// The connection's writer goroutine finds work in two kinds of queues, which Conn.mu guards. A session or link is queued as
// "dirty" when it has control frames to send, and a sender is queued as "ready" when it has a transfer. The state can change
// while an entry is queued, so the writer checks the state again after popping the entry.

// Priority orders the senders of a connection when several have transfers to write. A lower priority still gets one frame in 16,
// so no sender starves.
type Priority int8

// Priorities for [Sender.SetPriority].
const (
	PriorityLow Priority = iota - 1
	PriorityNormal
	PriorityHigh
)

// readyQueue holds the senders that have a transfer to write. Senders of the same priority are served round-robin.
type readyQueue struct {
	byPriority [PriorityHigh - PriorityLow + 1]queue.FIFO[*Sender]
	pops       uint
}

// starvationPeriod prevents starvation: in every starvationPeriod frames, one frame is reserved for each priority.
const starvationPeriod = 16

func (r *readyQueue) len() (n int) {
	for i := range r.byPriority {
		n += r.byPriority[i].Len()
	}
	return n
}

func (r *readyQueue) push(s *Sender) { r.byPriority[s.priority-PriorityLow].Push(s) }

func (r *readyQueue) pop() *Sender {
	r.pops++
	if slot := r.pops % starvationPeriod; slot < uint(len(r.byPriority)) && r.byPriority[slot].Len() > 0 {
		return r.byPriority[slot].Pop()
	}
	for i := len(r.byPriority) - 1; ; i-- {
		if q := &r.byPriority[i]; q.Len() > 0 {
			return q.Pop()
		}
	}
}

// markDirtyLocked queues the session, so that the writer sends the session's control frames.
func (s *Session) markDirtyLocked() {
	if !s.dirty {
		s.dirty = true
		s.conn.out.dirty.Push(s)
	}
}

// markDirtyLocked queues the link and its session, so that the writer sends the link's control frames.
func (l *link) markDirtyLocked() {
	if !l.dirty {
		l.dirty = true
		l.session.dirtyLinks.Push(l)
	}
	l.session.markDirtyLocked()
}

// scheduleLocked adds the sender to the ready queue if the sender can write a frame. If only the peer's closed session window
// prevents that, the sender waits in Session.blocked instead.
func (s *Sender) scheduleLocked() {
	if s.ready || !s.sendableLocked() {
		return
	}
	if s.session.remoteWindow == 0 {
		if !s.blocked {
			s.blocked = true
			s.session.blocked = append(s.session.blocked, s)
		}
		return
	}
	s.ready = true
	s.session.conn.out.ready.push(s)
}

// sendableLocked reports whether the first queued delivery has bytes available, and has credit or has already started.
func (s *Sender) sendableLocked() bool {
	if s.queue.Len() == 0 || !s.attachSent || s.needDetach || s.detachSent {
		return false
	}
	d := s.queue.Front()
	return (s.credit > 0 || d.started) && (d.tap == nil || d.tap.ready() || d.remaining() > 0)
}

// removeBlockedLocked removes an ended sender from Session.blocked. Otherwise the sender would stay in memory until the peer
// reopens the window, which may never happen.
func (s *Sender) removeBlockedLocked() {
	if !s.blocked {
		return
	}
	s.blocked = false
	s.session.blocked = slices.DeleteFunc(s.session.blocked, func(x *Sender) bool { return x == s })
}

func (s *Session) unblockLocked() {
	if s.remoteWindow == 0 || len(s.blocked) == 0 {
		return
	}
	for i, snd := range s.blocked {
		snd.blocked = false
		snd.scheduleLocked()
		s.blocked[i] = nil
	}
	s.blocked = s.blocked[:0]
}
