package stream

import (
	"errors"
	"net"
	"testing"
)

// Suspension and disconnection are independent: ending one does not end the other.
func TestSuspensionAndDisconnectionAreIndependent(t *testing.T) {
	other := errors.New("removed")
	s := NewSet()
	tryAdd := func() error {
		a, b := net.Pipe()
		defer b.Close()
		st, err := s.Add(a, false)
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
		{s.Suspend, errStalled},
		{func() { s.Disconnect(other) }, other},
		{s.Unsuspend, other},
		{s.Suspend, other},
		{s.Resume, errStalled},
		{s.Unsuspend, nil},
	} {
		step.do()
		if err := tryAdd(); err != step.want || s.Err() != step.want {
			t.Errorf("%v, want %v", err, step.want)
		}
	}
}

// Suspending closes the connection for the peer too.
func TestStreamsSuspendClosesConnections(t *testing.T) {
	s := NewSet()
	a, b := net.Pipe()
	if _, err := s.Add(a, false); err != nil {
		t.Fatal(err)
	}
	s.Suspend()
	if _, err := b.Read(make([]byte, 1)); err == nil {
		t.Error("read from a suspended stream succeeded")
	}
}
