package model

import (
	"cmp"
	"slices"
)

// RuleDiff is what changes in one rule from one policy to another.
type RuleDiff struct {
	Pattern string // "": the default
	// OfUsers: it is a rule for User, "": for all whom no rule names.
	IsUser bool
	User   string
	// Added and Removed: one of the policies has no such rule.
	Added, Removed bool
	Fields         []FieldDiff // but for the pattern
}

// FieldDiff is a field that says something else. "": it says nothing.
type FieldDiff struct{ Name, From, To string }

// Diff lists what changes from one policy to another: the default first, then rules by pattern, then those of users. Their order means nothing.
func Diff(from, to *Policy) []RuleDiff {
	var list []RuleDiff
	add := func(d RuleDiff, a, b *Rule) {
		for _, f := range fields[1:] {
			if x, y := f.Get(a), f.Get(b); x != y {
				d.Fields = append(d.Fields, FieldDiff{f.Name, x, y})
			}
		}
		if d.Added || d.Removed || len(d.Fields) > 0 {
			list = append(list, d)
		}
	}
	add(RuleDiff{}, &from.Default, &to.Default)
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
			add(RuleDiff{Pattern: a[0].Pattern, Removed: true}, a[0], new(Rule))
			a = a[1:]
		case order > 0:
			add(RuleDiff{Pattern: b[0].Pattern, Added: true}, new(Rule), b[0])
			b = b[1:]
		default:
			add(RuleDiff{Pattern: a[0].Pattern}, a[0], b[0])
			a, b = a[1:], b[1:]
		}
	}
	return append(list, compareUsers(&from.UserPolicy, &to.UserPolicy)...)
}

// sorted lists the rules by pattern.
func (p *Policy) sorted() []*Rule {
	list := make([]*Rule, len(p.Rules))
	for i := range p.Rules {
		list[i] = &p.Rules[i]
	}
	slices.SortStableFunc(list, func(a, b *Rule) int { return cmp.Compare(a.Pattern, b.Pattern) })
	return list
}
