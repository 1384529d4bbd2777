package proc

import (
	"fmt"
	"hash/fnv"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/posthouse/posthouse/test/testenv"
)

var (
	buildMu sync.Mutex
	built   = map[string]string{} // build tags -> binary
)

// Binary builds posthouse as it is shipped (no cgo, no race detector), with the given build tags, once a test
// process, and returns its path. All test processes of a checkout build to one place, one after the other, so that the go command
// finds it there and has nothing to link again; what is run is a name of its own for the same file.
// POSTHOUSE_TEST_BINARY names one to be tested instead, such as an installed one (where no tags are asked for).
func Binary(t testing.TB, tags ...string) string {
	t.Helper()
	if path := os.Getenv("POSTHOUSE_TEST_BINARY"); path != "" && len(tags) == 0 {
		return path
	}
	buildMu.Lock()
	defer buildMu.Unlock()
	key := strings.Join(tags, ",")
	if path := built[key]; path != "" {
		return path
	}
	root := fnv.New64a()
	root.Write([]byte(testenv.Root()))
	name := strings.ReplaceAll(key, ",", "-")
	common := filepath.Join(os.TempDir(), fmt.Sprintf("posthouse-test-%x-%s", root.Sum64(), name))
	path := filepath.Join(os.TempDir(), fmt.Sprintf("posthouse-test-%d-%s", os.Getpid(), name))
	defer lock(t, common+".lock").Close()
	cmd := exec.Command("go", "build", "-tags", key, "-o", common, "./cmd/posthouse")
	cmd.Dir = testenv.Root()
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("build posthouse: %v\n%s", err, out)
	}
	os.Remove(path) // of a process that had this number before
	if err := os.Link(common, path); err != nil {
		t.Fatal(err)
	}
	built[key] = path
	return path
}

// lock takes an exclusive lock on a file, waiting if necessary. Closing the file releases the lock.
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

// RemoveBinaries removes what Binary built. A package that uses it calls it from TestMain.
func RemoveBinaries() {
	buildMu.Lock()
	defer buildMu.Unlock()
	for key, path := range built {
		os.Remove(path)
		delete(built, key)
	}
}
