// Package peer has the leader's sessions with routers, and checks what those routers may do.
//
// A router has at most one open session. Sending to a closed session does nothing, so callers need not check. Messages are
// buffered until Table.Flush. All methods belong to the loop, unless their comments say otherwise.
package peer

import (
	"log/slog"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/pressure"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Conn is the transport of a session. *rpc.Session implements it.
type Conn interface {
	Node() string
	Send(rpc.Message)
	Flush()
	Refuse(leader string)
	Close(reason string)
}

// RouterID identifies one process of a router.
type RouterID struct {
	Router      string
	Incarnation uint64
}

// Session is a session with one router's store client.
type Session struct {
	RouterID
	Welcomed   bool // SendWelcome has been called; read-only
	Reattached bool // the router has reattached all of its links; the caller sets it
	Closed     bool // read-only

	conn       Conn
	table      *Table
	onClose    func()
	restricted bool      // the router is limited by a grant
	lastDenial time.Time // of the last audit record
	unflushed  bool      // in Table.unflushed
}

// Config is what the sessions of one epoch need. All fields are required.
type Config struct {
	Term    uint64 // of this leader
	Guard   *auth.Guard
	Machine *shard.Machine
	Log     *slog.Logger
}

// Table holds the open sessions. A router has at most one, and a newer session replaces an older one.
type Table struct {
	cfg Config

	byRouter  map[string]*Session
	unflushed []*Session // have buffered messages
}

// NewTable returns an empty table.
func NewTable(cfg Config) *Table {
	return &Table{cfg: cfg, byRouter: map[string]*Session{}}
}

// NewSession returns a session that is not in the table yet. It is safe to call off the loop. onClose is called when the
// session is reset or removed, but not when add refuses it or the epoch ends.
func (t *Table) NewSession(conn Conn, id RouterID, onClose func()) *Session {
	return &Session{RouterID: id, conn: conn, table: t, onClose: onClose, restricted: !t.cfg.Guard.Trusts(id.Router)}
}

// Find returns the session of any incarnation of a router, or nil.
func (t *Table) Find(router string) *Session { return t.byRouter[router] }

// Add registers a new session, or refuses it and returns false. term is the highest term that its client has seen.
func (t *Table) Add(s *Session, term uint64) bool {
	switch old := t.byRouter[s.Router]; {
	case term > t.cfg.Term:
		// The client has seen a later leader, so this one is deposed and does not know it yet.
		s.conn.Refuse("")
		s.Closed = true
		return false
	case old != nil && old.Incarnation > s.Incarnation:
		// The session comes from a process that has been replaced. It must not displace its successor.
		s.conn.Close("a newer incarnation of this router is connected")
		s.Closed = true
		return false
	case old != nil:
		// The router has reconnected or restarted before this leader noticed the end of its session.
		old.Reset("replaced by a newer session")
	}
	t.byRouter[s.Router] = s
	return true
}

// Remove forgets a session that has been closed.
func (t *Table) Remove(s *Session) {
	if s.Closed {
		return
	}
	s.Closed = true
	if t.byRouter[s.Router] == s {
		delete(t.byRouter, s.Router)
	}
	s.onClose()
}

// CloseAll closes all sessions at the end of the epoch.
func (t *Table) CloseAll(reason string) {
	for _, s := range t.byRouter {
		s.Closed = true
		s.conn.Close(reason)
	}
}

// Broadcast sends m to every session that has been welcomed.
func (t *Table) Broadcast(m rpc.Message) {
	for _, s := range t.byRouter {
		if s.Welcomed {
			s.Send(m)
		}
	}
}

// Flush writes out what was sent in this iteration of the loop.
func (t *Table) Flush() {
	for _, s := range t.unflushed {
		s.unflushed = false
		s.conn.Flush()
	}
	t.unflushed = queue.Emptied(t.unflushed)
}

// Reset closes the session. Its client opens a new one, in which both sides resynchronize.
func (s *Session) Reset(reason string) {
	if s.Closed {
		return
	}
	s.table.cfg.Log.Debug("session reset", "node", s.conn.Node(), "router", s.Router, "reason", reason)
	s.conn.Close(reason)
	s.table.Remove(s)
}

// Abort closes the transport. It is safe to call off the loop, which must then remove the session.
func (s *Session) Abort(reason string) { s.conn.Close(reason) }

// SendNow writes a message out at once, so that it arrives although the session is about to be reset.
func (s *Session) SendNow(m rpc.Message) {
	s.conn.Send(m)
	s.conn.Flush()
}

// Send buffers a message until the end of the iteration.
func (s *Session) Send(m rpc.Message) {
	if s.Closed {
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
	MaxOutcomeAckItems = 4096
)

// SendWelcome completes the handshake. A Welcome must list all refusals, so beyond maxWelcomeBytes they lose the name
// of their subscription instead.
func (s *Session) SendWelcome(w *pb.Welcome) {
	size := 0
	for i := range w.Refused {
		size += pressure.RefusalBytes(w.Refused[i].Refusal)
		if size > maxWelcomeBytes {
			w.Refused[i].Refusal.Subscription = ""
		}
	}
	s.Welcomed = true
	s.Send(w)
}

// SendPublishAck sends ack in as many messages as its exceptions need.
func (s *Session) SendPublishAck(ack *rpc.PublishAck) {
	from := 0 // the first exception that is not sent yet
	size := 0
	for i := range ack.Exceptions {
		x := &ack.Exceptions[i]
		size += 16
		if x.Refusal != nil {
			size += pressure.RefusalBytes(x.Refusal)
		}
		if size >= maxListBytes && i+1 < len(ack.Exceptions) {
			// A partial ack must end at its last exception. Otherwise the client would take the later ones for
			// accepted.
			s.Send(&rpc.PublishAck{Through: x.StreamSeq, Exceptions: ack.Exceptions[from : i+1]})
			from = i + 1
			size = 0
		}
	}
	s.Send(&rpc.PublishAck{Through: ack.Through, Exceptions: ack.Exceptions[from:]})
}

// SendOutcomeAck sends ack in as many messages as its items need.
func (s *Session) SendOutcomeAck(ack *rpc.OutcomeAck) {
	for len(ack.Items) > MaxOutcomeAckItems {
		s.Send(&rpc.OutcomeAck{Sub: ack.Sub, Gen: ack.Gen, Items: ack.Items[:MaxOutcomeAckItems]})
		ack.Items = ack.Items[MaxOutcomeAckItems:]
	}
	s.Send(ack)
}
