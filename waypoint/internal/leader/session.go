package leader

import (
	"log/slog"
	"time"

	"github.com/posthouse/posthouse/router/auth"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Session is the transport of a session. *rpc.Session implements it.
type Session interface {
	Node() string
	Send(rpc.Message)
	Flush()
	Refuse(leader string)
	Close(reason string)
}

// routerID identifies one process of a router.
type routerID struct {
	router      string
	incarnation uint64
}

// peerSession is a session with one router's waypoint client.
type peerSession struct {
	routerID
	welcomed   bool // sendWelcome has been called; read-only
	reattached bool // the router has reattached all of its links; the caller sets it
	closed     bool // read-only

	conn       Session
	table      *sessionTable
	onClose    func()
	restricted bool      // the router is limited by a grant
	lastDenial time.Time // of the last audit record
	unflushed  bool      // in sessionTable.unflushed
}

// sessionConfig is what the sessions of one epoch need. All fields are required.
type sessionConfig struct {
	Term    uint64 // of this leader
	Guard   *auth.Guard
	Machine *shard.Machine
	Log     *slog.Logger
}

// sessionTable holds the open sessions. A router has at most one, and a newer session replaces an older one.
type sessionTable struct {
	cfg sessionConfig

	byRouter  map[string]*peerSession
	unflushed []*peerSession // have buffered messages
}

// newSessionTable returns an empty table.
func newSessionTable(cfg sessionConfig) *sessionTable {
	return &sessionTable{cfg: cfg, byRouter: map[string]*peerSession{}}
}

// newSession returns a session that is not in the table yet. It is safe to call off the loop. onClose is called when the
// session is reset or removed, but not when add refuses it or the epoch ends.
func (t *sessionTable) newSession(conn Session, id routerID, onClose func()) *peerSession {
	return &peerSession{routerID: id, conn: conn, table: t, onClose: onClose, restricted: !t.cfg.Guard.Trusts(id.router)}
}

func (t *sessionTable) len() int { return len(t.byRouter) }

// find returns the session of any incarnation of a router, or nil.
func (t *sessionTable) find(router string) *peerSession { return t.byRouter[router] }

// add registers a new session, or refuses it and returns false. term is the highest term that its client has seen.
func (t *sessionTable) add(s *peerSession, term uint64) bool {
	switch old := t.byRouter[s.router]; {
	case term > t.cfg.Term:
		// The client has seen a later leader, so this one is deposed and does not know it yet.
		s.conn.Refuse("")
		s.closed = true
		return false
	case old != nil && old.incarnation > s.incarnation:
		// The session comes from a process that has been replaced. It must not displace its successor.
		s.conn.Close("a newer incarnation of this router is connected")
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
func (t *sessionTable) remove(s *peerSession) {
	if s.closed {
		return
	}
	s.closed = true
	if t.byRouter[s.router] == s {
		delete(t.byRouter, s.router)
	}
	s.onClose()
}

// closeAll closes all sessions at the end of the epoch.
func (t *sessionTable) closeAll(reason string) {
	for _, s := range t.byRouter {
		s.closed = true
		s.conn.Close(reason)
	}
}

// broadcast sends m to every session that has been welcomed.
func (t *sessionTable) broadcast(m rpc.Message) {
	for _, s := range t.byRouter {
		if s.welcomed {
			s.send(m)
		}
	}
}

// flush writes out what was sent in this iteration of the loop.
func (t *sessionTable) flush() {
	for _, s := range t.unflushed {
		s.unflushed = false
		s.conn.Flush()
	}
	t.unflushed = emptied(t.unflushed)
}

// reset closes the session. Its client opens a new one, in which both sides resynchronize.
func (s *peerSession) reset(reason string) {
	if s.closed {
		return
	}
	s.table.cfg.Log.Debug("session reset", "node", s.conn.Node(), "router", s.router, "reason", reason)
	s.conn.Close(reason)
	s.table.remove(s)
}

// abort closes the transport. It is safe to call off the loop, which must then remove the session.
func (s *peerSession) abort(reason string) { s.conn.Close(reason) }

// sendNow writes a message out at once, so that it arrives although the session is about to be reset.
func (s *peerSession) sendNow(m rpc.Message) {
	s.conn.Send(m)
	s.conn.Flush()
}

// send buffers a message until the end of the iteration.
func (s *peerSession) send(m rpc.Message) {
	if s.closed {
		return
	}
	s.conn.Send(m)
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

// sendWelcome completes the handshake. A Welcome must list all refusals, so beyond maxWelcomeBytes they lose the name
// of their subscription instead.
func (s *peerSession) sendWelcome(w *pb.Welcome) {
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
func (s *peerSession) sendPublishAck(ack *rpc.PublishAck) {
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
func (s *peerSession) sendOutcomeAck(ack *rpc.OutcomeAck) {
	for len(ack.Items) > maxOutcomeAckItems {
		s.send(&rpc.OutcomeAck{Sub: ack.Sub, Gen: ack.Gen, Items: ack.Items[:maxOutcomeAckItems]})
		ack.Items = ack.Items[maxOutcomeAckItems:]
	}
	s.send(ack)
}
