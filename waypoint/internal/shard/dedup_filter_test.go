package shard

import (
	"encoding/binary"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
)

// The IDs are consecutive numbers, which differ in fewer bits than the digests of other IDs.
func TestFilterFindsEveryIDOfItsPageAndRulesOutMostOthers(t *testing.T) {
	numeric := func(n int) (id model.Digest) {
		binary.BigEndian.PutUint64(id[8:], uint64(n))
		return id
	}
	const stored = 1024 * idsPerFilterWord // fills the filter, which is its least selective state
	page := &dedupPage{seqs: map[model.Digest]uint32{}}
	for n := range stored {
		page.seqs[numeric(n)] = 0
		page.addToFilter(numeric(n))
	}
	for n := range stored {
		if !page.filter.mayContain(hashID(numeric(n))) {
			t.Fatalf("the filter has lost ID %d", n)
		}
	}

	const lookups = 100_000
	falsePositives := 0
	for n := range lookups {
		if page.filter.mayContain(hashID(numeric(stored + n))) {
			falsePositives++
		}
	}
	if falsePositives > lookups/20 || page.filter.capacity() != stored {
		t.Errorf("%d of %d new IDs passed a filter for %d IDs", falsePositives, lookups, page.filter.capacity())
	}
}
