package endpoint

// freeList keeps records for use again: as many as were in use lately, since an idle connection shall hold little.
type freeList[T any] struct {
	items []*T
	low   int // the fewest that were in it since the last trim
}

// get takes a record; nil if there is none.
func (f *freeList[T]) get() *T {
	n := len(f.items) - 1
	if n < 0 {
		return nil
	}
	v := f.items[n]
	f.items[n] = nil
	f.items = f.items[:n]
	f.low = min(f.low, n)
	return v
}

// put gives one back, which is forgotten if there are most already. It returns whether it was kept.
func (f *freeList[T]) put(v *T, most int) bool {
	if len(f.items) >= most {
		return false
	}
	f.items = append(f.items, v)
	return true
}

// trim forgets those that nobody has needed since the last trim, or all.
func (f *freeList[T]) trim(all bool) {
	if all {
		f.items, f.low = nil, 0
	}
	n := len(f.items) - f.low
	if f.low > 0 {
		f.items = append(make([]*T, 0, n), f.items[:n]...)
	}
	f.low = n
}
