package proc

import (
	"os"
	"path/filepath"
	"sync"
	"testing"

	"golang.org/x/sys/unix"
)

var (
	turn    sync.Mutex // held by the test of this process whose turn it is
	machine *os.File   // the machine's lock, from this process's first turn to its end; guarded by turn
)

// TakeTurn waits until no other test on this machine has a cluster, and keeps others waiting until the test ends: clusters side by side would wait for each
// other's fsyncs. Other processes wait until this one ends. The go command runs only few packages at a time, and one that queued again for
// each of its tests would keep out those that need no turn.
func TakeTurn(t testing.TB) {
	t.Helper()
	turn.Lock()
	t.Cleanup(turn.Unlock)
	if machine == nil {
		machine = lock(t, filepath.Join(os.TempDir(), "posthouse-test-cluster.lock"))
	}
}

// lock waits until it has a file for itself. Closing unlocks it.
func lock(t testing.TB, path string) *os.File {
	t.Helper()
	f, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o666)
	if err != nil {
		t.Fatalf("open a lock: %v", err)
	}
	for {
		if err = unix.Flock(int(f.Fd()), unix.LOCK_EX); err != unix.EINTR {
			break
		}
	}
	if err != nil {
		t.Fatalf("lock %s: %v", path, err)
	}
	return f
}
