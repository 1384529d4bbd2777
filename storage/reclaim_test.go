package storage

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// Deleted data leaves the disk even without further writes, and live data stays.
func TestDeletedRangesLeaveTheDisk(t *testing.T) {
	cfg := testConfig(vfs.NewMem(), "d")
	// A snapshot of the collector keeps deleted keys. reclaimLoop waits until it is closed, but this test compacts at once.
	cfg.CollectInterval = time.Hour
	s := openTest(t, cfg)
	defer func() { must(t, s.Close()) }()
	st := stateOf(t, s, 1)
	b := st.NewBatch()
	key := func(i int) []byte { return fmt.Appendf(nil, "m%03d", i) }
	const queue = 12 // two tables, too few for Pebble to compact
	for i := range queue {
		b.Set(key(i), bytesOf(32<<10, byte(i)))
		b.Set([]byte("topic"), key(i)) // a live key in each table
		must(t, b.Commit(uint64(i)))
		if i%6 == 5 {
			must(t, st.Flush(context.Background()))
		}
	}
	for i := range queue - 1 { // one at a time, as messages are acknowledged
		b.DeleteRange(key(i), key(i+1))
	}
	must(t, b.Commit(queue))
	must(t, st.Flush(context.Background()))
	used := func() int64 {
		t.Helper()
		n, err := s.stateDB.EstimateDiskUsage(stateKey(1, stateUser, key(0)), stateKey(1, stateUser, key(queue)))
		must(t, err)
		return int64(n)
	}
	if used() < s.cfg.StateMemory {
		t.Fatalf("only %d bytes remain before the compaction, so the test proves nothing", used())
	}
	ranges := s.deleted.take()
	if len(ranges) != 1 {
		t.Errorf("got %d deleted ranges, want 1", len(ranges))
	}
	must(t, compactRanges(context.Background(), s.stateDB, ranges, s.cfg.StateMemory))
	if n := used(); n > 64<<10 {
		t.Errorf("%d bytes are still there", n)
	}
	if got := contents(t, st); len(got) != 2 || got["topic"] != string(key(queue-1)) || len(got[string(key(queue-1))]) != 32<<10 {
		t.Errorf("%d keys are left", len(got))
	}
}

// bytesOf returns n incompressible bytes.
func bytesOf(n int, seed byte) []byte {
	b := make([]byte, n)
	x := uint64(seed) + 0x9E3779B97F4A7C15
	for i := range b {
		x ^= x << 13
		x ^= x >> 7
		x ^= x << 17
		b[i] = byte(x)
	}
	return b
}
