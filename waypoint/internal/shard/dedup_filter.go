package shard

import (
	"hash/maphash"

	"github.com/posthouse/posthouse/router/common/model"
)

// idFilter is a Bloom filter over the message IDs of one dedup page. It exists only in memory.
//
// Nearly every ID that the leader looks up is new, and so must be sought in all of its producer's pages. With the default window,
// a busy producer has between 9 and 35 pages. The pages' maps are too large for the processor's cache, so these lookups would take
// up to half of the time that the leader spends on a small message. The filter takes 1 to 2 bytes per ID, and rules out more than
// 95% of the lookups. All bits of an ID are in one word, so that a test reads memory only once.
//
// The length is zero or a power of two. The zero value is an empty filter with no capacity.
type idFilter []uint64

// idsPerFilterWord is the number of IDs per word at which an idFilter is full.
const idsPerFilterWord = 8

// filterSeed differs between processes, which is harmless because a filter never changes the result of a lookup.
var filterSeed = maphash.MakeSeed()

// idHash is the form in which an idFilter takes a message ID. A lookup computes the hash once for all pages.
type idHash uint64

func hashID(id model.Digest) idHash { return idHash(maphash.Comparable(filterSeed, id)) }

// capacity returns the number of IDs that the filter is sized for.
func (f idFilter) capacity() int { return len(f) * idsPerFilterWord }

// add records an ID. The filter's capacity must not be zero.
func (f idFilter) add(h idHash) { f[h.word(f)] |= h.bits() }

// mayContain returns false only if the ID was never added.
func (f idFilter) mayContain(h idHash) bool {
	return len(f) > 0 && f[h.word(f)]&h.bits() == h.bits()
}

// bits returns a mask of the ID's three bits in its word. The positions of the bits come from the lowest 18 bits of the hash.
func (h idHash) bits() uint64 { return 1<<(h&63) | 1<<(h>>6&63) | 1<<(h>>12&63) }

// word returns the index of the ID's word in f. The index comes from the upper half of the hash.
func (h idHash) word(f idFilter) int { return int(h>>32) & (len(f) - 1) }
