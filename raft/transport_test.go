package raft

import (
	"net"
	"testing"
	"time"

	hraft "github.com/hashicorp/raft"
)

// A heartbeat arrives on the normal RPC channel even if Raft has set a handler. On the fast path it could change the
// term during an append (hashicorp/raft#695).
func TestHeartbeatsTakeNoFastPath(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	open := func(l net.Listener) *hraft.NetworkTransport {
		nt := hraft.NewNetworkTransport(tcpLayer{l}, 1, 10*time.Second, nil)
		t.Cleanup(func() { _ = nt.Close() })
		return nt
	}
	follower := &transport{NetworkTransport: open(l)}
	var raftTransport hraft.Transport = follower
	raftTransport.SetHeartbeatHandler(func(rpc hraft.RPC) {
		t.Error("the heartbeat took the fast path")
		rpc.Respond(&hraft.AppendEntriesResponse{}, nil)
	})
	other, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	leader := open(other)
	done := make(chan error, 1)
	heartbeat := &hraft.AppendEntriesRequest{
		RPCHeader: hraft.RPCHeader{ProtocolVersion: 3, Addr: []byte("l"), ID: []byte("l")}, Term: 7,
	}
	go func() {
		var resp hraft.AppendEntriesResponse
		done <- leader.AppendEntries("f", hraft.ServerAddress(l.Addr().String()), heartbeat, &resp)
	}()
	select {
	case rpc := <-follower.NetworkTransport.Consumer():
		if got, ok := rpc.Command.(*hraft.AppendEntriesRequest); !ok || got.Term != 7 {
			t.Errorf("unexpected RPC %#v", rpc.Command)
		}
		rpc.Respond(&hraft.AppendEntriesResponse{}, nil)
		if err := await(t, "the response", done); err != nil {
			t.Error(err)
		}
	case err := <-done:
		t.Errorf("the heartbeat completed without reaching the consumer: %v", err)
	}
}

// tcpLayer is a plain hraft.StreamLayer.
type tcpLayer struct{ net.Listener }

func (tcpLayer) Dial(to hraft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	return net.DialTimeout("tcp", string(to), timeout)
}
