package rpc

import "github.com/posthouse/posthouse/waypoint/internal/pb"

// Server is implemented by the leader of a Raft group, to accept sessions from the nodes' store clients. A [Session] is an
// ordered exchange of messages, not an AMQP session.
//
// The callbacks for a session are serialized, and must not block. They run on the Network's or the Hub's goroutine, and never
// inside a call to this package.
type Server interface {
	// Opened reports a new session. The server must eventually send Welcome or call Session.Refuse. A node has at most one
	// session per group, so Closed has already been called for the node's previous session.
	Opened(s *Session, hello *pb.Hello)
	// Received delivers messages in order. The server takes ownership of the slice and the messages.
	Received(s *Session, messages []Message)
	// Closed is the last callback for a session. It is not called if the server itself closed or refused the session.
	Closed(s *Session, err error)
}

// Service is the registration of a Server for a group.
type Service struct {
	hub    *Hub
	group  uint32
	server Server
}

// Serve accepts sessions for a group that this node leads in the given Raft term. It advertises the group's address on the
// Network, so that clients can find the leader, and stops the group's previous Service, if any.
func (h *Hub) Serve(group uint32, term uint64, server Server) *Service {
	svc := &Service{hub: h, group: group, server: server}
	h.mu.Lock()
	previous := h.services[group]
	if h.closed {
		h.mu.Unlock()
		return svc
	}
	h.services[group] = svc
	h.addGroupLocked(group)
	h.mu.Unlock()
	if previous != nil {
		previous.closeSessions()
	}
	h.net.Advertise(Address(group), term)
	return svc
}

// Stop withdraws the group's address and resets the sessions, without calling Server.Closed. No callback starts after Stop
// returns, but an earlier callback may still be running.
func (svc *Service) Stop() {
	h := svc.hub
	h.mu.Lock()
	current := h.services[svc.group] == svc
	if current {
		delete(h.services, svc.group)
	}
	h.mu.Unlock()
	// If a later Serve has replaced svc, do not withdraw the address, which then belongs to the new Service.
	if current {
		h.net.Withdraw(Address(svc.group))
	}
	svc.closeSessions()
}

func (svc *Service) closeSessions() {
	svc.hub.mu.Lock()
	sessions := svc.hub.sessionsLocked()
	svc.hub.mu.Unlock()
	for _, s := range sessions {
		if s.service == svc {
			s.Close("not the leader")
		}
	}
}

func (h *Hub) removeServed(s *Session) {
	h.mu.Lock()
	defer h.mu.Unlock()
	key := servedKey{s.node, s.group, s.id}
	if h.served[key] == s {
		delete(h.served, key)
	}
}

// accept creates the leader's end of a new session. It first ends any older session of the same node and group, because the
// SessionReset for that session may have been lost.
func (h *Hub) accept(from string, hd header, hello *pb.Hello, following []Message) {
	s := newSession(h, from, hd.group, hd.session, toClient)
	s.receivedSeq = hd.seq
	s.sentPayloads.limit = min(hello.PayloadCacheBytes, MaxPayloadCacheBytes)
	if denial := h.cfg.Authorize(from, hello); denial != nil {
		s.Close(denial.Description)
		return
	}
	h.mu.Lock()
	svc := h.services[hd.group]
	if h.closed {
		h.mu.Unlock()
		return
	}
	if svc == nil {
		// This node does not lead the group, and the Hub does not know which node does.
		h.mu.Unlock()
		s.Refuse("")
		return
	}
	var older []*Session
	for key, o := range h.served {
		if key.node == from && key.group == hd.group {
			older = append(older, o)
		}
	}
	s.service = svc
	h.served[servedKey{from, hd.group, hd.session}] = s
	h.mu.Unlock()
	// A Server may rely on Closed for the old session preceding Opened for the new one.
	for _, o := range older {
		o.fail(ErrReplaced)
		o.notifyClosed()
	}
	s.callbackMu.Lock()
	defer s.callbackMu.Unlock()
	// The session may already have been ended, by a concurrent Service.Stop or by the server in Opened.
	if !s.Ended() {
		svc.server.Opened(s, hello)
	}
	if len(following) > 0 && !s.Ended() {
		svc.server.Received(s, following)
	}
}
