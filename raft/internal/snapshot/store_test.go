package snapshot

import (
	"errors"
	"testing"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/raftstore"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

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
			if !errors.Is(err, raftstore.ErrInconsistent) {
				t.Fatal(err)
			}
			return
		}
		again, err := parseRecord(MakeRecord(m))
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
