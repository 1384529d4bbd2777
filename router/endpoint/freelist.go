package endpoint

import "github.com/posthouse/posthouse/router/common/account"

// freeList caches objects for reuse. The list shrinks to recent demand, so that an idle connection holds little memory.
type freeList[T any] struct {
	items  []*T
	minLen int // shortest length since the last trim, so this many objects went unused

	// bufferAccount is the user's account, which is charged for the cached objects in groups of freeListStep. The first group is
	// free, so 20 objects are charged as two groups of 8. It may be nil.
	bufferAccount *account.Account
	steps         int // number of groups charged to bufferAccount
}

const (
	freeListStep = 8
	// cachedObjectSize is the bytes charged per cached object. The amount also pays for the reader's queue of Handler calls,
	// which has no charge of its own and grows with the same bursts of deliveries.
	cachedObjectSize = 512
)

// get removes and returns a cached object, or nil if there is none.
func (f *freeList[T]) get() *T {
	n := len(f.items) - 1
	if n < 0 {
		return nil
	}
	v := f.items[n]
	f.items[n] = nil
	f.items = f.items[:n]
	f.minLen = min(f.minLen, n)
	return v
}

// put caches v, unless the list already holds limit objects or bufferAccount has no room. It reports whether v was cached.
func (f *freeList[T]) put(v *T, limit int) bool {
	if len(f.items) >= limit {
		return false
	}
	if len(f.items) >= (f.steps+1)*freeListStep {
		if !borrow(f.bufferAccount, freeListStep*cachedObjectSize, cachePercent) {
			return false
		}
		f.steps++
	}
	f.items = append(f.items, v)
	return true
}

// trim drops the objects that went unused since the last trim. If all is true, it empties the list.
func (f *freeList[T]) trim(all bool) {
	if all {
		f.items = nil
		f.minLen = 0
	}
	n := len(f.items) - f.minLen
	if f.minLen > 0 {
		f.items = append(make([]*T, 0, n), f.items[:n]...)
	}
	f.minLen = n
	unused := max(f.steps-n/freeListStep, 0)
	f.bufferAccount.Release(account.Buffers, uint64(unused)*freeListStep*cachedObjectSize)
	f.steps -= unused
}

// close drops all objects, and stops charging bufferAccount.
func (f *freeList[T]) close() {
	f.trim(true)
	f.bufferAccount = nil
}
