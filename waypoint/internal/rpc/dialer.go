package rpc

import (
	"math/rand/v2"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Client is implemented by the store client to maintain a session with the leader of a group. The calls for one session are
// serialized, and must not block. They run on the Network's or the Hub's goroutine, never inside a call to this package.
type Client interface {
	// Hello returns a new message for each attempt to open a session. The Dialer fills in Term.
	Hello() *pb.Hello
	// Opened reports that the leader has accepted the session.
	Opened(s *Session, welcome *pb.Welcome)
	// Received delivers messages in order. It may be called without Opened, if the leader answers Hello with StreamExpired
	// instead of Welcome.
	Received(s *Session, messages []Message)
	// Closed reports the end of a session for which Opened was called, unless the client itself closed the session.
	Closed(s *Session, err error)
}

// Dialer keeps a Client connected to the current leader of a group.
type Dialer struct {
	hub    *Hub
	group  uint32
	client Client

	// Guarded by hub.mu.
	closed   bool
	session  *Session // the current session, even before the Welcome
	term     uint64   // the highest Raft term of any Welcome; a leader with a lower term has been deposed
	hint     string   // the leader named by the last NotLeader
	tried    string   // the node of the last attempt
	failures int      // ended sessions, for the backoff; reset by a session that lasts at least maxBackoff
	retryAt  time.Time
}

// Dial opens a session to the leader of a group, and reconnects whenever the session ends, until the Dialer is closed.
func (h *Hub) Dial(group uint32, client Client) *Dialer {
	d := &Dialer{hub: h, group: group, client: client}
	h.mu.Lock()
	if h.closed {
		d.closed = true
	} else {
		h.dialers[d] = struct{}{}
		h.addGroupLocked(group)
	}
	h.mu.Unlock()
	h.wakeUp()
	return d
}

// Close ends the session and stops dialing. No call to the client starts afterwards, but an earlier call may still be running.
func (d *Dialer) Close() {
	h := d.hub
	h.mu.Lock()
	d.closed = true
	s := d.session
	delete(h.dialers, d)
	h.mu.Unlock()
	if s != nil {
		s.Close("closing")
	}
}

// maybeDial opens a session if there is none and an attempt is due. It returns the time until the next attempt, or 0 if
// none is scheduled. It runs on the hub's goroutine.
func (d *Dialer) maybeDial(now time.Time, networkChanged bool) time.Duration {
	h := d.hub
	h.mu.Lock()
	if d.closed || d.session != nil {
		h.mu.Unlock()
		return 0
	}
	// Hub.Resolve returns the advertised leader: the node that has announced on the network that it leads the group. Prefer the
	// hint from a NotLeader response, which may be newer.
	node, ok := d.hint, d.hint != ""
	resolved, found := h.Resolve(d.group)
	if !ok {
		node, ok = resolved, found
	}
	if !ok {
		h.mu.Unlock()
		return 0 // The network wakes the hub when a leader appears.
	}
	if networkChanged && node != d.tried {
		// The backoff was for another node. A new leader is dialed at once.
		d.retryAt = now
	}
	if wait := d.retryAt.Sub(now); wait > 0 {
		h.mu.Unlock()
		return wait
	}
	d.hint = "" // use a hint only once, because it may be wrong
	d.tried = node
	term := d.term
	h.mu.Unlock()

	// Client.Hello is called without the lock, so check again afterwards whether the Dialer or the Hub has been closed.
	hello := d.client.Hello()
	hello.Term = term
	s := newSession(h, node, d.group, newID(), toLeader)
	s.dialer = d
	s.resolved = resolved
	s.receivedPayloads.limit = min(hello.PayloadCacheBytes, MaxPayloadCacheBytes)
	h.mu.Lock()
	if d.closed || h.closed {
		h.mu.Unlock()
		return 0
	}
	d.session = s
	h.dialed[s.id] = s
	h.mu.Unlock()
	s.Send(hello)
	s.Flush()
	return 0
}

// checkLeader ends a client's session if another node has been advertised as the group's leader since the session was opened.
func (s *Session) checkLeader() {
	node, ok := s.hub.Resolve(s.group)
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case !ok:
		// No leader is advertised. Keep the session, which may still work, and which times out if it does not.
	case node == s.node:
		// The session's node is the advertised leader. If the Dialer followed a hint, s.resolved may still name the former
		// leader. Update it, so that the next case ends the session if any other node is advertised, including that former
		// leader.
		s.resolved = node
	case node != s.resolved:
		// The advertised leader has changed, and is not the session's node. Comparing with s.node alone would be wrong: if the
		// Dialer followed a hint to node b while node a was still advertised, the session with b would end at once.
		s.abortLocked(ErrMoved, ErrMoved.Error())
	}
}

// removeDialed removes a client's ended session, notifies the client and schedules the next attempt.
func (h *Hub) removeDialed(s *Session, now time.Time, err error) {
	d := s.dialer
	h.mu.Lock()
	delete(h.dialed, s.id)
	h.mu.Unlock()
	s.mu.Lock()
	welcomed := s.welcomed
	wasStable := welcomed && now.Sub(s.welcomedAt) >= h.scaled(maxBackoff)
	s.mu.Unlock()
	if welcomed {
		h.log.Debug("session ended", "group", s.group, "node", s.node, "error", err)
		s.notifyClosed()
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	d.session = nil // Clear the session only here, so that Client.Closed is called before the next session opens.
	// Reset the backoff only if the session lasted at least maxBackoff. If a Welcome were enough, sessions that fail at once
	// would be reopened in a tight loop.
	if wasStable {
		d.failures = 0
	}
	d.retryAt = now.Add(h.backoff(d.failures))
	d.failures++
}

// backoff returns the delay after a number of consecutive failures. The delay is 0 at first, and then exponential with jitter: 25
// to 50 ms after one failure, 50 to 100 ms after two, and 0.5 to 1 s after six or more.
func (h *Hub) backoff(failures int) time.Duration {
	if failures == 0 {
		return 0
	}
	d := min(minBackoff<<min(failures-1, 10), h.scaled(maxBackoff))
	return d/2 + time.Duration(rand.Int64N(int64(d/2)+1))
}

// receive completes the handshake if necessary, and passes messages to the client. The caller holds s.callbackMu.
func (d *Dialer) receive(s *Session, messages []Message) {
	s.mu.Lock()
	welcomed := s.welcomed
	s.mu.Unlock()
	if !welcomed {
		switch m := messages[0].(type) {
		case *pb.NotLeader:
			d.hub.mu.Lock()
			d.hint = m.Leader
			d.hub.mu.Unlock()
			s.endSilently(ErrNoLeader)
			return
		case *pb.StreamExpired:
			// The leader sends StreamExpired instead of Welcome. Pass the message to the client, although the session never
			// opens.
		case *pb.Welcome:
			if !d.acceptWelcome(s, m) {
				return
			}
			d.client.Opened(s, m)
			messages = messages[1:]
		default:
			s.abort(ErrMalformed, "expected Welcome")
			return
		}
	}
	if len(messages) > 0 && !s.Ended() {
		d.client.Received(s, messages)
	}
}

// acceptWelcome marks the session as welcomed. If an earlier Welcome had a higher term, acceptWelcome ends the session instead,
// because a deposed leader may have stale state.
func (d *Dialer) acceptWelcome(s *Session, m *pb.Welcome) bool {
	d.hub.mu.Lock()
	stale := m.Term < d.term
	d.term = max(d.term, m.Term)
	d.hub.mu.Unlock()
	if stale {
		s.abort(ErrStaleTerm, ErrStaleTerm.Error())
		return false
	}
	s.mu.Lock()
	s.welcomed = true
	s.welcomedAt = d.hub.cfg.Now()
	s.mu.Unlock()
	return true
}
