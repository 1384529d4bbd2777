package storage

import (
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/posthouse/posthouse/storage/internal/faultfs"
)

// A compaction that does not fit must not keep the space that it has written: the writes that acknowledge and delete
// messages need it.
func TestG10OversizedCompactionReleasesItsSpace(t *testing.T) {
	fs := faultfs.New(vfs.NewMem())
	s := openTest(t, testConfig(fs, "d"))
	defer func() { must(t, s.Close()) }()
	defer fs.SetFree(-1)
	st := stateOf(t, s, 1)
	b := st.NewBatch()
	for table := range byte(2) { // the tables' key ranges overlap, so merging them rewrites both
		b.Set([]byte("a"), nil)
		b.Set([]byte{'m', table}, bytesOf(96<<10, table))
		b.Set([]byte("z"), nil)
		must(t, b.Commit(uint64(table)))
		must(t, st.Flush(t.Context()))
	}
	fs.SetFree(64 << 10)
	compacted := make(chan error, 1)
	go func() {
		var err error = syscall.ENOSPC
		for isNoSpace(err) { // as Pebble retries its own compactions
			err = s.stateDB.Compact(t.Context(), []byte{0}, []byte{0xff}, false)
		}
		compacted <- err
	}()
	Until(t, "a compaction finds no space", func() bool { return s.Space().Waiting })

	appended := make(chan error, 1)
	go func() { appended <- s.Log(1).Append([]Entry{{Index: 1, Term: 1, Data: bytesOf(1<<10, 1)}}) }()
	must(t, Await(t, "an append beside the compaction", appended))

	fs.SetFree(1 << 30)
	must(t, Await(t, "the compaction", compacted))
	if got := contents(t, st); len(got) != 4 {
		t.Errorf("%d keys after the compaction, want 4", len(got))
	}
}
