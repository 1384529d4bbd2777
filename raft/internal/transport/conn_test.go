package transport

import (
	"bytes"
	"errors"
	"net"
	"reflect"
	"testing"
	"time"

	hraft "github.com/hashicorp/raft"
)

// Every request and response arrives unchanged, and none has values left over from the previous one.
func TestRequestsAndResponsesArriveUnchanged(t *testing.T) {
	a, b := net.Pipe()
	defer a.Close()
	client, server := newRPCConn(a), newRPCConn(b)
	header := hraft.RPCHeader{ProtocolVersion: 3, ID: []byte("a"), Addr: []byte("a")}
	entries := &hraft.AppendEntriesRequest{RPCHeader: header, Term: 7, PrevLogEntry: 1, Entries: []*hraft.Log{
		{Index: 2, Term: 7, Data: bytes.Repeat([]byte("large"), 100_000), Extensions: []byte{1},
			AppendedAt: time.Unix(1, 2).UTC()},
		{Index: 3, Term: 7, Type: hraft.LogNoop, Data: []byte{}},
		{Index: 4, Term: 7, Data: []byte("small")},
	}}
	heartbeat := &hraft.AppendEntriesRequest{RPCHeader: header, Term: 7}
	vote := &hraft.RequestVoteRequest{RPCHeader: header, Term: 8, LastLogIndex: 4, LeadershipTransfer: true}
	preVote := &hraft.RequestPreVoteRequest{RPCHeader: header, Term: 9, LastLogTerm: 7}
	snapshot := &hraft.InstallSnapshotRequest{RPCHeader: header, LastLogIndex: 4, Configuration: []byte{1}}
	timeout := &hraft.TimeoutNowRequest{RPCHeader: header}
	success := rpcResponse{
		Append:     hraft.AppendEntriesResponse{Term: 7, LastLog: 4, Success: true},
		Vote:       hraft.RequestVoteResponse{Term: 8, Granted: true},
		PreVote:    hraft.RequestPreVoteResponse{Term: 9, Granted: true},
		Snapshot:   hraft.InstallSnapshotResponse{Term: 7, Success: true},
		TimeoutNow: hraft.TimeoutNowResponse{RPCHeader: header},
	}
	for _, c := range []struct {
		req               rpcRequest
		command, response any
		err               error
		want              rpcResponse
	}{
		{rpcRequest{Append: entries}, entries, &success.Append, nil, rpcResponse{Append: success.Append}},
		{rpcRequest{Append: heartbeat}, heartbeat, &hraft.AppendEntriesResponse{}, nil, rpcResponse{}},
		{rpcRequest{Append: entries}, entries, &success.Append, errors.New("full"), rpcResponse{Error: "full"}},
		{rpcRequest{Vote: vote}, vote, &success.Vote, nil, rpcResponse{Vote: success.Vote}},
		{rpcRequest{PreVote: preVote}, preVote, &success.PreVote, nil, rpcResponse{PreVote: success.PreVote}},
		{rpcRequest{Snapshot: snapshot}, snapshot, &success.Snapshot, nil, rpcResponse{Snapshot: success.Snapshot}},
		{rpcRequest{TimeoutNow: timeout}, timeout, &success.TimeoutNow, nil, rpcResponse{TimeoutNow: success.TimeoutNow}},
	} {
		received := make(chan any, 1)
		go func() {
			command, err := server.readRequest()
			if err != nil || server.writeResponse(hraft.RPCResponse{Response: c.response, Error: c.err}, Reach{}) != nil {
				_ = server.Close()
			}
			received <- command
		}()
		if got, err := client.call(c.req); err != nil || !reflect.DeepEqual(got, c.want) {
			t.Fatalf("%T: response %+v, %v; want %+v", c.command, got, err, c.want)
		}
		if got := <-received; !reflect.DeepEqual(got, c.command) {
			t.Errorf("%T arrived changed", c.command)
		}
	}
}
