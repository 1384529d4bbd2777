package storage_test

import (
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// An older build opens a directory until a higher feature level is recorded. It then refuses, and changes no file.
func TestG12NewerDirectoryIsRefusedUnchanged(t *testing.T) {
	older := storagetest.Config(t, storagetest.New(), t.TempDir())
	older.FS = storage.Disk()
	newer := older
	newer.FeatureLevel = storage.FeatureLevel + 1

	must(t, open(t, newer).Close())
	s := open(t, older)
	if err := s.RequireFeatureLevel(newer.FeatureLevel); !errors.Is(err, storage.ErrNewer) {
		t.Errorf("requiring an unsupported level: got %v, want ErrNewer", err)
	}
	must(t, s.Close())
	must(t, open(t, older).Close())

	s = open(t, newer)
	must(t, s.RequireFeatureLevel(newer.FeatureLevel))
	must(t, s.RequireFeatureLevel(storage.BaseFeatureLevel))
	must(t, s.Close())
	before := readTree(t, older.Dir)
	s, err := storage.Open(t.Context(), older)
	if err == nil {
		s.Close()
	}
	if !errors.Is(err, storage.ErrNewer) || errors.Is(err, storage.ErrCorrupt) || !strings.Contains(err.Error(), "feature level") {
		t.Fatalf("got %v, want ErrNewer with the levels", err)
	}
	if !reflect.DeepEqual(readTree(t, older.Dir), before) {
		t.Error("the refused Open changed the directory")
	}
	must(t, open(t, newer).Close())
}

// readTree returns the contents of the files below dir, by path.
func readTree(t *testing.T, dir string) map[string][]byte {
	files := map[string][]byte{}
	must(t, filepath.WalkDir(dir, func(path string, d os.DirEntry, err error) error {
		if err == nil && !d.IsDir() {
			files[path], err = os.ReadFile(path)
		}
		return err
	}))
	return files
}
