package raftstore

import (
	"errors"
	"runtime"
	"testing"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// A log error is fatal, unless the storage was closed.
func TestLogErrorsAreFatal(t *testing.T) {
	store := storagetest.OpenStore(t)
	var fatal error
	logs := &Log{log: store.Log(1), writes: followerWrites(), fatal: func(_ string, err error) {
		fatal = err
		runtime.Goexit() // fatal must not return
	}}
	done := make(chan struct{})
	returned := false
	go func() {
		defer close(done)
		if err := logs.StoreLog(&hraft.Log{Index: 1, Term: 1}); err != nil {
			t.Error(err)
		}
		_ = logs.StoreLog(&hraft.Log{Index: 3, Term: 1})
		returned = true
	}()
	storagetest.Await(t, "the append", done)
	if returned || !errors.Is(fatal, storage.ErrGap) {
		t.Errorf("returned: %v, fatal error: %v", returned, fatal)
	}
	fatal = nil
	if err := store.Close(); err != nil {
		t.Fatal(err)
	}
	if err := logs.StoreLog(&hraft.Log{Index: 2, Term: 1}); !errors.Is(err, storage.ErrClosed) || fatal != nil {
		t.Errorf("got %v, fatal error: %v", err, fatal)
	}
}

// hashicorp/raft compares "not found" errors with == for the log, and by text for the stable store. With any other
// error it fails to start, or never sends a snapshot.
func TestNotFoundErrorsMatchRaft(t *testing.T) {
	store := storagetest.OpenStore(t)
	log := store.Log(1)
	logs := &Log{log: log, writes: followerWrites()}
	stable := &Stable{log: log, writes: followerWrites()}
	absent := func(index uint64) {
		t.Helper()
		if err := logs.GetLog(index, &hraft.Log{}); err != hraft.ErrLogNotFound { // compare as Raft does
			t.Errorf("entry %d: %v", index, err)
		}
	}
	absent(1)
	for what, err := range map[string]error{
		"term":      second(stable.GetUint64([]byte(keyTerm))),
		"vote term": second(stable.GetUint64([]byte(keyVoteTerm))),
		"candidate": second(stable.Get([]byte(keyVoteCandidate))),
		"no key":    second(stable.Get([]byte("no key"))),
		"no number": second(stable.GetUint64([]byte("no number"))),
	} {
		if err == nil || err.Error() != "not found" {
			t.Errorf("%s: %v", what, err)
		}
	}
	for i := uint64(1); i <= 5; i++ {
		if err := logs.StoreLog(&hraft.Log{Index: i, Term: 2}); err != nil {
			t.Fatal(err)
		}
	}
	if err := logs.DeleteRange(1, 2); err != nil {
		t.Fatal(err)
	}
	for _, index := range []uint64{0, 1, 2, 6} {
		absent(index)
	}
	if err := logs.GetLog(3, &hraft.Log{}); err != nil {
		t.Error(err)
	}
	if err := errors.Join(stable.SetUint64([]byte(keyVoteTerm), 3), stable.Set([]byte(keyVoteCandidate), []byte("b")),
		stable.SetUint64([]byte(keyTerm), 4)); err != nil {
		t.Fatal(err)
	}
	term, err1 := stable.GetUint64([]byte(keyTerm))
	voteTerm, err2 := stable.GetUint64([]byte(keyVoteTerm))
	candidate, err3 := stable.Get([]byte(keyVoteCandidate))
	if err := errors.Join(err1, err2, err3); err != nil || term != 4 || voteTerm != 3 || string(candidate) != "b" {
		t.Errorf("term %d, vote for %q in term %d: %v", term, candidate, voteTerm, err)
	}
}

func second[T any](_ T, err error) error { return err }

func followerWrites() *Writes {
	return NewWrites(new(Operation), func() bool { return false })
}
