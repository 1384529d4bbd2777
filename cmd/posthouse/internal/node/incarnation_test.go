package node

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestIncarnationIncreases(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "data")
	last := uint64(0)
	for _, clock := range []time.Time{time.Unix(2000, 0), time.Unix(1000, 0), time.Unix(1000, 0), time.Unix(3000, 0)} {
		n, err := nextIncarnation(dir, clock)
		if err != nil || n <= last {
			t.Fatalf("after %d: got %d, %v, want a higher number", last, n, err)
		}
		last = n
	}
	if last != uint64(time.Unix(3000, 0).UnixNano()) {
		t.Errorf("got %d, want the clock's reading", last)
	}
	if err := os.WriteFile(filepath.Join(dir, "incarnation"), []byte("12x"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := nextIncarnation(dir, time.Now()); err == nil || !strings.Contains(err.Error(), "damaged") {
		t.Errorf("%v", err)
	}
}
