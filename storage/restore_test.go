package storage_test

import (
	"errors"
	"testing"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

func TestInterruptedRestoreBlocksOpenUntilItIsRepeated(t *testing.T) {
	fs := storagetest.New()
	open := func(restore bool, node string) (*storage.Store, error) {
		cfg := storagetest.Config(t, fs, "data")
		cfg.Restore, cfg.Node = restore, node
		return storage.Open(t.Context(), cfg)
	}
	losePower := func(s *storage.Store) {
		fs = fs.Crash(0, 1)
		s.Close()
	}
	s, err := open(true, "first")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := open(true, "first"); !errors.Is(err, storage.ErrLocked) {
		t.Fatalf("concurrent restore: got %v", err)
	}
	if err := s.Log(1).SetTerm(5); err != nil {
		t.Fatal(err)
	}
	losePower(s)
	if _, err := open(false, "first"); !errors.Is(err, storage.ErrRestoreIncomplete) {
		t.Fatalf("start after an interrupted restore: got %v", err)
	}

	if s, err = open(true, "second"); err != nil {
		t.Fatal(err)
	}
	if term := s.Log(1).Term(); term != 0 {
		t.Errorf("term %d has survived from the interrupted restore", term)
	}
	if err := s.FinishRestore(); err != nil {
		t.Fatal(err)
	}
	losePower(s)
	if _, err := open(true, "second"); !errors.Is(err, storage.ErrNotEmpty) {
		t.Fatalf("restore over a complete one: got %v", err)
	}
	if s, err = open(false, "second"); err != nil {
		t.Fatal(err)
	}
	s.Close()
}

func TestRestoreNeedsSpace(t *testing.T) {
	fs := storagetest.New()
	fs.SetFree(1 << 30)
	cfg := storagetest.Config(t, fs, "data")
	if err := storage.CheckRestore(cfg, 1<<20); err != nil {
		t.Error(err)
	}
	if err := storage.CheckRestore(cfg, 1<<30); !errors.Is(err, storage.ErrNoSpace) {
		t.Errorf("got %v, want %v", err, storage.ErrNoSpace)
	}
}
