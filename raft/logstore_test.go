package raft

import (
	"errors"
	"runtime"
	"testing"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/fixture"
	"github.com/posthouse/posthouse/raft/internal/watchdog"
	"github.com/posthouse/posthouse/storage"
)

// A log error is fatal, unless the storage was closed.
func TestLogErrorsAreFatal(t *testing.T) {
	store := fixture.OpenStore(t)
	var fatal error
	logs := &logStore{log: store.Log(1), op: &watchdog.Operation{}, fatal: func(_ string, err error) {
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
	fixture.Await(t, "the append", done)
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
