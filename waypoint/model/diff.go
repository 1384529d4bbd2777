package model

import (
	"cmp"
	"slices"
)

// RuleDiff describes how one rule differs between two policies.
type RuleDiff struct {
	Pattern string // "" for the default rule
	// IsUser marks a difference in the caps of User, or of the default user if User is "".
	IsUser bool
	User   string
	// Added and Removed mark a rule that only one of the policies has.
	Added, Removed bool
	Fields         []FieldDiff // excluding the pattern
}

// FieldDiff is a field's old and new value. "" means unset.
type FieldDiff struct{ Name, From, To string }

// Diff lists the differences between two policies: the default rule, then address rules by pattern, then user rules by
// name. It ignores the order of rules.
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
	return append(list, diffUsers(&from.UserPolicy, &to.UserPolicy)...)
}

// sorted returns the rules ordered by pattern.
func (p *Policy) sorted() []*Rule {
	list := make([]*Rule, len(p.Rules))
	for i := range p.Rules {
		list[i] = &p.Rules[i]
	}
	slices.SortStableFunc(list, func(a, b *Rule) int { return cmp.Compare(a.Pattern, b.Pattern) })
	return list
}
