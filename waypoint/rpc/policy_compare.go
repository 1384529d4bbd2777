package rpc

import (
	"cmp"
	"slices"
)

// Difference is what changes in one rule from one policy to another.
type Difference struct {
	Pattern string // "": the default
	// OfUsers: it is a rule for User, "": for all whom no rule names.
	OfUsers bool
	User    string
	// Added and Removed: one of the policies has no such rule.
	Added, Removed bool
	Fields         []FieldDifference // but for the pattern
}

// FieldDifference is a field that says something else. "": it says nothing.
type FieldDifference struct{ Name, From, To string }

// Compare lists what changes from one policy to another: the default first, then rules by pattern, then those of users. Their order means nothing.
func Compare(from, to *Policy) []Difference {
	var list []Difference
	add := func(d Difference, a, b *AddressPolicy) {
		for _, f := range fields[1:] {
			if x, y := f.Said(a), f.Said(b); x != y {
				d.Fields = append(d.Fields, FieldDifference{f.Name, x, y})
			}
		}
		if d.Added || d.Removed || len(d.Fields) > 0 {
			list = append(list, d)
		}
	}
	add(Difference{}, &from.Default, &to.Default)
	a, b := from.sorted(), to.sorted()
	for len(a)+len(b) > 0 {
		order := 0
		switch {
		case len(a) == 0:
			order = 1
		case len(b) == 0:
			order = -1
		default:
			order = cmp.Compare(a[0].Pattern, b[0].Pattern)
		}
		switch {
		case order < 0:
			add(Difference{Pattern: a[0].Pattern, Removed: true}, a[0], new(AddressPolicy))
			a = a[1:]
		case order > 0:
			add(Difference{Pattern: b[0].Pattern, Added: true}, new(AddressPolicy), b[0])
			b = b[1:]
		default:
			add(Difference{Pattern: a[0].Pattern}, a[0], b[0])
			a, b = a[1:], b[1:]
		}
	}
	return append(list, compareUsers(&from.Users, &to.Users)...)
}

// sorted lists the rules by pattern.
func (p *Policy) sorted() []*AddressPolicy {
	list := make([]*AddressPolicy, len(p.Addresses))
	for i := range p.Addresses {
		list[i] = &p.Addresses[i]
	}
	slices.SortStableFunc(list, func(a, b *AddressPolicy) int { return cmp.Compare(a.Pattern, b.Pattern) })
	return list
}
