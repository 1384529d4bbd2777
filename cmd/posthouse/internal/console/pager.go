package console

// pager describes the position of a page within a list. The URL parameter "offset" selects the page.
type pager struct {
	First, Last    uint64 // positions of the page's first and last row in the list, starting at 1
	Matches        int
	Previous, Next string // URLs; empty at the ends
}

func (r *request) pager(offset uint64, rows, matches int) pager {
	p := pager{First: offset + 1, Last: offset + uint64(rows), Matches: matches}
	if offset > 0 {
		// The list may have shrunk to fewer than offset rows. In that case, link to the last rows that still exist.
		p.Previous = r.With("offset", max(min(offset, uint64(matches)), pageSize)-pageSize)
	}
	if p.Last < uint64(matches) {
		p.Next = r.With("offset", p.Last)
	}
	return p
}
