package endpoint

import (
	"sync/atomic"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/queue"
)

// A connection charges the user's account for the memory that the peer makes the engine retain, so that no user can starve
// another of memory (G15).
//
// Each connection, session and link records its charges in a struct of the type holding. The charge is taken before the object is
// created, and released when the engine forgets the object. For a link, that happens only after both sides have detached.
//
// Sessions and links are charged to the quota account.ConnectionMemory, and refused when that quota is used up. Even a refused
// session or link uses memory until the peer ends it, so that memory is charged to a second quota, account.Buffers. If
// account.Buffers has no room either, the connection is closed.

// Estimated memory use in bytes, not counting the frames retained from the peer.
const (
	connOverhead    = 26 << 10 // two goroutine stacks, a small read buffer, and the Handler's state
	tlsOverhead     = 32 << 10 // the TLS record buffers, which grow and never shrink
	sessionOverhead = 1 << 10
	linkOverhead    = 1 << 10

	// Tables and maps do not shrink, so their slots and entries stay charged after a link or session has ended.
	slotSize  = 12  // per slot of a table indexed by the peer's channel or handle
	entrySize = 128 // per entry in the maps of links
)

// accountCharges records what a connection has charged, and to which account. It is guarded by Conn.mu.
type accountCharges struct {
	account *account.Account // the user's account, or nil before SetAccount
	// The same account once LimitBuffers has been called, and nil before. May be read without the lock.
	buffers     atomic.Pointer[account.Account]
	held        holding // the charges of the connection itself
	attachBytes int64   // bytes of retained open, begin and attach frames
}

// releaseChargeLocked releases the charges of h. If Receiver.Pin is keeping h's object alive, h.memory stays charged until the
// last Unpin.
func (a *accountCharges) releaseChargeLocked(h *holding) {
	a.buffers.Load().Release(account.Buffers, uint64(h.buffers))
	h.buffers = 0
	h.releaseOnUnpin = h.pins > 0
	if !h.releaseOnUnpin {
		a.account.Release(account.ConnectionMemory, uint64(h.memory))
		h.memory = 0
	}
}

// A holding records the bytes that a connection, session or link has charged to the user's account.
type holding struct {
	memory  int64 // charged to account.ConnectionMemory
	buffers int64 // charged to account.Buffers

	pins           int32 // calls of Receiver.Pin without a matching Unpin
	releaseOnUnpin bool  // the object has ended; release its charge when pins reaches zero
}

// Pin keeps the link, its session and its connection charged to the account until Unpin, even after they have ended. A Handler
// that may refer to the link after Handler.Detached must call Pin while the link is attached.
func (r *Receiver) Pin() { r.addPins(1) }

// Unpin undoes Pin.
func (r *Receiver) Unpin() { r.addPins(-1) }

func (r *Receiver) addPins(n int32) {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, h := range []*holding{&r.held, &r.session.held, &c.charges.held} {
		h.pins += n
		if h.releaseOnUnpin {
			c.charges.releaseChargeLocked(h)
		}
	}
}

// SetAccount charges the memory of the connection, including sessions and links, to a. The error is an *account.Refusal. Call
// SetAccount in Handler.Opened.
func (c *Conn) SetAccount(a *account.Account) error {
	size := int64(connOverhead)
	if c.tlsState() != nil {
		size += tlsOverhead
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	size += c.charges.attachBytes
	if err := a.Take(account.ConnectionMemory, uint64(size)); err != nil {
		return err
	}
	c.charges.account = a
	c.charges.held = holding{memory: size}
	return nil
}

// Account returns the argument of SetAccount, or nil. The result does not change after Handler.Opened.
func (c *Conn) Account() *account.Account { return c.charges.account }

// takeLocked charges the account for keeping an open, begin or attach frame, plus the overhead of the object that the frame
// creates. Both sizes are in bytes. If a limit is exceeded, it returns the error for the peer.
func (c *Conn) takeLocked(frame, overhead int64) *amqp.Error {
	if c.charges.attachBytes+frame > c.cfg.MaxAttachBytes {
		return amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
			"open, begin and attach frames of the connection would exceed %d bytes", c.cfg.MaxAttachBytes)
	}
	if err := c.charges.account.Take(account.ConnectionMemory, uint64(frame+overhead)); err != nil {
		return amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "%v", err)
	}
	return nil
}

// chargeRefusedLocked charges the memory that a refused session or link still uses. If the account has no room, it closes the
// connection and returns false.
func (c *Conn) chargeRefusedLocked(size int64, refusal *amqp.Error) bool {
	if c.charges.buffers.Load().Take(account.Buffers, uint64(size)) != nil {
		c.failLocked(refusal)
		return false
	}
	return true
}

// releaseAllChargesLocked releases the charges of a connection that has ended.
func (c *Conn) releaseAllChargesLocked() {
	for _, s := range c.sessions.byLocalChannel {
		if s != nil {
			s.unchargeLocked()
		}
	}
	c.charges.releaseChargeLocked(&c.charges.held)
	c.records.closeLocked()
}

// unchargeLocked releases the charges of a session and its links.
func (s *Session) unchargeLocked() {
	s.conn.charges.attachBytes -= s.size
	s.conn.charges.releaseChargeLocked(&s.held)
	s.inDispositions = dispositionRanges{}
	s.chargeDispositionsLocked()
	for _, l := range s.byHandle {
		if l != nil {
			l.unchargeLocked()
		}
	}
	// Clear the tables. A pinned link keeps the session in memory, and would otherwise keep all the session's other links too.
	s.byHandle = nil
	s.byRemote = nil
	s.remoteDetached = nil
	s.byName = nil
	s.blocked = nil
	s.dirtyLinks = queue.FIFO[*link]{}
}

// tableGrowth returns the bytes by which a table must grow to contain index.
func tableGrowth[T any](table []T, index uint32) int64 {
	return max(int64(index)+1-int64(len(table)), 0) * slotSize
}

// takeLinkLocked charges a link that the peer attaches. It returns the link's holding, or the error for the peer.
func (s *Session) takeLinkLocked(handle uint32, frame int64) (holding, *amqp.Error) {
	c := s.conn
	ofSession := tableGrowth(s.byRemote, handle)
	if len(s.byName) >= s.peakLinks {
		ofSession += entrySize
	}
	var ofConn int64
	if c.sessions.links >= c.sessions.peakLinks {
		ofConn = entrySize
	}
	if err := c.takeLocked(frame, linkOverhead+ofSession+ofConn); err != nil {
		return holding{}, err
	}
	s.peakLinks = max(s.peakLinks, len(s.byName)+1)
	c.sessions.peakLinks = max(c.sessions.peakLinks, c.sessions.links+1)
	s.held.memory += ofSession
	c.charges.held.memory += ofConn
	return holding{memory: frame + linkOverhead}, nil
}

// chargeBeginLocked charges the peer's begin frame, or returns the error with which the session must end.
func (s *Session) chargeBeginLocked(f amqp.Frame, b *amqp.Begin) *amqp.Error {
	c := s.conn
	size := max(int64(len(f.Body)), b.Footprint())
	growth := tableGrowth(c.sessions.byRemoteChannel, uint32(f.Channel))
	refusal := c.takeLocked(size, sessionOverhead+growth)
	if refusal == nil {
		s.size = size
		c.charges.attachBytes += size
		s.held.memory += size + sessionOverhead
		c.charges.held.memory += growth
		return nil
	}
	// The refused begin is retained so that the engine can respond. Drop the optional fields, because the frame's size is not
	// charged.
	b.OfferedCapabilities = nil
	b.DesiredCapabilities = nil
	b.Properties = nil
	if c.chargeRefusedLocked(sessionOverhead+growth, refusal) {
		s.held.buffers += sessionOverhead
		c.charges.held.buffers += growth
	}
	return refusal
}
