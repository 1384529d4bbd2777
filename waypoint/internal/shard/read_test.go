package shard

import (
	"fmt"
	"runtime"
	"slices"
	"sync"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
)

// Listing cursors releases the lock between chunks, so a command can run and delete cursors that are still to come.
func TestListingDoesNotBlockApply(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	const all = 3*readChunkSize + 10
	for sub := uint64(1); sub <= all; sub++ {
		r.createCursor(sub, fmt.Sprint("feed", sub%700), model.Limits{})
	}
	var deleter sync.WaitGroup
	seen := 0
	r.eachCursor(r.Subs(), func(*cursor) {
		if seen++; seen > 1 {
			return
		}
		deleter.Go(func() { r.mustApply(Command{DeleteCursor: []uint64{5, readChunkSize + 1, readChunkSize + 2}}) })
		for r.mu.TryRLock() { // until Apply waits for the lock
			r.mu.RUnlock()
			runtime.Gosched()
		}
	})
	deleter.Wait()
	if seen != all-2 {
		t.Errorf("listed %d cursors, want %d: all but those deleted from the second chunk", seen, all-2)
	}
	if n := len(slices.Collect(r.Cursors())); n != all-3 {
		t.Errorf("%d cursors", n)
	}
	checkFeeds(t, r)
}

func checkFeeds(t *testing.T, r *replica) {
	t.Helper()
	var addresses []string
	for _, x := range r.Feeds() {
		addresses = append(addresses, x.Address)
	}
	if len(addresses) != 698 || !slices.IsSorted(addresses) {
		t.Errorf("%d feeds, sorted: %v", len(addresses), slices.IsSorted(addresses))
	}
}
