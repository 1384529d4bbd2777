package storage_test

import (
	"context"
	"errors"
	"maps"
	"testing"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// A dry run reads the directory, finds damage that Open does not look for, and writes nothing.
func TestDryRunFindsDamageAndWritesNothing(t *testing.T) {
	q := openQueues(t, storagetest.New())
	q.publish(200, "a")
	q.truncate()
	cfg := storagetest.Config(t, q.fs, "data")
	cfg.DryRun = true
	if _, err := storage.Open(context.Background(), cfg); !errors.Is(err, storage.ErrLocked) {
		t.Fatalf("a dry run beside an open store: %v", err)
	}
	q.close()
	q.fs.FlipBit(t, q.segments()[0], 100)
	contents := func() map[string]string {
		files := map[string]string{}
		for _, class := range []storagetest.Class{storagetest.Segment, storagetest.StateTable, storagetest.Manifest, storagetest.Small} {
			for _, path := range q.fs.Files(t, "data", class) {
				files[path] = string(q.fs.Bytes(t, path))
			}
		}
		return files
	}
	before := contents()

	s, err := storage.Open(context.Background(), cfg)
	must(t, err)
	log := s.Log(s.Groups()[0])
	must(t, log.Damage())
	must(t, log.Append([]storage.Entry{{Index: 201, Term: 9}}))
	must(t, s.Verify(context.Background(), func(_, _ int64) {}))
	if !errors.Is(log.Damage(), storage.ErrCorrupt) {
		t.Errorf("damage after Verify: %v", log.Damage())
	}
	must(t, log.Reseed())
	must(t, s.Close())
	if !maps.Equal(before, contents()) {
		t.Error("the dry run has changed the directory")
	}
}
