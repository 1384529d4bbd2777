package endpoint

import "slices"

// idTable maps delivery-ids to deliveries. IDs are assigned in sequence and mostly settled in sequence, so the table consists of
// pages of 16 consecutive IDs, and the last page used is cached. A hostile peer gains little by scattering IDs or naming huge
// ranges: an isolated ID costs one page, and the cost of iterating over any range is bounded by the number of pages.
type idTable[T any] struct {
	pages    map[uint32]*idPage[T]
	last     *idPage[T] // most recently used page, or nil
	lastNo   uint32
	n        int
	maxPages int // high-water mark of len(pages) since the map was allocated
	spare    []*idPage[T]
}

const (
	idPageBits    = 4
	idPageSize    = 1 << idPageBits
	maxSparePages = 64
)

type idPage[T any] struct {
	live int
	slot [idPageSize]*T
}

func (t *idTable[T]) page(no uint32) *idPage[T] {
	if t.last != nil && t.lastNo == no {
		return t.last
	}
	p := t.pages[no]
	if p != nil {
		t.last = p
		t.lastNo = no
	}
	return p
}

// put stores v under id, replacing any previous entry.
func (t *idTable[T]) put(id uint32, v *T) {
	no := id >> idPageBits
	p := t.page(no)
	if p == nil {
		if n := len(t.spare); n > 0 {
			p = t.spare[n-1]
			t.spare = t.spare[:n-1]
		} else {
			p = new(idPage[T])
		}
		if t.pages == nil {
			t.pages = make(map[uint32]*idPage[T])
		}
		t.pages[no] = p
		t.maxPages = max(t.maxPages, len(t.pages))
		t.last = p
		t.lastNo = no
	}
	s := &p.slot[id%idPageSize]
	if *s == nil {
		p.live++
		t.n++
	}
	*s = v
}

// remove deletes the entry for id, if any.
func (t *idTable[T]) remove(id uint32) {
	no := id >> idPageBits
	p := t.page(no)
	if p == nil || p.slot[id%idPageSize] == nil {
		return
	}
	p.slot[id%idPageSize] = nil
	p.live--
	t.n--
	if p.live > 0 {
		return
	}
	delete(t.pages, no)
	t.last = nil
	if len(t.pages) == 0 && t.maxPages > 1024 {
		t.pages, t.maxPages = nil, 0 // Drop the large, empty map, because Go maps never shrink.
	}
	if len(t.spare) < maxSparePages {
		t.spare = append(t.spare, p)
	}
}

// len returns the number of entries.
func (t *idTable[T]) len() int { return t.n }

// each calls f for the entries with IDs from first to last inclusive, in that order. The range may wrap around to 0. f may remove
// the current entry.
func (t *idTable[T]) each(first, last uint32, f func(id uint32, v *T)) {
	if serialLess(last, first) {
		return
	}
	from, to := first>>idPageBits, last>>idPageBits
	const pageNos = 1 << (32 - idPageBits)
	span := (to - from) % pageNos
	if span <= uint32(len(t.pages)) {
		for i := uint32(0); i <= span; i++ {
			t.eachInPage((from+i)%pageNos, first, last, f)
		}
		return
	}
	var nos []uint32
	for no := range t.pages {
		if (no-from)%pageNos <= span {
			nos = append(nos, no)
		}
	}
	slices.SortFunc(nos, func(a, b uint32) int { return int((a-from)%pageNos) - int((b-from)%pageNos) })
	for _, no := range nos {
		t.eachInPage(no, first, last, f)
	}
}

func (t *idTable[T]) eachInPage(no, first, last uint32, f func(id uint32, v *T)) {
	p := t.page(no)
	if p == nil {
		return
	}
	base := no << idPageBits
	from, to := uint32(0), uint32(idPageSize-1)
	if first>>idPageBits == no {
		from = first % idPageSize
	}
	if last>>idPageBits == no {
		to = last % idPageSize
	}
	for i := from; i <= to; i++ {
		if p.live == 0 {
			return // f emptied the page, which may already be reused for other ids
		}
		id := base + i
		if v := p.slot[i]; v != nil && id-first <= last-first {
			f(id, v)
		}
	}
}
