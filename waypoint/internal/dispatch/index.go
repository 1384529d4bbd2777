package dispatch

import (
	"cmp"

	"github.com/tidwall/btree"
)

// A Cursor scans its subscription's backlog once, in order of seq (sequence number), and keeps an Entry for each unsettled
// message that this scan has passed. The index sorts the entries in the state Waiting into lists, so that the cursor can find the
// next message to send without scanning again. doc.go defines the terms.

// list identifies one of the lists of the index, and says what an entry in that list waits for. Each list is sorted by
// Entry.rank, whose meaning depends on the list, and then by seq.
type list uint8

const (
	listNone list = iota // in no list: the entry is not Waiting, or the scan has yet to reach it
	// listReady entries may be sent now. Without priority delivery, the rank is 0. With it, a higher priority has a lower rank
	// (lanes.rankOf).
	listReady
	// listRetry entries have waited out a redelivery delay, and may be sent now. The rank is the time at which the delay ended.
	listRetry
	// listBackoff entries wait for their redelivery delay to end. An entry also waits here while another message of its message
	// group, which has failed repeatedly, is in flight. The rank is the time at which the wait ends.
	listBackoff
	// listDelayed entries wait for their delivery delay to end. An entry also waits here if it seems to have expired, but the
	// clock may be wrong (Backlog.InDoubtUntil). The rank is the time at which the wait ends.
	listDelayed
	// listBehind entries wait for an earlier message of their message group. The rank is the group's hash, so the entries of one
	// group are adjacent, in order of seq.
	listBehind
	// listParked entries are wanted by no active consumer, and were taken out of their group so that the group can continue. The
	// rank is 0.
	listParked
	numLists
)

// isAvailable reports whether consumers take messages from the list.
func (l list) isAvailable() bool { return l == listReady || l == listRetry }

// key is the position of an entry within a list. The zero key precedes every entry of an available list.
type key struct {
	rank int64
	seq  uint64
}

func (k key) compare(other key) int {
	if k.rank != other.rank {
		return cmp.Compare(k.rank, other.rank)
	}
	return cmp.Compare(k.seq, other.seq)
}

// before returns the key just below k, so that a search for the entries that follow the result includes the entry at k.
func (k key) before() key { return key{k.rank, k.seq - 1} }

func (e *Entry) key() key { return key{e.rank, e.Seq} }

// index holds the lists of Waiting entries. All lists share a tree, which is allocated when the first entry is filed.
// Cursor.Shrink frees the tree when no entries are left.
type index struct {
	tree   *btree.BTreeG[*Entry]
	pivot  *Entry // a reusable search key, so that searching the tree allocates nothing
	counts [numLists]int

	// hints remember the last position in each list, because most lookups are at or next to that position.
	hints *[numLists]btree.PathHint
}

func lessInIndex(a, b *Entry) bool {
	if a.list != b.list {
		return a.list < b.list
	}
	return a.key().compare(b.key()) < 0
}

// available returns the number of entries in the available lists.
func (ix *index) available() int { return ix.counts[listReady] + ix.counts[listRetry] }

// file puts an entry into list l, after removing the entry from any previous list.
func (ix *index) file(e *Entry, l list, rank int64) {
	ix.unfile(e)
	if ix.tree == nil {
		ix.tree = btree.NewBTreeGOptions(lessInIndex, btree.Options{NoLocks: true})
		ix.pivot = new(Entry)
		ix.hints = new([numLists]btree.PathHint)
	}
	e.list = l
	e.rank = rank
	// Load inserts like the tree's Set, but is faster for ascending keys, which is the order in which the scan files entries.
	ix.tree.Load(e)
	ix.counts[l]++
}

// unfile removes an entry from its list, if any.
func (ix *index) unfile(e *Entry) {
	if e.list == listNone {
		return
	}
	ix.tree.DeleteHint(e, &ix.hints[e.list])
	ix.counts[e.list]--
	e.list = listNone
}

// ascend calls yield, in order, for the entries of a list that follow k, until yield returns false. yield must not change the
// index.
func (ix *index) ascend(l list, k key, yield func(*Entry) bool) {
	if ix.counts[l] == 0 {
		return
	}
	ix.pivot.list = l
	ix.pivot.rank = k.rank
	ix.pivot.Seq = k.seq + 1
	ix.tree.AscendHint(ix.pivot, func(e *Entry) bool { return e.list == l && yield(e) }, &ix.hints[l])
}

// after returns the first entry of a list that follows k, or nil.
func (ix *index) after(l list, k key) (found *Entry) {
	ix.ascend(l, k, func(e *Entry) bool {
		found = e
		return false
	})
	return found
}

// first returns the first entry of a list, or nil. Do not use first for listBehind: its ranks are hashes and can be negative, and
// the search starts at the zero key, so it would miss these entries.
func (ix *index) first(l list) *Entry { return ix.after(l, key{}) }

// at returns the entry with the given key, or nil.
func (ix *index) at(l list, k key) *Entry {
	if e := ix.after(l, k.before()); e != nil && e.key() == k {
		return e
	}
	return nil
}

// firstBehind returns the first entry of g in listBehind, or nil.
func (ix *index) firstBehind(g *group) *Entry {
	if e := ix.after(listBehind, key{rank: g.rank()}); e != nil && e.group == g {
		return e
	}
	return nil
}
