package mesh

import (
	"cmp"
	"maps"
	"slices"
)

// interestSet is one router's interest: the addresses that the router consumes or serves, each with an opaque nonzero value. The
// set records when each address last changed, so that a lagging neighbor can be sent only the missed changes. A withdrawn address
// stays in interestSet.changed as a tombstone, until a compaction removes all tombstones.
//
// For example, update 1 adds x and y, update 2 adds z, and update 3 withdraws x. A neighbor that has only update 1 is sent z and
// the withdrawal of x. If x's tombstone has been compacted, the neighbor is sent the whole set instead: y and z.
type interestSet struct {
	seq       uint64            // the sequence number of the last update
	live      map[string]uint64 // the current addresses and their values
	changed   map[string]uint64 // sequence number of each address's last change, including withdrawals
	compacted uint64            // the tombstones up to this sequence number have been removed
	withdrawn int               // total length of the addresses withdrawn since the last compaction
}

// minTombstones sets the threshold for a compaction: 2*minTombstones tombstones, plus one for each live address.
const minTombstones = 1024

// tombstoneBytes is the memory budget per tombstone. If the withdrawn addresses are longer on average, the set is compacted
// earlier.
const tombstoneBytes = 128

// maxUpdateBytes is the approximate size limit of one update, so that a large set does not block the receiver.
var maxUpdateBytes = 64 << 10

// set applies local changes and returns the updates to flood.
func (w *interestSet) set(values map[string]uint64) (all []InterestUpdate) {
	size := 0
	for address, value := range values {
		if w.live[address] == value {
			continue
		}
		if len(all) == 0 || size > maxUpdateBytes {
			at := w.seq + uint64(len(all))
			all = append(all, InterestUpdate{From: at, Seq: at + 1, Set: map[string]uint64{}})
			size = 0
		}
		all[len(all)-1].Set[address] = value
		size += len(address) + 10
	}
	for i := range all {
		w.apply(&all[i], func(string, uint64) {})
	}
	return all
}

// apply applies an update, and calls fn for each changed value. The update must leave no gap: change.From must be at most w.seq.
func (w *interestSet) apply(change *InterestUpdate, fn func(address string, value uint64)) {
	if w.live == nil {
		w.live = map[string]uint64{}
		w.changed = map[string]uint64{}
	}
	set := func(address string, value uint64) {
		if w.live[address] == value {
			return
		}
		if value == 0 {
			delete(w.live, address)
			w.withdrawn += len(address)
		} else {
			w.live[address] = value
		}
		w.changed[address] = change.Seq
		fn(address, value)
	}
	if change.From == 0 {
		// The update replaces the whole set, so it withdraws every address that it does not list.
		for _, address := range slices.Sorted(maps.Keys(w.live)) {
			if change.Set[address] == 0 {
				set(address, 0)
			}
		}
	}
	for _, address := range slices.Sorted(maps.Keys(change.Set)) {
		set(address, change.Set[address])
	}
	w.seq = change.Seq
	remembered := len(w.live) + 2*minTombstones
	tombstones := len(w.changed) - len(w.live)
	if tombstones > remembered || w.withdrawn > remembered*tombstoneBytes {
		// Drop the tombstones, to bound memory. A neighbor that has missed any of these withdrawals gets the whole set.
		w.withdrawn = 0
		maps.DeleteFunc(w.changed, func(address string, _ uint64) bool { return w.live[address] == 0 })
		w.compacted = w.seq
	}
}

// since returns the updates after seq, in order.
func (w *interestSet) since(seq uint64) (all []InterestUpdate) {
	from := seq
	if seq < w.compacted {
		// Tombstones that the neighbor needs may have been compacted, so send the whole set.
		from = 0
	}
	var changed []string
	for address, at := range w.changed {
		// An update with From 0 implicitly withdraws every omitted address, so such an update needs no tombstones.
		if _, live := w.live[address]; at > from && (live || from > 0) {
			changed = append(changed, address)
		}
	}
	slices.SortFunc(changed, func(a, b string) int { return cmp.Compare(w.changed[a], w.changed[b]) })
	part := InterestUpdate{From: from, Set: map[string]uint64{}}
	size := 0
	last := from
	for _, address := range changed {
		// An update must hold all changes up to its Seq, so split only between two sequence numbers. Also, the first update's Seq
		// must exceed seq, which the neighbor already has, or the neighbor would ignore the update as old.
		if at := w.changed[address]; size > maxUpdateBytes && at != last && last > seq {
			part.Seq = last
			all = append(all, part)
			part = InterestUpdate{From: last, Set: map[string]uint64{}}
			size = 0
		}
		part.Set[address] = w.live[address]
		size += len(address) + 10
		last = w.changed[address]
	}
	part.Seq = w.seq
	return append(all, part)
}
