package shard

import (
	"iter"

	"github.com/tidwall/btree"
)

// seqMap is a map that is ordered by seq. The zero value is empty. An empty map takes only one word, which matters because a
// shard may have 100,000 cursors, each with several maps. Most cursors settle messages in order, which leaves their maps empty.
//
// The map uses version 1 of the package btree, because its nodes grow on demand. Version 2 allocates each node at its full size,
// so a map with one Range would take 4 KiB instead of 224 bytes, far more than the memory budget counts (see spanBytes).
type seqMap[V any] struct {
	tree *btree.Map[uint64, V] // nil while empty
}

func (m *seqMap[V]) len() int {
	if m.tree == nil {
		return 0
	}
	return m.tree.Len()
}

// get returns the value at seq, or the zero value.
func (m *seqMap[V]) get(seq uint64) (value V) {
	if m.tree != nil {
		value, _ = m.tree.Get(seq)
	}
	return value
}

func (m *seqMap[V]) set(seq uint64, value V) {
	if m.tree == nil {
		m.tree = new(btree.Map[uint64, V])
	}
	m.tree.Load(seq, value) // like Set, but faster for a new highest key
}

// delete removes the entry for seq, if present.
func (m *seqMap[V]) delete(seq uint64) {
	if m.tree == nil {
		return
	}
	m.tree.Delete(seq)
	if m.tree.Len() == 0 {
		m.tree = nil
	}
}

// atOrAfter returns the value with the lowest key that is at least seq.
func (m *seqMap[V]) atOrAfter(seq uint64) (value V, ok bool) {
	for value = range m.from(seq) {
		return value, true
	}
	return value, false
}

// atOrBefore returns the value with the highest key that is at most seq.
func (m *seqMap[V]) atOrBefore(seq uint64) (value V, ok bool) {
	if m.tree == nil {
		return value, false
	}
	if highest, last, _ := m.tree.Max(); highest <= seq {
		return last, true // the usual case, which needs no search
	}
	m.tree.Descend(seq, func(_ uint64, v V) bool {
		value, ok = v, true
		return false
	})
	return value, ok
}

// from returns an iterator over the values whose key is at least seq, in order of key. The map must not change during the
// iteration.
func (m *seqMap[V]) from(seq uint64) iter.Seq[V] {
	return func(yield func(V) bool) {
		if m.tree == nil {
			return
		}
		if highest, _, _ := m.tree.Max(); highest >= seq {
			m.tree.Ascend(seq, func(_ uint64, v V) bool { return yield(v) })
		}
	}
}

// snapshot returns a copy-on-write copy of m in constant time. The call modifies the tree's internal state, so the caller needs
// the same lock as for a write to m.
func (m *seqMap[V]) snapshot() seqMap[V] {
	if m.tree == nil {
		return seqMap[V]{}
	}
	return seqMap[V]{m.tree.Copy()}
}
