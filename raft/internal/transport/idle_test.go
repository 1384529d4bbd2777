package transport

import (
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"
)

func TestG07IdleConnectionsToARemovedReplicaAreClosed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		transport := New(t.Context(), nil, Config{HeartbeatTimeout: time.Second})
		near, far := net.Pipe()
		transport.noteResponse("removed")
		transport.release("removed", newRPCConn(near))

		for range time.Minute / time.Second {
			time.Sleep(time.Second)
			transport.noteResponse("member")
		}
		_ = far.SetReadDeadline(time.Now().Add(time.Second)) // it fails if near is closed
		if _, err := far.Read(make([]byte, 1)); err != io.EOF {
			t.Errorf("got %v, want the connection closed", err)
		}
	})
}
