package storeclient

import (
	"fmt"
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Hello returns the message that opens a session with the shard's leader. The message names the publish stream to resume.
//
// The rpc.Dialer calls Hello for each new leader, Opened when the leader has answered with a Welcome, Received for the leader's
// later messages, and Closed when the session ends.
func (s *shard) Hello() *pb.Hello {
	s.mu.Lock()
	defer s.mu.Unlock()
	cfg := &s.client.cfg
	return &pb.Hello{
		Router: cfg.Router, Incarnation: cfg.Incarnation, Stream: s.stream.id,
		PayloadCacheBytes: uint64(cfg.PayloadCacheBytes),
	}
}

// Opened reconciles the publish stream with the new leader and reattaches every link.
func (s *shard) Opened(session *rpc.Session, w *pb.Welcome) {
	s.mu.Lock()
	stream := s.stream.id
	waiting := s.stream.numbered
	err := s.stream.handleWelcome(w)
	if err == nil {
		s.session = session
		s.recovery = w.Recovery
		s.window = deliveryWindow{}
		s.resumeUploads()
		// The leader knows none of the links in a new session. Mark every link as dirty, so that the shard's goroutine attaches
		// the link in its next round (shard.step).
		s.dirty = s.linkList()
		s.reattaching = true
		for _, sub := range s.dirty {
			sub.marks.isDirty = true
		}
		// Sort the links of each subscription from oldest to newest (by generation), because an older link must send its outcomes
		// before a newer link attaches.
		slices.SortFunc(s.dirty, func(a, b *subscription) int { return a.link.compare(b.link) })
		// Forget which subscriptions were refusing publishes in the previous session. The leader resends the refusals that still
		// apply.
		s.updateRefusals(rpc.PressureFromProto(w.Pressure), (*refusals).clearViews)
		s.leaderless.Store(false)
		s.stopped.Store(false)
		s.disconnected.Store(false)
		s.admissionChanged = true
	}
	s.mu.Unlock()
	switch {
	case err != nil:
		s.log.Error("publish stream lost; the results of its unanswered publishes are unknown", "node", session.Node(), "error", err)
		session.Close("the publish stream does not match")
	case stream != 0 && w.Stream != stream:
		s.log.Warn("the shard has expired the publish stream", "stream", stream, "unknown", waiting)
	default:
		s.log.Debug("connected to the shard's leader", "node", session.Node(), "term", w.Term, "resent", waiting)
	}
	s.wakeUp()
}

// Received handles the leader's messages.
func (s *shard) Received(session *rpc.Session, list []rpc.Message) {
	for _, m := range list {
		s.progress.received(m)
		if err := s.receive(session, m); err != nil {
			s.log.Error("closing the session with the shard's leader", "node", session.Node(), "error", err)
			session.Close(err.Error())
			s.Closed(session, err)
			return
		}
		if session.Ended() {
			return
		}
	}
	s.wakeUp()
}

// Closed records that the session has ended, unless a newer session has already replaced it. The dialer then finds the next
// leader.
func (s *shard) Closed(session *rpc.Session, err error) {
	s.mu.Lock()
	if s.session == session {
		s.session = nil
		s.disconnectedAt = time.Now()
		s.disconnected.Store(true)
	}
	s.mu.Unlock()
	s.wakeUp()
}

// receive handles one message. An error closes the session.
func (s *shard) receive(session *rpc.Session, m rpc.Message) error {
	switch m := m.(type) {
	case *rpc.PublishAck:
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.stream.handleAck(m)
	case *pb.UploadAck:
		return s.handleUploadAck(session, m)
	case *pb.StreamExpired:
		s.handleStreamExpired(session)
	case *pb.AddressStatus:
		s.handleAddressStatus(m)
	case *pb.SelectorStatus:
		s.handleSelectorStatus(m)
	case *rpc.Deliver:
		// The order matters: handleDeliver charges the delivery to the user's memory, and only then is the delivery counted in
		// s.window. In the opposite order, shard.step could see the new count and let the leader send more (extend the window),
		// before noticing that the user is out of memory and that the user's links must lose their credit; see deliveryMemory.
		size := len(m.Payload) + len(m.Annotations)
		s.withLink(m.Sub, m.Gen, func(sub *subscription) { sub.handleDeliver(session, m) })
		// Count the delivery even if its link is gone, because the leader has counted the delivery against the window too.
		s.mu.Lock()
		s.window.bytes.received += uint64(size)
		s.window.deliveries.received++
		s.mu.Unlock()
	case *rpc.TailChunk:
		s.withLink(m.Sub, m.Gen, func(sub *subscription) { sub.handleTailChunk(session, m) })
	case *pb.Attached:
		s.withLink(m.Sub, m.Gen, func(sub *subscription) { sub.handleAttached(m.Status) })
	case *pb.StatusUpdate:
		s.withLink(m.Sub, m.Gen, func(sub *subscription) { sub.handleStatus(m.Status) })
	case *pb.Drained:
		s.withLink(m.Sub, m.Gen, func(sub *subscription) { sub.handleDrained(session, m.Limit) })
	case *rpc.OutcomeAck:
		s.withLink(m.Sub, m.Gen, func(sub *subscription) { sub.handleOutcomeAck(m) })
	case *pb.Detached:
		s.withLink(m.Sub, m.Gen, (*subscription).handleDetached)
	case *pb.LinkEnded:
		s.withLink(m.Sub, m.Gen, func(sub *subscription) { sub.handleEnded(m.Condition, m.Description) })
	default:
		return fmt.Errorf("unexpected message %v from a shard's leader", rpc.Name(m))
	}
	return nil
}

// withLink calls f with the link that sub and gen identify. If there is no such link, the leader's message is stale and f is not
// called.
func (s *shard) withLink(sub, gen uint64, f func(*subscription)) {
	var found *subscription
	s.mu.Lock()
	for _, o := range s.links[sub] {
		if o.link.gen == gen {
			found = o
		}
	}
	s.mu.Unlock()
	if found != nil {
		f(found)
	}
}

// handleStreamExpired handles the leader's notice that the shard has expired this router's publish stream. The results of the
// unanswered publishes are then unknown. handleStreamExpired resets the stream and closes the session.
func (s *shard) handleStreamExpired(session *rpc.Session) {
	s.mu.Lock()
	stream := s.stream.id
	waiting := s.stream.numbered
	s.stream.reset()
	s.mu.Unlock()
	s.log.Warn("the shard has expired the publish stream", "stream", stream, "unknown", waiting)
	session.Close("the publish stream has expired")
	s.Closed(session, nil)
}
