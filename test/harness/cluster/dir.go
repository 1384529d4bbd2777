package cluster

import (
	"fmt"
	"os"
	"testing"

	"golang.org/x/sys/unix"
)

const (
	tmpfs = "/dev/shm"
	// tmpfsMinFree is the space, in bytes, that tmpfs needs to hold several clusters. Containers often have only 64 MiB.
	tmpfsMinFree = 4 << 30
)

// dataDir creates a directory for a cluster and removes it when the test ends. Unless onDisk is set, it prefers tmpfs,
// where clusters do not wait for each other's fsyncs.
func dataDir(t testing.TB, onDisk bool) string {
	t.Helper()
	parent := os.TempDir()
	var fs unix.Statfs_t
	if !onDisk && unix.Statfs(tmpfs, &fs) == nil && fs.Bavail*uint64(fs.Bsize) >= tmpfsMinFree {
		parent = tmpfs
	}
	dir, err := os.MkdirTemp(parent, "posthouse-test-")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := os.RemoveAll(dir); err != nil {
			fmt.Fprintln(os.Stderr, "remove test data:", err) // a shared cluster outlives t
		}
	})
	return dir
}
