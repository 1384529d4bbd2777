// Package peer manages the leader's sessions with routers, and checks the routers' permissions.
//
// A router has at most one open session. Sending to a closed session does nothing, so callers need not check. Messages are
// buffered until Table.Flush. All methods must be called on the leader's loop, unless their comments say otherwise.
//
// # Terms
//
// As in package leader, an epoch is one period of leadership of a shard, and the loop is the leader's main goroutine.
//
//   - session: the connection between this leader and one process of a router (Session). It is not an AMQP session.
//   - welcomed: the leader has completed the session's handshake with a Welcome, which says where the router's publishes resume.
//   - reset: to close a session, so that the router opens a new session and both sides resynchronize (Session.Reset).
//   - restricted: the router is not a cluster member, so its grant (its permissions) is checked for each publish and link.
//   - exception: a publish that an acknowledgment lists separately, because the publish was refused or matched no subscription.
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

// Session is the leader's connection with one router, over which the router publishes and receives stored messages.
type Session struct {
	RouterID
	Welcomed   bool // SendWelcome has been called; callers must not set it
	Reattached bool // the router has sent an attach for each of its links (pb.ReattachDone); set by the caller
	Closed     bool // the session has ended; callers must not set it

	conn       Conn
	table      *Table
	onClose    func()
	restricted bool      // the router is not a cluster member, so its permissions are checked
	lastDenial time.Time // when the last denial was written to the audit log
	unflushed  bool      // the session is in Table.unflushed
}

// Config holds the dependencies of the Table for one epoch of leadership. All fields are required.
type Config struct {
	Term    uint64 // this leader's Raft term
	Guard   *auth.Guard
	Machine *shard.Machine
	Log     *slog.Logger
}

// Table holds the open sessions, at most one per router. A router's new session replaces the previous session.
type Table struct {
	cfg Config

	byRouter  map[string]*Session
	unflushed []*Session // sessions with buffered messages
}

// NewTable returns an empty table.
func NewTable(cfg Config) *Table {
	return &Table{cfg: cfg, byRouter: map[string]*Session{}}
}

// NewSession returns a session that is not in the table yet. It is safe to call off the loop. onClose is called when the session
// is reset or removed, but not when Add refuses the session or the epoch ends.
func (t *Table) NewSession(conn Conn, id RouterID, onClose func()) *Session {
	return &Session{RouterID: id, conn: conn, table: t, onClose: onClose, restricted: !t.cfg.Guard.Trusts(id.Router)}
}

// Find returns a router's open session, whichever process of the router it belongs to, or nil.
func (t *Table) Find(router string) *Session { return t.byRouter[router] }

// Add registers a new session, or refuses the session and returns false. term is the highest Raft term that the router has seen.
func (t *Table) Add(s *Session, term uint64) bool {
	switch old := t.byRouter[s.Router]; {
	case term > t.cfg.Term:
		// The router has seen a later term, so this leader has been deposed but has not noticed yet.
		s.conn.Refuse("")
		s.Closed = true
		return false
	case old != nil && old.Incarnation > s.Incarnation:
		// The session comes from an old process of the router, and must not displace the session of the newer process.
		s.conn.Close("a newer incarnation of this router is connected")
		s.Closed = true
		return false
	case old != nil:
		// The router has reconnected or restarted before this leader noticed the end of the old session.
		old.Reset("replaced by a newer session")
	}
	t.byRouter[s.Router] = s
	return true
}

// Remove marks a session whose transport has ended as closed, removes it from the table, and calls its onClose. A second call
// does nothing.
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

// Flush writes out the messages that were buffered during this iteration of the loop.
func (t *Table) Flush() {
	for _, s := range t.unflushed {
		s.unflushed = false
		s.conn.Flush()
	}
	t.unflushed = queue.Emptied(t.unflushed)
}

// Reset closes the session. The router then opens a new session, in which both sides resynchronize.
func (s *Session) Reset(reason string) {
	if s.Closed {
		return
	}
	s.table.cfg.Log.Debug("session reset", "node", s.conn.Node(), "router", s.Router, "reason", reason)
	s.conn.Close(reason)
	s.table.Remove(s)
}

// Abort closes the transport. It is safe to call off the loop. The loop must then call Table.Remove.
func (s *Session) Abort(reason string) { s.conn.Close(reason) }

// SendNow sends and flushes a message, so that the message arrives even if the session is about to be reset.
func (s *Session) SendNow(m rpc.Message) {
	s.conn.Send(m)
	s.conn.Flush()
}

// Send buffers a message until Table.Flush, at the end of the loop's iteration.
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

// These limits bound the lists in the protocol messages to a router, so that no message exceeds rpc.MaxPacketBytes. A larger
// message would end the session, and the router could never recover, because the next session would start with the same message.
const (
	maxListBytes       = rpc.BatchBytes
	maxWelcomeBytes    = 1 << 20 // Beyond this size, the refusals in a Welcome omit their subscription names.
	MaxOutcomeAckItems = 4096
)

// SendWelcome completes the handshake. A Welcome lists the router's earlier publishes that were refused. A Welcome can neither be
// split nor leave out a refusal. So once the refusals add up to more than maxWelcomeBytes, SendWelcome shortens the remaining
// refusals by omitting the subscription's name.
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

// SendPublishAck sends ack, which acknowledges all publishes up to ack.Through as stored, apart from the listed exceptions
// (publishes that were refused or matched no subscription). If the exceptions exceed maxListBytes, ack is split into several
// messages.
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
			// Acknowledge only up to the last exception in this message. With a higher Through, the router would treat the
			// publishes whose exceptions are not sent yet as accepted.
			s.Send(&rpc.PublishAck{Through: x.StreamSeq, Exceptions: ack.Exceptions[from : i+1]})
			from = i + 1
			size = 0
		}
	}
	s.Send(&rpc.PublishAck{Through: ack.Through, Exceptions: ack.Exceptions[from:]})
}

// SendOutcomeAck sends ack, split into messages of at most MaxOutcomeAckItems items.
func (s *Session) SendOutcomeAck(ack *rpc.OutcomeAck) {
	for len(ack.Items) > MaxOutcomeAckItems {
		s.Send(&rpc.OutcomeAck{Sub: ack.Sub, Gen: ack.Gen, Items: ack.Items[:MaxOutcomeAckItems]})
		ack.Items = ack.Items[MaxOutcomeAckItems:]
	}
	s.Send(ack)
}
