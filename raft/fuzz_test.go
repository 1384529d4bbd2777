package raft

import (
	"bytes"
	"errors"
	"net"
	"testing"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/fixture"
	"github.com/posthouse/posthouse/raft/internal/raftstore"
	"github.com/posthouse/posthouse/storage"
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

// Decoding a configuration never panics, and a decoded one survives a round trip.
func FuzzConfiguration(f *testing.F) {
	c := hraft.Configuration{Servers: []hraft.Server{
		{Suffrage: hraft.Voter, ID: "a/0123.0", Address: "a/0123.0"},
		{Suffrage: hraft.Nonvoter, ID: "b/4567.1", Address: "b/4567.1"},
	}}
	f.Add(hraft.EncodeConfiguration(c))
	f.Add(hraft.EncodeConfiguration(hraft.Configuration{}))
	f.Add([]byte{})
	f.Add([]byte{0x81, 0xa7, 'S', 'e', 'r', 'v', 'e', 'r', 's', 0xdd, 0xff, 0xff, 0xff, 0xff}) // four billion servers
	f.Add([]byte("\x81\xa7SeA\xf0\xdc\xb9c\x9f\xc9\xc7Hv\xff\xff\xff\xff"))                    // an extension of 3 GB
	f.Fuzz(func(t *testing.T, b []byte) {
		testenv.LimitCost(t, len(b))
		r := storage.SnapshotRecord{Index: 9, Term: 2, Version: recordVersion, Configuration: append(make([]byte, 8), b...)}
		m, err := parseRecord(r)
		if err != nil {
			if !errors.Is(err, ErrInconsistent) {
				t.Fatal(err)
			}
			return
		}
		again, err := parseRecord(makeRecord(m))
		if err != nil || len(again.Configuration.Servers) != len(m.Configuration.Servers) {
			t.Fatalf("%+v is read again as %+v, %v", m, again, err)
		}
		for i, s := range m.Configuration.Servers {
			if s != again.Configuration.Servers[i] {
				t.Fatalf("server %+v is read again as %+v", s, again.Configuration.Servers[i])
			}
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

// Transfer messages are bounded in size, and survive a round trip.
func FuzzTransferMessage(f *testing.F) {
	seed := func(k messageKind, body []byte) {
		var b bytes.Buffer
		if err := (&transferStream{conn: fakeConn{&b}, idle: time.Minute}).send(k, body); err != nil {
			f.Fatal(err)
		}
		f.Add(b.Bytes())
	}
	seed(messageOffer, offer{Term: 3, Index: 7, Header: storage.Header{Version: 1, Index: 7}}.append(nil))
	seed(messageWant, appendWant(nil, 5))
	seed(messageStaged, nil)
	seed(messageRefused, []byte("disk full"))
	f.Add([]byte{byte(messageChunk), 0xff, 0xff, 0xff, 0xff})
	f.Fuzz(func(t *testing.T, b []byte) {
		testenv.LimitCost(t, len(b))
		in := bytes.NewBuffer(bytes.Clone(b))
		s := &transferStream{conn: fakeConn{in}, idle: time.Minute}
		for {
			_, body, err := s.receive(maxControlSize)
			if err != nil {
				return
			}
			if len(body) > maxControlSize {
				t.Fatalf("a body of %d bytes", len(body))
			}
			if n, err := parseWant(body); err == nil && !bytes.Equal(appendWant(nil, n), body) {
				t.Fatalf("%x is read as want %d", body, n)
			}
			if o, err := parseOffer(body); err == nil && !bytes.Equal(o.append(nil), body) {
				t.Fatalf("%x is read as offer %+v", body, o)
			}
		}
	})
}

// fakeConn is a connection backed by a buffer.
type fakeConn struct{ *bytes.Buffer }

func (fakeConn) Close() error                     { return nil }
func (fakeConn) LocalAddr() net.Addr              { return &net.TCPAddr{} }
func (fakeConn) RemoteAddr() net.Addr             { return &net.TCPAddr{} }
func (fakeConn) SetDeadline(time.Time) error      { return nil }
func (fakeConn) SetReadDeadline(time.Time) error  { return nil }
func (fakeConn) SetWriteDeadline(time.Time) error { return nil }
