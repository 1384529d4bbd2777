package dispatch

import (
	"cmp"

	"github.com/tidwall/btree"
)

// list names one list of the index. The comments give the rank by which each is ordered; ties go by seq.
type list uint8

const (
	listNone    list = iota // the entry is out, or waits for the scan to reach it
	listReady               // 0, or see lanes.rankOf: may be sent now
	listRetry               // the end of its redelivery delay, which has passed: may be sent now
	listBackoff             // the time until which it has to wait, because it or its group has failed
	listDelayed             // the end of its delivery delay, or Backlog.InDoubtUntil
	listBehind              // the hash of its group: an earlier message of the group must go first
	listParked              // 0: every active consumer refuses it, so it has left its group
	numLists
)

// isAvailable reports whether consumers take messages from the list.
func (l list) isAvailable() bool { return l == listReady || l == listRetry }

// key is the place of an entry within its list. The zero key precedes every entry of an available list.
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

// before returns the highest key that is lower than k.
func (k key) before() key { return key{k.rank, k.seq - 1} }

func (e *Entry) key() key { return key{e.rank, e.Seq} }

// index holds the lists of Waiting entries. They share one tree, which exists only while an entry is filed.
type index struct {
	tree   *btree.BTreeG[*Entry]
	pivot  *Entry // for searching the tree without an allocation
	counts [numLists]int

	// hints remember the last place in each list, because most lookups are at or next to it.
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

// file puts an entry into a list, and takes it out of the one that it was in.
func (ix *index) file(e *Entry, l list, rank int64) {
	ix.unfile(e)
	if ix.tree == nil {
		ix.tree = btree.NewBTreeGOptions(lessInIndex, btree.Options{NoLocks: true})
		ix.pivot = new(Entry)
		ix.hints = new([numLists]btree.PathHint)
	}
	e.list = l
	e.rank = rank
	ix.tree.Load(e) // like Set, but faster for the scan, which files in ascending order
	ix.counts[l]++
}

// unfile takes an entry out of its list, if it is in one.
func (ix *index) unfile(e *Entry) {
	if e.list == listNone {
		return
	}
	ix.tree.DeleteHint(e, &ix.hints[e.list])
	ix.counts[e.list]--
	e.list = listNone
}

// ascend calls yield, in order, for the entries of a list that follow k, until it returns false. yield must not change
// the index.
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

// first returns the first entry of a list other than listBehind, or nil.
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
