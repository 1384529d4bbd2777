package raftstore

import (
	"errors"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// hashicorp/raft panics on any error from storing the term. A closed store refuses the write just as a failed one does.
func TestFailureToStoreTheTermNeverReachesRaft(t *testing.T) {
	store := storagetest.OpenStore(t)
	log := store.Log(1)
	if err := store.Close(); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		var fatal error
		stable := NewStable(log, followerWrites(), func(_ string, err error) {
			fatal = err
			runtime.Goexit() // fatal must not return
		})
		start := time.Now()
		done := make(chan struct{})
		go func() {
			defer close(done)
			t.Errorf("Raft got the result %v", stable.SetUint64([]byte(keyTerm), 2))
		}()
		<-done
		if !errors.Is(fatal, storage.ErrClosed) {
			t.Errorf("the fatal error is %v, want the error of the store", fatal)
		}
		if waited := time.Since(start); waited < storageExitDelay {
			t.Errorf("the store had only %v to end the process with its own message", waited)
		}
	})
}
