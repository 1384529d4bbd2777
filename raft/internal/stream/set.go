package stream

import (
	"crypto/tls"
	"errors"
	"net"
	"sync"
)

// Set tracks all connections of one group, in both directions, so that they can be closed together. Closing the connections is
// the only way to depose a leader with a hung disk, because such a leader keeps sending heartbeats (hashicorp/raft#503). A Set is
// safe for concurrent use.
type Set struct {
	mu        sync.Mutex
	open      map[*Conn]struct{}
	refusal   error // the reason passed to Disconnect; nil after Resume
	suspended bool  // Set by Suspend, for a stalled disk or state machine. New streams are then refused even if refusal is nil.

	served sync.WaitGroup // open streams that have a serving goroutine
}

// Conn is one connection of a group. Set.Disconnect and Set.Suspend close only the underlying connection. So if the Conn was
// added as served, its goroutine must still call Close, or Set.Wait blocks forever.
type Conn struct {
	net.Conn
	owner  *Set
	served bool
	once   sync.Once
}

var errStalled = errors.New("the group's disk or state machine has stalled")

// NewSet returns an empty set that accepts streams.
func NewSet() *Set { return &Set{open: map[*Conn]struct{}{}} }

// Add registers c. If the Set refuses new streams, Add closes c and returns the reason. served means that a goroutine serves the
// connection and will close it. Wait blocks until such connections are closed.
func (s *Set) Add(c net.Conn, served bool) (*Conn, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.errLocked(); err != nil {
		go c.Close() // closing a TLS connection can block
		return nil, err
	}
	st := &Conn{Conn: c, owner: s, served: served}
	s.open[st] = struct{}{}
	if served {
		s.served.Add(1)
	}
	return st, nil
}

// Err returns the reason why new streams are refused, or nil.
func (s *Set) Err() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.errLocked()
}

func (s *Set) errLocked() error {
	if s.refusal == nil && s.suspended {
		return errStalled
	}
	return s.refusal
}

// Disconnect closes all streams and refuses new ones until Resume.
func (s *Set) Disconnect(reason error) {
	s.mu.Lock()
	s.refusal = reason
	s.abortAndUnlock()
}

// Resume undoes Disconnect. A suspension stays in effect.
func (s *Set) Resume() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.refusal = nil
}

// Suspend closes all streams and refuses new ones until Unsuspend, regardless of Disconnect and Resume.
func (s *Set) Suspend() {
	s.mu.Lock()
	s.suspended = true
	s.abortAndUnlock()
}

// Unsuspend undoes Suspend. A disconnection stays in effect.
func (s *Set) Unsuspend() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.suspended = false
}

func (s *Set) abortAndUnlock() {
	broken := make([]net.Conn, 0, len(s.open))
	for st := range s.open {
		broken = append(broken, st.Conn)
		if !st.served {
			// Unlike a served connection, this one may sit in the transport's idle pool, where nothing calls Conn.Close. So
			// remove it from the Set here.
			delete(s.open, st)
		}
	}
	s.mu.Unlock()
	for _, c := range broken {
		Abort(c)
	}
}

// Abort closes a connection without the TLS close alert, which could block on an unresponsive peer.
func Abort(c net.Conn) {
	if t, ok := c.(*tls.Conn); ok {
		c = t.NetConn()
	}
	_ = c.Close()
}

// Wait blocks until all served streams are closed. Call Disconnect first.
func (s *Set) Wait() { s.served.Wait() }

// Close closes the connection, and removes it from the Set. Close may be called more than once.
func (st *Conn) Close() error {
	err := st.Conn.Close()
	st.once.Do(func() {
		st.owner.mu.Lock()
		defer st.owner.mu.Unlock()
		delete(st.owner.open, st)
		if st.served {
			st.owner.served.Done()
		}
	})
	return err
}
