package storage_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// removeMatches returns a function that deletes the files in a data directory that match a pattern.
func removeMatches(pattern string) func(dir string) error {
	return func(dir string) error {
		paths, err := filepath.Glob(filepath.Join(dir, pattern))
		for _, path := range paths {
			err = errors.Join(err, os.Remove(path))
		}
		return err
	}
}

func TestG18DeletedIdentityIsWrittenAgain(t *testing.T) {
	fatal := storagetest.NewFatal()
	cfg := storage.Config{
		Dir: t.TempDir(), Cluster: "cluster", Node: "node", Fatal: fatal.Func, Reserve: -1, SpaceInterval: 5 * time.Millisecond,
	}
	s := open(t, cfg)
	before, path := s.Identity(), filepath.Join(cfg.Dir, "identity")
	must(t, os.Remove(path))
	for _, err := os.Stat(path); err != nil; _, err = os.Stat(path) {
		must(t, s.Err())
		time.Sleep(cfg.SpaceInterval)
	}
	must(t, s.Close())
	s = open(t, cfg)
	if after := s.Identity(); after.Replica != before.Replica || after.Epoch != before.Epoch+1 {
		t.Errorf("a restart has changed the identity from %+v to %+v", before, after)
	}
	must(t, s.Close())
}

func TestG18MissingDataDirectoryIsFatal(t *testing.T) {
	for name, lose := range map[string]func(dir string) error{
		"deleted": func(dir string) error {
			// If the identity file went first, the Store could write it again, and RemoveAll would fail.
			return errors.Join(os.Remove(filepath.Join(dir, "LOCK")), os.RemoveAll(dir))
		},
		"log deleted": func(dir string) error { return os.RemoveAll(filepath.Join(dir, "log")) },
		"moved":       func(dir string) error { return os.Rename(dir, dir+".old") },
		"replaced": func(dir string) error {
			// The rename leaves no moment without a file, as when a mount goes away and uncovers an older directory.
			if err := os.WriteFile(dir+".lock", nil, 0o600); err != nil {
				return err
			}
			return os.Rename(dir+".lock", filepath.Join(dir, "LOCK"))
		},
		"log emptied":             removeMatches("log/*"),
		"open segment deleted":    removeMatches("log/*2.seg"),
		"sealed segment deleted":  removeMatches("log/*1.seg"),
		"segment list deleted":    removeMatches("log/*.list"),
		"state emptied":           removeMatches("state/*"),
		"table deleted":           removeMatches("state/*.sst"),
		"manifest deleted":        removeMatches("state/MANIFEST-*"),
		"manifest marker deleted": removeMatches("state/marker.manifest.*"),
		"format marker deleted":   removeMatches("state/marker.format-version.*"),
		"votes deleted":           removeMatches("votes"),
		"watermarks deleted":      removeMatches("watermarks"),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir, fatal := filepath.Join(t.TempDir(), "data"), storagetest.NewFatal()
			// Only the check may use the disk meanwhile, or another failure could come first.
			s := open(t, storage.Config{
				Dir: dir, Cluster: "cluster", Node: "node", Fatal: fatal.Func, Reserve: -1,
				SpaceInterval: 5 * time.Millisecond, WatermarkInterval: time.Hour, CollectInterval: time.Hour,
			})
			// Probe starts a second segment.
			if err := errors.Join(s.Log(1).Append(entry(1)), s.Log(1).Probe(), s.Log(1).Append(entry(2))); err != nil {
				t.Fatal(err)
			}
			state, err := s.State(1)
			if err != nil {
				t.Fatal(err)
			}
			batch := state.NewBatch()
			batch.Set([]byte("key"), []byte("value"))
			if err := errors.Join(batch.Commit(1), state.Flush(t.Context())); err != nil {
				t.Fatal(err)
			}
			time.Sleep(100 * time.Millisecond)
			if err := s.Err(); err != nil {
				t.Fatalf("with its directory in place: %v", err)
			}
			if err := lose(dir); err != nil {
				t.Fatal(err)
			}
			select {
			case <-fatal.Done():
			case <-time.After(time.Minute):
				t.Fatal("the store goes on")
			}
			if err := fatal.Err(); !strings.Contains(err.Error(), "was deleted, replaced or unmounted") {
				t.Errorf("got %v, want the cause and its remedy", err)
			}
			if err := s.Log(1).Append(entry(3)); err == nil {
				t.Error("a write still succeeds")
			}
		})
	}
}
