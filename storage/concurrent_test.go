package storage_test

import (
	"errors"
	"fmt"
	"syscall"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// A read that races with a truncation returns the entry or ErrNotFound. It must not report corruption.
func TestReadsDuringTruncation(t *testing.T) {
	fs := storagetest.New()
	fatal := storagetest.NewFatal()
	cfg := storagetest.Config(t, fs, "data")
	cfg.Fatal, cfg.EntryCache = fatal.Func, 1
	s := open(t, cfg)
	l := s.Log(1)
	for i := uint64(1); i <= 100; i++ {
		must(t, l.Append([]storage.Entry{{Index: i, Term: 1, Data: make([]byte, 100)}}))
	}
	release := make(chan struct{})
	fs.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Segment}, Op: storagetest.Read, Times: 1, Hang: release})
	read := make(chan error, 1)
	go func() {
		_, err := l.Entry(60)
		read <- err
	}()
	storage.Until(t, "the reader is about to open the segment", func() bool { return fs.Hits() > 0 })
	must(t, l.TruncateFrom(1))
	close(release)
	select {
	case err := <-read:
		if err != storage.ErrNotFound {
			t.Errorf("got %v, want ErrNotFound", err)
		}
	case <-fatal.Done():
		t.Fatal(fatal.Err())
	}
	must(t, s.Close())
}

// A full disk stays full while polling its free space fails.
func TestFailedPollKeepsSpaceLevel(t *testing.T) {
	fs := storagetest.New()
	cfg := storagetest.Config(t, fs, "data")
	cfg.LowSpace, cfg.FullSpace, cfg.Reserve, cfg.SpaceInterval = 8<<20, 1<<20, -1, time.Millisecond
	fs.SetFree(64 << 20)
	s := open(t, cfg)
	await := func(want storage.SpaceLevel) {
		t.Helper()
		storage.Until(t, fmt.Sprint("level ", want), func() bool { return s.Space().Level == want })
	}
	await(storage.SpaceOK)
	fs.SetFree(500 << 10)
	await(storage.SpaceFull)
	remove := fs.Inject(storagetest.Fault{Op: storagetest.Usage, Err: syscall.EIO})
	hits := fs.Hits()
	storage.Until(t, "20 failed polls", func() bool {
		if sp := s.Space(); sp.Level != storage.SpaceFull {
			t.Fatalf("%+v", sp)
		}
		return fs.Hits() >= hits+20
	})
	remove()
	fs.SetFree(64 << 20)
	await(storage.SpaceOK)
	must(t, s.Close())
}

// Pebble reports a flush that was canceled by an excise as an error, and retries it.
func TestCanceledFlushIsNotFatal(t *testing.T) {
	fatal := storagetest.NewFatal()
	cfg := storagetest.Config(t, storagetest.New(), "data")
	cfg.Fatal = fatal.Func
	s := open(t, cfg)
	storage.BackgroundError(s, fmt.Errorf("flush: %w", pebble.ErrCancelledCompaction))
	if err := fatal.Err(); err != nil {
		t.Fatalf("a canceled flush was fatal: %v", err)
	}
	go storage.BackgroundError(s, errors.New("another")) // never returns
	select {
	case <-fatal.Done():
	case <-time.After(20 * time.Second):
		t.Fatal("an unknown background error was not fatal")
	}
	if err := s.Close(); err == nil {
		t.Error("Close succeeded after a fatal error")
	}
}
