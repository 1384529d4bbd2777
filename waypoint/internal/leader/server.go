package leader

import (
	"github.com/posthouse/posthouse/waypoint/internal/leader/ingest"
	"github.com/posthouse/posthouse/waypoint/internal/leader/peer"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// session is the connection between this leader and one router, together with the state of the router's publishes and links.
type session struct {
	*peer.Session
	stream *ingest.Stream
	links  sessionLinks
}

// server implements rpc.Server. It runs on the sessions' goroutines, and posts each event to the loop (the goroutine that owns
// leaderState).
type server struct{ state *leaderState }

func (v *server) Opened(s *rpc.Session, hello *pb.Hello) { s.Data = v.open(s, hello) }

func (v *server) Received(s *rpc.Session, messages []rpc.Message) {
	v.receive(s.Data.(*session), messages)
}

func (v *server) Closed(s *rpc.Session, _ error) { v.close(s.Data.(*session)) }

func (v *server) open(conn peer.Conn, hello *pb.Hello) *session {
	s := new(session)
	id := peer.RouterID{Router: hello.Router, Incarnation: hello.Incarnation}
	s.Session = v.state.sessions.NewSession(conn, id, func() { v.state.sessionClosed(s) })
	s.stream = ingest.NewStream(s.Session, sessionDeliveries{v.state.settlements, s})
	s.links.byKey = map[linkKey]*link{}
	s.links.prefixes = map[linkKey]*pb.AttachPrefix{}
	v.state.epoch.Post(func() {
		if v.state.sessions.Add(s.Session, hello.Term) {
			v.state.ingest.OpenStream(s.stream, hello.Stream)
		}
	})
	return s
}

func (v *server) receive(s *session, messages []rpc.Message) {
	if s.stream.Charge(messages) > v.state.cfg.InboxBytes {
		// The router has sent more publishes than its flow control allows. Abort the session before the queued publishes exhaust
		// this node's memory.
		s.Abort("too many queued publishes")
		v.close(s)
		return
	}
	v.state.epoch.Post(func() { v.state.receive(s, messages) })
}

func (v *server) close(s *session) {
	v.state.epoch.Post(func() { v.state.sessions.Remove(s.Session) })
}
