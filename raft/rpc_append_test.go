package raft

import (
	"errors"
	"io"
	"testing"

	hraft "github.com/hashicorp/raft"
)

func TestAppendIsExtendedWithinLimitsUnlessItsTermHasEnded(t *testing.T) {
	const term = 7
	for _, c := range []struct {
		name        string
		logged      int // entries in the log
		size        int // bytes per entry
		term        uint64
		given, want int
		err         error
	}{
		{"small entries are limited by count", 100, 10, term, 4, 64, nil},
		{"to the end of the log", 9, 10, term, 4, 9, nil},
		{"larger entries are limited by size", 100, 128 << 10, term, 4, 8, nil},
		{"the largest entries are not extended", 100, 1 << 20, term, 4, 4, nil},
		{"full append of an ended term", 100, 10, term - 1, 4, 0, ErrNotLeader},
		{"short append of an ended term", 1, 10, term - 1, 1, 0, ErrNotLeader},
	} {
		t.Run(c.name, func(t *testing.T) {
			log, data := make([]*hraft.Log, c.logged), make([]byte, c.size)
			for i := range log {
				log[i] = &hraft.Log{Index: uint64(i + 1), Term: 1, Data: data}
			}
			args := &hraft.AppendEntriesRequest{Term: c.term, Entries: log[:c.given:c.given]}
			if err := instanceWith(t, term, log).PrepareAppend(args); !errors.Is(err, c.err) || (err == nil && len(args.Entries) != c.want) {
				t.Fatalf("%d entries, %v; want %d, %v", len(args.Entries), err, c.want, c.err)
			}
			for i, e := range args.Entries {
				if e.Index != uint64(i+1) {
					t.Fatalf("got entry %d, want %d", e.Index, i+1)
				}
			}
		})
	}
}

// instanceWith returns an instance with an in-memory log. It has no members, so it stays in its term.
func instanceWith(t *testing.T, term uint64, log []*hraft.Log) *instance {
	t.Helper()
	store, cfg := hraft.NewInmemStore(), hraft.DefaultConfig()
	cfg.LocalID, cfg.LogOutput = "a", io.Discard
	if err := errors.Join(store.StoreLogs(log), store.SetUint64([]byte("CurrentTerm"), term)); err != nil {
		t.Fatal(err)
	}
	_, trans := hraft.NewInmemTransport("a")
	r, err := hraft.NewRaft(cfg, &hraft.MockFSM{}, store, store, hraft.NewInmemSnapshotStore(), trans)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = r.Shutdown().Error() })
	g := new(Group)
	g.status.inst = &instance{group: g, raft: r, logs: store}
	return g.status.inst
}
