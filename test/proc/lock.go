package proc

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// clustersAtOnce is how many tests, of whatever packages, run a cluster on this machine at the same time. Half of what a test takes is waiting, for
// elections and for time to pass, so that two get along on two cores; more of them would wait for each other's fsyncs.
const clustersAtOnce = 2

// TakeTurn waits until there is room for another test with a cluster, and holds the place until the test ends.
func TakeTurn(t testing.TB) {
	t.Helper()
	for i := 0; ; i++ {
		place := filepath.Join(os.TempDir(), fmt.Sprintf("posthouse-test-cluster.%d.lock", i%clustersAtOnce))
		if f := lock(t, place, unix.LOCK_NB); f != nil {
			t.Cleanup(func() { f.Close() })
			return
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// lock waits until it has a file for itself; with unix.LOCK_NB it does not wait, and returns nil if another process has it. Closing unlocks it.
func lock(t testing.TB, path string, how int) *os.File {
	t.Helper()
	f, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o666)
	if err != nil {
		t.Fatalf("open a lock: %v", err)
	}
	for {
		if err = unix.Flock(int(f.Fd()), unix.LOCK_EX|how); err != unix.EINTR {
			break
		}
	}
	switch {
	case err == unix.EWOULDBLOCK && how == unix.LOCK_NB:
		f.Close()
		return nil
	case err != nil:
		t.Fatalf("lock %s: %v", path, err)
	}
	return f
}
