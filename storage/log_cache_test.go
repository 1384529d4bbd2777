package storage

import (
	"testing"
	"unsafe"
)

func TestCacheOfSmallEntriesStaysNearItsLimit(t *testing.T) {
	const limit = 1 << 20
	cache := recentEntries{limit: limit}
	data := make([]byte, 16)
	for index := range uint64(200_000) {
		cache.add(Entry{Index: index, Data: data})
	}
	slots := cap(cache.entries) * int(unsafe.Sizeof(Entry{}))
	payloads := len(cache.entries[cache.skip:]) * len(data)
	// append may reserve a quarter more than it needs.
	if used := slots + payloads; used > limit*5/4 {
		t.Errorf("the cache uses %d bytes, want about %d", used, limit)
	}
}
