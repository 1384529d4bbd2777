package shard

import (
	"fmt"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/waypoint/model"
)

// Listing cursors releases the lock between chunks, so a command can run and delete cursors that are still to come.
func TestListingDoesNotBlockApply(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	const all = 3*readChunkSize + 10
	for sub := uint64(1); sub <= all; sub++ {
		r.createCursor(sub, fmt.Sprint("topic", sub%700), model.Limits{})
	}
	var seen []uint64
	calls := 0
	r.eachCursor(r.Subs(), func(list []Cursor) {
		if calls++; len(list) > readChunkSize {
			t.Errorf("%d cursors with one lock", len(list))
		}
		for _, c := range list {
			seen = append(seen, c.Sub)
		}
		if calls == 1 {
			r.mustApply(Command{DeleteCursor: []uint64{5, readChunkSize + 1, readChunkSize + 2}}) // deadlocks if the lock is held
		}
	})
	if len(seen) != all-2 || calls != 4 {
		t.Errorf("%d cursors in %d chunks", len(seen), calls)
	}
	if n := len(r.Cursors()); n != all-3 {
		t.Errorf("%d cursors", n)
	}
	checkTopics(t, r)
}

func checkTopics(t *testing.T, r *replica) {
	t.Helper()
	var addresses []string
	for _, x := range r.Topics() {
		addresses = append(addresses, x.Address)
	}
	if len(addresses) != 698 || !slices.IsSorted(addresses) {
		t.Errorf("%d topics, sorted: %v", len(addresses), slices.IsSorted(addresses))
	}
}
