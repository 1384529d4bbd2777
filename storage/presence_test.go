package storage_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

func TestG18MissingDataDirectoryIsFatal(t *testing.T) {
	for name, lose := range map[string]func(dir string) error{
		"deleted":     os.RemoveAll,
		"log deleted": func(dir string) error { return os.RemoveAll(filepath.Join(dir, "log")) },
		"moved":       func(dir string) error { return os.Rename(dir, dir+".old") },
		"replaced": func(dir string) error {
			// The rename leaves no moment without a file, as when a mount goes away and uncovers an older directory.
			if err := os.WriteFile(dir+".lock", nil, 0o600); err != nil {
				return err
			}
			return os.Rename(dir+".lock", filepath.Join(dir, "LOCK"))
		},
	} {
		t.Run(name, func(t *testing.T) {
			dir, fatal := filepath.Join(t.TempDir(), "data"), storagetest.NewFatal()
			// Only the check may use the disk meanwhile, or another failure could come first.
			s := open(t, storage.Config{
				Dir: dir, Cluster: "cluster", Node: "node", Fatal: fatal.Func, Reserve: -1,
				SpaceInterval: 5 * time.Millisecond, WatermarkInterval: time.Hour, CollectInterval: time.Hour,
			})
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
			if err := s.Log(1).Append(entry(1)); err == nil {
				t.Error("a write still succeeds")
			}
		})
	}
}
