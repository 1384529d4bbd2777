package account

import (
	"maps"
	"sync"
	"weak"
)

// Registry shares one record per user among that user's connections, links and messages. It keeps a record only while
// something else refers to it, so users that come and go leave nothing behind.
//
// A record must therefore hold only counts that return to zero, and a caller that adds to a count must keep the record
// until it has subtracted the same amount.
//
// Deleting a record when its user is removed was rejected. Messages outlive their user, and would still need the record.
//
// The zero value is an empty registry. It is safe for concurrent use.
type Registry[K comparable, V any] struct {
	mu      sync.Mutex
	records map[K]weak.Pointer[V]
	pruneAt int // Get prunes when records has this many entries
}

// Get returns the record of key. If there is none, it calls create, which must not use the registry.
func (r *Registry[K, V]) Get(key K, create func() *V) *V {
	r.mu.Lock()
	defer r.mu.Unlock()
	if record := r.records[key].Value(); record != nil {
		return record
	}
	if r.records == nil {
		r.records = map[K]weak.Pointer[V]{}
	}
	if len(r.records) >= r.pruneAt {
		r.pruneLocked()
	}
	record := create()
	r.records[key] = weak.Make(record)
	return record
}

// All returns the records in no particular order. It can include records that are no longer in use.
func (r *Registry[K, V]) All() []*V {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.pruneLocked()
	records := make([]*V, 0, len(r.records))
	for _, pointer := range r.records {
		if record := pointer.Value(); record != nil {
			records = append(records, record)
		}
	}
	return records
}

// pruneLocked deletes the keys whose records the garbage collector has freed.
func (r *Registry[K, V]) pruneLocked() {
	maps.DeleteFunc(r.records, func(_ K, pointer weak.Pointer[V]) bool { return pointer.Value() == nil })
	// Waiting until the size has doubled keeps the average cost of Get constant.
	r.pruneAt = 2 * len(r.records)
}
