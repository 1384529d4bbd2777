package storage_test

import (
	"errors"
	"syscall"
	"testing"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// Whichever file Open is denied, it reports that error: not damage, and not a directory in use.
func TestG10DeniedOpenIsNotDamage(t *testing.T) {
	fs := storagetest.New()
	must(t, open(t, storagetest.Config(t, fs, "data")).Close())
	for _, fault := range []storagetest.Fault{
		{Op: storagetest.Create, Err: syscall.EROFS, Skip: 1}, // the lock file
		{Op: storagetest.Create, Err: syscall.EACCES, Skip: 1},
		{Op: storagetest.Read, Err: syscall.EACCES, Classes: []storagetest.Class{storagetest.Manifest}},
		{Op: storagetest.Read, Err: syscall.EMFILE, Classes: []storagetest.Class{storagetest.Manifest}},
	} {
		fs := fs.Kill()
		fs.Inject(fault)
		_, err := storage.Open(t.Context(), storagetest.Config(t, fs, "data"))
		if !errors.Is(err, fault.Err) || errors.Is(err, storage.ErrCorrupt) || errors.Is(err, storage.ErrLocked) {
			t.Errorf("%+v: got %v", fault, err)
		}
	}
}

// A brief lack of file descriptors delays writes and fails nothing.
func TestG07StoreWaitsForDescriptors(t *testing.T) {
	for _, errno := range []syscall.Errno{syscall.EMFILE, syscall.ENFILE} {
		fs := storagetest.New()
		cfg := storagetest.Config(t, fs, "data")
		fatal := storagetest.NewFatal()
		cfg.Fatal = fatal.Func
		s := open(t, cfg)
		fs.Inject(storagetest.Fault{Op: storagetest.Create, Err: errno, Times: 3})
		done := make(chan error, 1)
		go func() { // More than a memtable, so that the database must create files.
			var err error
			for i := uint64(1); i <= 8 && err == nil; i++ {
				err = s.Log(0).Append([]storage.Entry{{Index: i, Term: 1, Data: make([]byte, 400<<10)}})
			}
			done <- err
		}()
		select {
		case err := <-done:
			must(t, err)
		case <-fatal.Done():
			t.Fatal(fatal.Err())
		}
		if fs.Hits() != 3 {
			t.Errorf("%v: %d operations failed, want 3", errno, fs.Hits())
		}
		must(t, s.Close())
	}
}
