package raft

import (
	"bytes"
	"errors"
	"testing"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/fixture"
	"github.com/posthouse/posthouse/raft/internal/raftstore"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// Any envelope or position that parses encodes to the same bytes.
func FuzzEnvelope(f *testing.F) {
	f.Add(envelope{1, 2, -3, entryCommand}.append(nil))
	f.Add([]byte{})
	f.Add([]byte{2})
	f.Fuzz(func(t *testing.T, b []byte) {
		testenv.LimitCost(t, len(b))
		e, err := parseEnvelope(b)
		if err == nil && !bytes.Equal(e.append(nil), b) {
			t.Fatalf("%x is read as %+v", b, e)
		}
		if e.kind != entryCommand {
			return // positions do not store this flag
		}
		p, perr := parsePosition(b)
		if (err == nil) != (perr == nil) || (err == nil && !bytes.Equal(p.append(nil), b)) {
			t.Fatalf("%x is read as position %+v, %v", b, p, perr)
		}
		if err == nil && p.next(e).clock < p.clock {
			t.Fatal("time went backwards")
		}
	})
}

// An RPC with an invalid configuration is refused before Raft can store it and panic.
func TestUnreadableConfigurationIsRefused(t *testing.T) {
	entry := func(k hraft.LogType, data []byte) *hraft.AppendEntriesRequest {
		return &hraft.AppendEntriesRequest{Entries: []*hraft.Log{{Index: 1, Type: hraft.LogNoop}, {Index: 2, Type: k, Data: data}}}
	}
	for _, req := range []*hraft.AppendEntriesRequest{entry(hraft.LogCommand, []byte{0xc1}),
		entry(hraft.LogConfiguration, hraft.EncodeConfiguration(hraft.Configuration{}))} {
		if err := validateAppend(req); err != nil {
			t.Errorf("%s: %v", req.Entries[1].Type, err)
		}
	}
	responses := make(chan hraft.RPCResponse, 1)
	inst := &instance{group: &Group{}}
	for _, command := range []any{entry(hraft.LogConfiguration, []byte{0xc1}), &hraft.InstallSnapshotRequest{Configuration: []byte{0xc1}}} {
		if inst.Admit(hraft.RPC{Command: command, RespChan: responses}) {
			t.Errorf("%T was admitted", command)
			continue
		}
		if a := fixture.Await(t, "the response", responses); !errors.Is(a.Error, raftstore.ErrConfiguration) {
			t.Errorf("%T: %v", command, a.Error)
		}
	}
}
