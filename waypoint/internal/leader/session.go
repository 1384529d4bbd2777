package leader

import (
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// session is one agent's session. It is owned by the leader's goroutine, but for what is atomic.
type session struct {
	Session
	reign *reign

	waiting atomic.Int64 // bytes of publishes and parts that wait; added to by who receives

	router  string
	boot    uint64
	lane    uint64 // 0 until welcomed
	over    bool
	unsaid  bool // something was sent since the last flush
	next    uint64
	inbox   []rpc.PublishItem  // publishes that wait for a turn
	sending bool               // in reign.senders
	uploads map[uint64]*upload // parts that wait for a turn, by their upload
	ack     uint64             // refusals that its router knows, to be told to the shard
	links   map[linkKey]*link
	before  map[linkKey]*pb.AttachPrefix // what came before the Attach of the same generation

	window  uint64  // bytes of deliveries that it takes
	sent    uint64  // ... and has got
	stalled []*link // have something to send, and wait for the window
	allHeld bool    // all that its router holds was named
}

// server is what peer calls. Every call goes into the mailbox.
type server struct{ reign *reign }

func (v *server) Opened(s *rpc.Session, hello *pb.Hello) { s.Data = v.open(s, hello) }
func (v *server) Received(s *rpc.Session, list []rpc.Message) {
	v.receive(s.Data.(*session), list)
}
func (v *server) Closed(s *rpc.Session, err error) { v.close(s.Data.(*session), err) }

func (v *server) open(of Session, hello *pb.Hello) *session {
	s := &session{Session: of, reign: v.reign, router: hello.Router, boot: hello.Incarnation, links: map[linkKey]*link{}}
	v.post(func(r *reign) { r.opened(s, hello) })
	return s
}

func (v *server) receive(s *session, list []rpc.Message) {
	bytes := int64(0)
	for _, m := range list {
		switch m := m.(type) {
		case *rpc.PublishBatch:
			for i := range m.Items {
				bytes += publishBytes(&m.Items[i])
			}
		case *rpc.UploadPart:
			bytes += partBytes(m)
		}
	}
	if s.waiting.Add(bytes) > v.reign.l.cfg.InboxBytes {
		// An agent keeps to its own window. One that doesn't must not fill this node's memory.
		s.Session.Close("more publishes than fit")
		v.close(s, nil)
		return
	}
	v.post(func(r *reign) { r.received(s, list) })
}

func (v *server) close(s *session, _ error) {
	v.post(func(r *reign) { r.closed(s) })
}

// post hands f to the goroutine, for as long as this reign lasts.
func (v *server) post(f func(*reign)) { v.reign.post(f) }

// publishBytes is what a publish that waits takes.
func publishBytes(p *rpc.PublishItem) int64 { return int64(len(p.Payload) + len(p.Address) + 64) }

// say sends a message; it goes out at the end of the step.
func (s *session) say(m rpc.Message) {
	if s.over {
		return
	}
	s.Send(m)
	if !s.unsaid {
		s.unsaid = true
		s.reign.unsaid = append(s.reign.unsaid, s)
	}
}

// received takes messages in their order.
func (r *reign) received(s *session, list []rpc.Message) {
	for _, m := range list {
		if s.over {
			return
		}
		if s.lane == 0 {
			r.reset(s, "not welcomed yet")
			return
		}
		switch m := m.(type) {
		case *rpc.PublishBatch:
			r.published(s, m.Items)
		case *rpc.UploadPart:
			r.uploaded(s, m)
		case *pb.ActiveUploads:
			r.keepUploads(s, m.Uploads)
		case *pb.FetchTail:
			r.fetch(s, m)
		case *pb.AckRefusals:
			r.acked(s, m.Through)
		case *pb.AttachPrefix:
			s.heldBefore(m)
		case *pb.Attach:
			r.attach(s, m)
		case *pb.Credit:
			r.credit(s, m)
		case *rpc.Outcome:
			r.outcome(s, m)
		case *pb.ReattachDone:
			r.allHeld(s)
		case *pb.Detach:
			r.leave(s, m)
		case *pb.DeliveryWindow:
			r.widen(s, m.Bytes)
		default:
			r.reset(s, "a shard's leader takes no "+rpc.Name(m))
			return
		}
	}
}

// reset ends a session for a reason of ours; the agent opens another and they agree again.
func (r *reign) reset(s *session, reason string) {
	if s.over {
		return
	}
	r.l.log.Debug("session reset", "node", s.Node(), "router", s.router, "reason", reason)
	s.Session.Close(reason)
	r.closed(s)
}

// closed forgets a session. What its router holds stays in flight until that router, or another generation, attaches.
func (r *reign) closed(s *session) {
	if s.over {
		return
	}
	s.over = true
	s.inbox = nil
	for _, u := range s.uploads {
		u.parts = nil
	}
	s.uploads = nil
	delete(r.sessions, s)
	if r.byRouter[s.router] == s {
		delete(r.byRouter, s.router)
	}
	if s.lane != 0 {
		r.silent[s.lane] = time.Now()
	}
	for _, k := range s.links {
		r.unlink(k)
	}
	s.stalled = nil
}

// widen raises the session's window and wakes, in their order, those who waited for it.
func (r *reign) widen(s *session, bytes uint64) {
	if bytes <= s.window {
		return
	}
	s.window = bytes
	stalled := s.stalled
	s.stalled = nil
	for _, k := range stalled {
		k.stalled = false
		k.ranks()
		if k.state != over {
			r.wake(k.c)
		}
	}
}
