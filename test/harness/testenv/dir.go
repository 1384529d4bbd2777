package testenv

import (
	"os"
	"testing"
)

// MemoryDir is like t.TempDir for a few small files. It prefers tmpfs, where a sync costs nothing.
func MemoryDir(t testing.TB) string {
	dir, err := os.MkdirTemp("/dev/shm", "posthouse-test-")
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() {
		if err := os.RemoveAll(dir); err != nil {
			t.Error(err)
		}
	})
	return dir
}
