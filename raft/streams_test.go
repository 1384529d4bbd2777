package raft

import (
	"errors"
	"net"
	"testing"
)

// Suspension and disconnection are independent: ending one does not end the other.
func TestStreamsSuspendAndDisconnect(t *testing.T) {
	other := errors.New("removed")
	s := newStreams()
	tryAdd := func() error {
		a, b := net.Pipe()
		defer b.Close()
		st, err := s.add(a, false)
		if err == nil {
			_ = st.Close()
		}
		return err
	}
	for _, step := range []struct {
		do   func()
		want error
	}{
		{func() {}, nil},
		{s.suspend, errStalled},
		{func() { s.disconnect(other) }, other},
		{s.unsuspend, other},
		{s.suspend, other},
		{s.resume, errStalled},
		{s.unsuspend, nil},
	} {
		step.do()
		if err := tryAdd(); err != step.want || s.err() != step.want {
			t.Errorf("%v, want %v", err, step.want)
		}
	}
}

// Suspending closes the connection for the peer too.
func TestStreamsSuspendClosesConnections(t *testing.T) {
	s := newStreams()
	a, b := net.Pipe()
	if _, err := s.add(a, false); err != nil {
		t.Fatal(err)
	}
	s.suspend()
	if _, err := b.Read(make([]byte, 1)); err == nil {
		t.Error("read from a suspended stream succeeded")
	}
}
