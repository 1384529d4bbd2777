package rpc

import (
	"errors"
	"fmt"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// receive is the network's callback for an incoming packet.
func (h *Hub) receive(from string, packet []byte) {
	if len(packet) > BatchBytes && h.cfg.IsEdge != nil && h.cfg.IsEdge(from) && !isResult(packet) {
		// Limit the memory that an edge router can make this node allocate: a message of two bytes can decode into hundreds of
		// bytes. An edge opens no sessions and sends only small requests. Its only legitimate large packets are the results of
		// queries that were sent to the edge, such as the list of the edge's connections.
		h.rejectPacket(from, header{}, fmt.Errorf("%w: an edge has sent %d bytes that are not a result", ErrMalformed, len(packet)))
		return
	}
	hd, messages, err := parsePacket(packet)
	switch {
	case err != nil:
		h.rejectPacket(from, hd, err)
	case len(messages) == 0:
	case hd.dir == call:
		switch m := messages[0].(type) {
		case *pb.Request:
			h.serveRequest(from, hd, m)
		case *pb.Response:
			h.completeCall(from, hd.session, m)
		}
	default:
		h.receiveSession(from, hd, len(packet), messages)
	}
}

// rejectPacket handles a packet that cannot be decoded. The packet's messages are lost, so the session named in the header must
// end. If the packet is a request or response in a format that is too new for this node, rejectPacket fails that call with an
// explanation, so that the caller need not wait for a timeout.
func (h *Hub) rejectPacket(from string, hd header, err error) {
	h.log.Error("cannot decode a packet from another waypoint", "node", from, "error", err)
	h.mu.Lock()
	s := h.sessionLocked(from, hd)
	_, isResponse := h.calls[hd.session]
	h.mu.Unlock()
	switch {
	case s != nil:
		s.abort(err, err.Error())
		s.notifyClosed()
	case hd.dir != call || !errors.Is(err, pb.ErrNewer):
		// The packet belongs to no known session, and is not a request or response in a newer format, so just drop it.
	case isResponse:
		// The packet responds to a call from this node. Fail that call with a permanent error, because a retry would not help.
		h.completeCall(from, hd.session, &pb.Response{Refused: Errorf(amqp.ErrCondNotImplemented, "response %v", err).Proto()})
	default:
		h.send(from, hd.group, responsePacket(hd, nil, Errorf(amqp.ErrCondNotImplemented, "request %v", err)))
	}
}

// sessionLocked returns the session that a packet belongs to, or nil.
func (h *Hub) sessionLocked(from string, hd header) *Session {
	switch hd.dir {
	case toLeader:
		return h.served[servedKey{from, hd.group, hd.session}]
	case toClient:
		// The sessions that this node has opened are keyed by ID alone, so check that the packet comes from the session's node.
		if s := h.dialed[hd.session]; s != nil && s.node == from && s.group == hd.group {
			return s
		}
	}
	return nil
}

// receiveSession passes the messages of a packet to their session, or opens a new session if the first message is Hello.
func (h *Hub) receiveSession(from string, hd header, size int, messages []Message) {
	h.mu.Lock()
	s := h.sessionLocked(from, hd)
	if s != nil {
		h.recordProgressLocked(from, messages[0])
	}
	closed := h.closed
	h.mu.Unlock()
	if closed {
		return
	}
	if s != nil {
		s.receive(hd.seq, size, messages)
		return
	}
	switch m := messages[0].(type) {
	case *pb.SessionReset, *pb.NotLeader:
		return // The peer has already ended the session. Send no reset, or the two nodes would answer each other's resets forever.
	case *pb.Hello:
		if hd.dir == toLeader && hd.seq == 1 {
			h.accept(from, hd, m, messages[1:])
			return
		}
	}
	// The session is unknown, because this node has restarted or has ended the session. Send a reset, so that the peer does not
	// have to wait for sessionTimeout.
	reverse := toLeader
	if hd.dir == toLeader {
		reverse = toClient
	}
	h.sendReset(from, header{dir: reverse, group: hd.group, session: hd.session}, "unknown session")
}

// sendReset sends a SessionReset on a best-effort basis. If the reset is lost, the peer's session times out.
func (h *Hub) sendReset(node string, hd header, reason string) {
	if packet, err := newPacket(hd, &pb.SessionReset{Reason: reason}); err == nil {
		h.send(node, hd.group, packet)
	}
}
