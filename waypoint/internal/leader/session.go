package leader

import (
	"iter"
	"maps"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// server implements rpc.Server. It runs on the sessions' goroutines and posts each event to the loop.
type server struct{ state *leaderState }

func (v *server) Opened(s *rpc.Session, hello *pb.Hello) { s.Data = v.open(s, hello) }
func (v *server) Received(s *rpc.Session, messages []rpc.Message) {
	v.receive(s.Data.(*session), messages)
}
func (v *server) Closed(s *rpc.Session, _ error) { v.close(s.Data.(*session)) }

func (v *server) open(conn Session, hello *pb.Hello) *session {
	s := &session{Session: conn, table: v.state.sessions, routerID: routerID{hello.Router, hello.Incarnation}}
	s.restricted = !v.state.cfg.Guard.Trusts(hello.Router)
	s.links.byKey = map[linkKey]*link{}
	s.links.prefixes = map[linkKey]*pb.AttachPrefix{}
	s.stream.uploads = map[uint64]*upload{}
	v.state.epoch.Post(func() {
		if v.state.sessions.add(s, hello.Term) {
			v.state.ingest.openStream(s, hello.Stream)
		}
	})
	return s
}

func (v *server) receive(s *session, messages []rpc.Message) {
	if s.stream.charge(messages) > v.state.cfg.InboxBytes {
		// The client has ignored its own window. It must not be able to exhaust this node's memory.
		s.Session.Close("too many queued publishes")
		v.close(s)
		return
	}
	v.state.epoch.Post(func() { v.state.receive(s, messages) })
}

func (v *server) close(s *session) {
	v.state.epoch.Post(func() { v.state.sessions.remove(s) })
}

// session is a session with one router's waypoint client.
type session struct {
	Session
	routerID
	table *sessionTable

	restricted bool      // the router is limited by a grant
	lastDenial time.Time // of the last audit record
	welcomed   bool
	closed     bool
	unflushed  bool // in sessionTable.unflushed

	stream publishStream // owned by ingest
	links  sessionLinks  // owned by dispatch
}

// sessionTable holds the open sessions. A router has at most one, and a newer session replaces an older one.
type sessionTable struct {
	*env
	onClose func(*session)

	byRouter  map[string]*session
	unflushed []*session // have buffered messages
}

func newSessionTable(e *env, onClose func(*session)) *sessionTable {
	return &sessionTable{env: e, onClose: onClose, byRouter: map[string]*session{}}
}

func (t *sessionTable) len() int { return len(t.byRouter) }

func (t *sessionTable) all() iter.Seq[*session] { return maps.Values(t.byRouter) }

// find returns the session of any incarnation of a router, or nil.
func (t *sessionTable) find(router string) *session { return t.byRouter[router] }

// add registers a new session, or refuses it and returns false. term is the highest term that its client has seen.
func (t *sessionTable) add(s *session, term uint64) bool {
	switch old := t.byRouter[s.router]; {
	case term > t.epoch.Term():
		// The client has seen a later leader, so this one is deposed and does not know it yet.
		s.Refuse("")
		s.closed = true
		return false
	case old != nil && old.incarnation > s.incarnation:
		// The session comes from a process that has been replaced. It must not displace its successor.
		s.Session.Close("a newer incarnation of this router is connected")
		s.closed = true
		return false
	case old != nil:
		// The router has reconnected or restarted before this leader noticed the end of its session.
		old.reset("replaced by a newer session")
	}
	t.byRouter[s.router] = s
	return true
}

// remove forgets a session that has been closed.
func (t *sessionTable) remove(s *session) {
	if s.closed {
		return
	}
	s.closed = true
	if t.byRouter[s.router] == s {
		delete(t.byRouter, s.router)
	}
	t.onClose(s)
}

// closeAll closes all sessions at the end of the epoch.
func (t *sessionTable) closeAll(reason string) {
	for s := range t.all() {
		s.closed = true
		s.Session.Close(reason)
	}
}

// broadcast sends m to every session that has been welcomed.
func (t *sessionTable) broadcast(m rpc.Message) {
	for s := range t.all() {
		if s.welcomed {
			s.send(m)
		}
	}
}

// flush writes out what was sent in this iteration of the loop.
func (t *sessionTable) flush() {
	for _, s := range t.unflushed {
		s.unflushed = false
		s.Flush()
	}
	t.unflushed = emptied(t.unflushed)
}

// reset closes the session. Its client opens a new one, in which both sides resynchronize.
func (s *session) reset(reason string) {
	if s.closed {
		return
	}
	s.table.log.Debug("session reset", "node", s.Node(), "router", s.router, "reason", reason)
	s.Session.Close(reason)
	s.table.remove(s)
}

// send buffers a message until the end of the iteration.
func (s *session) send(m rpc.Message) {
	if s.closed {
		return
	}
	s.Send(m)
	if !s.unflushed {
		s.unflushed = true
		s.table.unflushed = append(s.table.unflushed, s)
	}
}

// A message above rpc.MaxPacketBytes would end the session, and the next session would start with the same message. These
// limits bound the lists in messages.
const (
	maxListBytes       = rpc.BatchBytes
	maxWelcomeBytes    = 1 << 20 // of the refusals in a Welcome that name their subscription
	maxOutcomeAckItems = 4096
)

// refusalBytes returns the approximate encoded size of a refusal.
func refusalBytes(r *pb.Refusal) int {
	return 48 + len(r.Condition) + len(r.Subscription) + len(r.Nodes)
}

// sendWelcome completes the handshake. A Welcome must list all refusals, so beyond maxWelcomeBytes they lose the name
// of their subscription instead.
func (s *session) sendWelcome(w *pb.Welcome) {
	size := 0
	for i := range w.Refused {
		size += refusalBytes(w.Refused[i].Refusal)
		if size > maxWelcomeBytes {
			w.Refused[i].Refusal.Subscription = ""
		}
	}
	s.welcomed = true
	s.send(w)
}

// sendPublishAck sends ack in as many messages as its exceptions need.
func (s *session) sendPublishAck(ack *rpc.PublishAck) {
	from := 0 // the first exception that is not sent yet
	size := 0
	for i := range ack.Exceptions {
		x := &ack.Exceptions[i]
		size += 16
		if x.Refusal != nil {
			size += refusalBytes(x.Refusal)
		}
		if size >= maxListBytes && i+1 < len(ack.Exceptions) {
			// A partial ack must end at its last exception. Otherwise the client would take the later ones for
			// accepted.
			s.send(&rpc.PublishAck{Through: x.StreamSeq, Exceptions: ack.Exceptions[from : i+1]})
			from = i + 1
			size = 0
		}
	}
	s.send(&rpc.PublishAck{Through: ack.Through, Exceptions: ack.Exceptions[from:]})
}

// sendOutcomeAck sends ack in as many messages as its items need.
func (s *session) sendOutcomeAck(ack *rpc.OutcomeAck) {
	for len(ack.Items) > maxOutcomeAckItems {
		s.send(&rpc.OutcomeAck{Sub: ack.Sub, Gen: ack.Gen, Items: ack.Items[:maxOutcomeAckItems]})
		ack.Items = ack.Items[maxOutcomeAckItems:]
	}
	s.send(ack)
}
