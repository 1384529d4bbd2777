package storage_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

func TestG13OtherUsersCannotReadTheStore(t *testing.T) {
	cfg := storagetest.Config(t, storagetest.New(), t.TempDir())
	cfg.FS = storage.Disk()
	wantMode := func(when, name string, want os.FileMode) {
		t.Helper()
		info, err := os.Stat(filepath.Join(cfg.Dir, name))
		must(t, err)
		if got := info.Mode().Perm(); got != want {
			t.Errorf("%s, %q has the mode %o, want %o", when, name, got, want)
		}
	}

	must(t, os.Chmod(cfg.Dir, 0o755))
	must(t, open(t, cfg).Close())
	wantMode("in a new store", "log", 0o700)
	wantMode("in a new store", "state", 0o700)

	names := []string{"log", "state", "staging"}
	for _, name := range names {
		must(t, os.MkdirAll(filepath.Join(cfg.Dir, name), 0o755))
		must(t, os.Chmod(filepath.Join(cfg.Dir, name), 0o755))
	}
	dryRun := cfg
	dryRun.DryRun = true
	must(t, open(t, dryRun).Close())
	wantMode("after a dry run", "state", 0o755)

	must(t, open(t, cfg).Close())
	for _, name := range names {
		wantMode("in an existing store", name, 0o700)
	}
	wantMode("in an existing store", ".", 0o755)
}
