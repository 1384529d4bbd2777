package proc

import (
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

func TestATurnKeepsAllOthersOut(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir()) // a machine of its own
	t.Cleanup(func() { machine.Close(); machine = nil })
	for _, name := range []string{"first", "next"} {
		t.Run(name, func(t *testing.T) {
			TakeTurn(t)
			if turn.TryLock() {
				t.Error("another test of this process could have a turn")
			}
			other, err := os.Open(filepath.Join(os.TempDir(), "posthouse-test-cluster.lock"))
			if err != nil {
				t.Fatal(err)
			}
			defer other.Close()
			if err := unix.Flock(int(other.Fd()), unix.LOCK_SH|unix.LOCK_NB); err != unix.EWOULDBLOCK {
				t.Errorf("another process could have a turn: %v", err)
			}
		})
	}
}
