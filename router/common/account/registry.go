package account

import (
	"maps"
	"sync"
	"weak"
)

// Registry shares one record per user among that user's connections, links and messages. The registry holds only weak pointers,
// so a record is freed when nothing else refers to it, and users that come and go leak no memory. Deleting the record together
// with the user would not work, because messages outlive their user.
//
// A freed record loses its contents, so a record must hold only counts that are zero when the record is unused. A caller that
// adds to a count must keep a pointer to the record until the caller has subtracted the same amount.
//
// The zero value is an empty registry. A Registry is safe for concurrent use.
type Registry[K comparable, V any] struct {
	mu      sync.Mutex
	records map[K]weak.Pointer[V]
	pruneAt int // Get prunes the map when it reaches this size
}

// Get returns the record of key. If there is no record, Get calls create, which must not use the registry.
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

// All returns the records in no particular order. The result can include unused records that have not been garbage collected yet.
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
	// Pruning again only when the size has doubled keeps the amortized cost of Get constant.
	r.pruneAt = 2 * len(r.records)
}
