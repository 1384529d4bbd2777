package raft

import (
	"crypto/tls"
	"errors"
	"net"
	"sync"
)

// streams tracks all connections of one group, in both directions, so that they can be closed together. That is the
// only way to depose a leader with a hung disk, which keeps sending heartbeats (hashicorp/raft#503).
type streams struct {
	mu        sync.Mutex
	open      map[*stream]struct{}
	refusal   error // why new streams are refused, or nil
	suspended bool  // the watchdog refuses new streams, independently of refusal

	served sync.WaitGroup // open streams that have a serving goroutine
}

// stream is one connection of a group. Its user must close it; disconnect closes only the underlying connection.
type stream struct {
	net.Conn
	owner  *streams
	served bool
	once   sync.Once
}

var errDisconnected = errors.New("the replica is disconnected")

func newStreams() *streams { return &streams{open: map[*stream]struct{}{}} }

// add registers a connection, or closes it and returns an error. If served is set, wait waits until it is closed.
func (s *streams) add(c net.Conn, served bool) (*stream, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.errLocked(); err != nil {
		go c.Close() // closing a TLS connection can block
		return nil, err
	}
	st := &stream{Conn: c, owner: s, served: served}
	s.open[st] = struct{}{}
	if served {
		s.served.Add(1)
	}
	return st, nil
}

// err returns the reason why new streams are refused, or nil.
func (s *streams) err() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.errLocked()
}

func (s *streams) errLocked() error {
	if s.refusal == nil && s.suspended {
		return errStalled
	}
	return s.refusal
}

// disconnect closes all streams and refuses new ones until resume.
func (s *streams) disconnect(reason error) {
	s.mu.Lock()
	s.refusal = reason
	s.abortAndUnlock()
}

func (s *streams) resume() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.refusal = nil
}

// suspend closes all streams and refuses new ones until unsuspend, regardless of disconnect and resume.
func (s *streams) suspend() {
	s.mu.Lock()
	s.suspended = true
	s.abortAndUnlock()
}

func (s *streams) unsuspend() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.suspended = false
}

func (s *streams) abortAndUnlock() {
	broken := make([]net.Conn, 0, len(s.open))
	for st := range s.open {
		broken = append(broken, st.Conn)
		if !st.served {
			delete(s.open, st) // the transport may never use this pooled connection again
		}
	}
	s.mu.Unlock()
	for _, c := range broken {
		abortConn(c)
	}
}

// abortConn closes a connection without the TLS close alert, which could block on an unresponsive peer.
func abortConn(c net.Conn) {
	if t, ok := c.(*tls.Conn); ok {
		c = t.NetConn()
	}
	_ = c.Close()
}

// wait blocks until all served streams are closed. Call disconnect first.
func (s *streams) wait() { s.served.Wait() }

func (st *stream) Close() error {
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
