package rpc

import (
	"sync"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Session is one end of an ordered exchange of messages between a store client and a group's leader. The session's owner, which
// gets the callbacks, is a Server at the leader's end, and a Client at the client's end. The methods are safe for concurrent use,
// never block and never call the owner.
type Session struct {
	// Data holds the owner's state for the session. The owner sets Data in Opened.
	Data any

	hub     *Hub
	node    string
	group   uint32
	id      uint64
	dir     pb.Direction // the direction of the packets that this end sends
	service *Service     // set at the leader's end
	dialer  *Dialer      // set at the client's end

	// callbackMu serializes calls to the owner. It is acquired before mu.
	callbackMu       sync.Mutex
	notified         bool         // notifyClosedLocked has reported the end to the owner, or has chosen not to
	receivedSeq      uint64       // the number of the last packet received
	receivedPayloads payloadCache // payloads that the leader need not send again; only at the client's end

	mu           sync.Mutex
	packet       *packetBuffer // the packet under construction, or nil
	sentPayloads payloadCache  // tracks the client's receivedPayloads; only at the leader's end
	sentSeq      uint64        // the number of the last packet sent
	lastSent     time.Time
	lastReceived time.Time
	lastPing     time.Time
	err          error // why the session ended; nil while the session is open
	silent       bool  // do not call the owner's Closed
	welcomed     bool  // client's end: Welcome has arrived
	welcomedAt   time.Time
	// resolved is the advertised leader that the Dialer last saw; only at the client's end. It can differ from node if the Dialer
	// followed a hint. The Dialer ends the session when the advertised leader is neither resolved nor node.
	resolved string
}

func newSession(h *Hub, node string, group uint32, id uint64, dir pb.Direction) *Session {
	now := h.cfg.Now()
	return &Session{hub: h, node: node, group: group, id: id, dir: dir, lastSent: now, lastReceived: now}
}

// Node returns the name of the node at the other end.
func (s *Session) Node() string { return s.node }

// ID returns the session's ID, which the client chose at random.
func (s *Session) ID() uint64 { return s.id }

func (s *Session) header() header { return header{dir: s.dir, group: s.group, session: s.id} }

// packetBuffer holds a packet under construction. The network copies the packet, so the buffers are reused.
type packetBuffer struct{ b []byte }

var packetBuffers = sync.Pool{New: func() any { return &packetBuffer{make([]byte, 0, 2*BatchBytes)} }}

// Send adds m to the current packet, which is sent when full or on Flush. Send encodes m before returning, so the caller may
// reuse m afterwards. No other goroutine may use m during the call. A message that cannot be encoded ends the session. Send does
// nothing once the session has ended.
func (s *Session) Send(m Message) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for s.err == nil {
		if s.packet == nil {
			s.packet = packetBuffers.Get().(*packetBuffer)
			s.packet.b = appendHeader(s.packet.b[:0], s.header())
		}
		start := len(s.packet.b)
		packet, err := s.sentPayloads.encode(s.packet.b, m)
		if err != nil {
			s.hub.log.Error("cannot encode a message for another waypoint", "node", s.node, "error", err)
			s.abortLocked(err, err.Error())
			return
		}
		if len(packet) > BatchBytes && start > headerSize {
			// m does not fit, so send the packet without m, and put m into the next packet. The loop encodes m again, because the
			// first encoding may have omitted a payload that the client has cached, and the flush may evict that payload from the
			// cache.
			s.packet.b = packet[:start]
			s.flushLocked()
			continue
		}
		s.packet.b = packet
		s.sentPayloads.sent(m)
		if len(packet) > BatchBytes {
			s.flushLocked()
		}
		return
	}
}

// Flush sends the current packet, if any.
func (s *Session) Flush() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.flushLocked()
}

// flushLocked numbers and sends the current packet. Both steps happen under s.mu, because a Ping or Pong carries the number of
// the last packet. If a Ping overtook that packet, the peer would consider the packet lost.
func (s *Session) flushLocked() {
	if s.packet == nil || s.err != nil {
		return
	}
	packet := s.packet
	s.packet = nil
	defer packetBuffers.Put(packet)
	s.sentSeq++
	setSeq(packet.b, s.sentSeq)
	s.sentPayloads.endPacket(len(packet.b))
	s.lastSent = s.hub.cfg.Now()
	if !s.hub.send(s.node, s.group, packet.b) {
		s.failLocked(ErrNoRoute)
	}
}

// Refuse sends NotLeader and ends the session. A Server calls Refuse instead of sending Welcome. leader names the node that leads
// the group, or is "" if unknown.
func (s *Session) Refuse(leader string) {
	s.mu.Lock()
	s.packet = nil // Discard unsent messages, because the client looks for NotLeader only at the start of a packet.
	s.mu.Unlock()
	s.Send(&pb.NotLeader{Leader: leader})
	s.Flush()
	s.endSilently(ErrClosed)
}

// Close ends the session, and sends a SessionReset with the reason to the peer. No callback for the session starts afterwards. At
// the client's end, the Dialer opens a new session.
func (s *Session) Close(reason string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.abortLocked(ErrClosed, reason)
	s.silent = true
}

// Ended reports whether the session has ended.
func (s *Session) Ended() bool { return s.failure() != nil }

func (s *Session) failure() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.err
}

// endSilently ends the session without notifying the peer or the owner.
func (s *Session) endSilently(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.failLocked(err)
	s.silent = true
}

// fail ends the session without notifying the peer. The owner is notified later, at the latest in the Hub's next sweep.
func (s *Session) fail(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.failLocked(err)
}

func (s *Session) failLocked(err error) {
	if s.err == nil {
		s.err = err
		s.packet = nil
		s.sentPayloads = payloadCache{}
		s.hub.wakeUp()
	}
}

// abort is like fail, but also sends a SessionReset to the peer.
func (s *Session) abort(err error, reason string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.abortLocked(err, reason)
}

func (s *Session) abortLocked(err error, reason string) {
	if s.err == nil {
		s.hub.sendReset(s.node, s.header(), reason)
		s.failLocked(err)
	}
}

// sendKeepaliveLocked sends a Ping or Pong in a packet of its own. That packet repeats the number of the last packet sent, so
// that the peer can detect a lost packet; see receive.
func (s *Session) sendKeepaliveLocked(m Message, now time.Time) {
	hd := s.header()
	hd.seq = s.sentSeq
	s.lastSent = now
	if packet, err := newPacket(hd, m); err != nil || !s.hub.send(s.node, s.group, packet) {
		s.failLocked(ErrNoRoute)
	}
}

// checkAlive ends the session if nothing has arrived for sessionTimeout. At the client's end, checkAlive also sends a Ping when
// either direction is idle, which keeps both ends from timing out.
func (s *Session) checkAlive(now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err != nil {
		return
	}
	if now.Sub(s.lastReceived) >= s.hub.scaled(sessionTimeout) {
		s.abortLocked(ErrTimeout, ErrTimeout.Error())
		return
	}
	// The hub's sweep calls checkAlive periodically, but not at exact times. If the sweep that sent the last Ping ran late,
	// slightly less than pingInterval has passed by now, and the next Ping would be put off to a later sweep. To avoid that,
	// shorten the interval by a tenth.
	interval := s.hub.scaled(pingInterval) * 9 / 10
	idle := now.Sub(s.lastSent) >= interval || now.Sub(s.lastReceived) >= interval
	if s.dir == toLeader && idle && now.Sub(s.lastPing) >= interval {
		s.lastPing = now
		s.sendKeepaliveLocked(&pb.Ping{}, now)
	}
}

// notifyClosed calls the owner's Closed if the session has ended, at most once.
func (s *Session) notifyClosed() {
	s.callbackMu.Lock()
	defer s.callbackMu.Unlock()
	s.notifyClosedLocked()
}

// notifyClosedLocked is notifyClosed for a caller that holds callbackMu.
func (s *Session) notifyClosedLocked() {
	s.mu.Lock()
	// A Client never learns of a session that received no Welcome. The Dialer just retries.
	neverOpened := s.dir == toLeader && !s.welcomed
	silent := s.silent || neverOpened
	err := s.err
	s.mu.Unlock()
	if s.notified || err == nil {
		return
	}
	s.notified = true
	s.receivedPayloads = payloadCache{}
	switch {
	case silent:
	case s.dir == toLeader:
		s.dialer.client.Closed(s, err)
	default:
		s.service.server.Closed(s, err)
	}
}

// receive processes the messages of the packet numbered seq. size is the packet's size in bytes.
func (s *Session) receive(seq uint64, size int, messages []Message) {
	s.callbackMu.Lock()
	defer s.callbackMu.Unlock()
	now := s.hub.cfg.Now()
	s.mu.Lock()
	ended := s.err != nil
	s.lastReceived = now
	s.mu.Unlock()
	if ended || s.notified {
		return
	}
	// Resets and keepalives are sent in separate packets, which do not take a new sequence number.
	switch m := messages[0].(type) {
	case *pb.SessionReset:
		s.hub.log.Debug("session reset by peer", "group", s.group, "node", s.node, "reason", m.Reason)
		s.fail(ErrReset)
		s.notifyClosedLocked()
		return
	case *pb.Ping, *pb.Pong:
		// A keepalive carries the number of the peer's last packet. A number above receivedSeq reveals that a packet was lost,
		// even if no further packet follows.
		if seq > s.receivedSeq {
			s.packetLost()
		} else if _, isPing := m.(*pb.Ping); isPing {
			s.mu.Lock()
			if s.err == nil {
				s.sendKeepaliveLocked(&pb.Pong{}, now)
			}
			s.mu.Unlock()
		}
		return
	}
	if seq != s.receivedSeq+1 {
		s.packetLost()
		return
	}
	s.receivedSeq = seq
	if s.dir == toClient {
		// This is the leader's end. Only packets to the client omit cached payloads, so there are none to fill in.
		s.service.server.Received(s, messages)
		return
	}
	if err := s.receivedPayloads.received(messages, size); err != nil {
		s.hub.log.Error("cannot decode a packet from another waypoint", "node", s.node, "error", err)
		s.abort(err, err.Error())
		s.notifyClosedLocked()
		return
	}
	s.dialer.receive(s, messages)
}

// packetLost ends the session after a gap in the sequence numbers. The caller holds callbackMu.
func (s *Session) packetLost() {
	s.abort(ErrPacketLost, ErrPacketLost.Error())
	s.notifyClosedLocked()
}
