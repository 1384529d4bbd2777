package cluster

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

	"github.com/posthouse/posthouse/test/harness/testenv"
)

var (
	buildMu sync.Mutex
	built   = map[string]string{} // path by build tags
)

// Binary builds posthouse with the given build tags, and returns its path. It builds once per test process. All test
// processes of a checkout share one output file, so that the go command links only once, and each runs its own hard link to it.
//
// The build inherits CGO_ENABLED, so it reuses the packages that `go test` has compiled. The gate turns cgo off, as a release does.
//
// If no tags are given, POSTHOUSE_TEST_BINARY can name a binary to test instead.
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
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("build posthouse: %v\n%s", err, out)
	}
	os.Remove(path) // left by an earlier process with this pid
	if err := os.Link(common, path); err != nil {
		t.Fatal(err)
	}
	built[key] = path
	return path
}

// The commit or tag from which users upgrade to this build, and its storage.FeatureLevel; see test/compat/README.md.
const (
	PreviousRelease      = "48a8b9f0c10bf244b499952e065799dfb93d94c3"
	PreviousFeatureLevel = 2
)

// PreviousBinary is like Binary, but builds PreviousRelease. It needs Git, and a clone with that commit.
func PreviousBinary(t testing.TB, tags ...string) string {
	t.Helper()
	buildMu.Lock()
	defer buildMu.Unlock()
	list := strings.Join(tags, ",")
	key := "previous-" + list
	if path := built[key]; path != "" {
		return path
	}
	source := t.TempDir()
	archive := filepath.Join(source, "source.tar")
	path := filepath.Join(os.TempDir(), fmt.Sprintf("posthouse-test-%d-%s", os.Getpid(), key))
	for _, args := range [][]string{
		{"git", "-C", testenv.Root(), "archive", "--output", archive, PreviousRelease},
		{"tar", "--extract", "--file", archive, "--directory", source},
		// With -trimpath, the build cache does not depend on the temporary directory.
		{"go", "-C", source, "build", "-trimpath", "-buildvcs=false", "-tags", list, "-o", path, "./cmd/posthouse"},
	} {
		if out, err := exec.Command(args[0], args[1:]...).CombinedOutput(); err != nil {
			t.Fatalf("build the previous release: %s: %v\n%s", args[0], err, out)
		}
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

// RemoveBinaries removes the files that Binary and PreviousBinary created. Call it from TestMain.
func RemoveBinaries() {
	buildMu.Lock()
	defer buildMu.Unlock()
	for key, path := range built {
		os.Remove(path)
		delete(built, key)
	}
}
