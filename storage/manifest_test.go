package storage_test

import (
	"bytes"
	"testing"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/internal/faultfs"
	"github.com/posthouse/posthouse/storage/storagetest"
)

func TestLongManifestIsReplacedAndACrashMeanwhileIsNotDamage(t *testing.T) {
	fs := storagetest.New()
	s := open(t, storagetest.Config(t, fs, "data"))
	st := stateOf(t, s, 1)

	// Pebble creates and syncs the new manifest, and then creates the marker that names it. The disk hangs at the marker.
	resume := make(chan struct{})
	fs.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Manifest}, Op: faultfs.Create, Skip: 1, Times: 1, Hang: resume})
	flushed := make(chan error, 1)
	go func() { flushed <- extendManifest(t, st) }()
	for fs.Hits() == 0 {
		select {
		case err := <-flushed:
			must(t, err)
			t.Fatal("the manifest was never replaced")
		case <-time.After(time.Millisecond):
		}
	}
	must(t, storage.UpdateWatermarks(s))
	killed := fs.Kill()
	close(resume)
	must(t, <-flushed)
	must(t, s.Close())

	for _, disk := range []*storagetest.FS{killed, fs} {
		must(t, open(t, storagetest.Config(t, disk, "data")).Close())
	}
}

// extendManifest adds about 2 MiB to the manifest, which records the first and the last key of each table.
func extendManifest(t *testing.T, st *storage.State) error {
	batch := st.NewBatch()
	for index := uint64(1); index <= 64; index++ {
		batch.Set(bytes.Repeat([]byte("k"), 32<<10), nil)
		if err := batch.Commit(index); err != nil {
			return err
		}
		if err := st.Flush(t.Context()); err != nil {
			return err
		}
	}
	return nil
}
