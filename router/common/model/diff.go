package model

import (
	"maps"
	"slices"
)

// RuleDiff describes how one rule differs between two policies.
type RuleDiff struct {
	Pattern string // "" for the default rule
	// IsUser is set if the difference is in a user's caps. User is the user's name, or "" for the default user.
	IsUser bool
	User   string
	// Added and Removed mark a rule that only one of the policies has.
	Added, Removed bool
	Fields         []FieldDiff // excluding the pattern
}

// FieldDiff is a field's old and new value. "" means unset.
type FieldDiff struct{ Name, From, To string }

// Diff lists the differences between two policies: first the default rule, then the address rules sorted by pattern, and then the
// user rules sorted by name. The order of the rules within a policy is ignored.
func Diff(from, to *Policy) (list []RuleDiff) {
	add := func(d RuleDiff) {
		if d.Added || d.Removed || len(d.Fields) > 0 {
			list = append(list, d)
		}
	}
	add(RuleDiff{Fields: diffRule(from.Default, to.Default)})
	pairUp(from.Rules, to.Rules, func(r Rule) string { return r.Pattern }, func(pattern string, a, b Rule, added, removed bool) {
		add(RuleDiff{Pattern: pattern, Added: added, Removed: removed, Fields: diffRule(a, b)})
	})
	add(RuleDiff{IsUser: true, Fields: diffCaps(from.DefaultUser, to.DefaultUser)})
	pairUp(from.Users, to.Users, func(r UserRule) string { return r.Name }, func(name string, a, b UserRule, added, removed bool) {
		add(RuleDiff{IsUser: true, User: name, Added: added, Removed: removed, Fields: diffCaps(a.UserCaps, b.UserCaps)})
	})
	return list
}

// pairUp pairs the rules of two lists by key, and calls visit for each key that occurs in either list, in sorted order. A rule
// that is missing from one list is passed as the zero value.
func pairUp[R any](from, to []R, key func(R) string, visit func(key string, before, after R, added, removed bool)) {
	before, after := map[string]R{}, map[string]R{}
	for _, r := range from {
		before[key(r)] = r
	}
	for _, r := range to {
		after[key(r)] = r
	}
	keys := slices.AppendSeq(slices.Collect(maps.Keys(before)), maps.Keys(after))
	slices.Sort(keys)
	for _, k := range slices.Compact(keys) {
		a, had := before[k]
		b, has := after[k]
		visit(k, a, b, !had, !has)
	}
}

func diffRule(from, to Rule) (list []FieldDiff) {
	for _, f := range fields[1:] {
		if a, b := f.Get(&from), f.Get(&to); a != b {
			list = append(list, FieldDiff{f.Name, a, b})
		}
	}
	return list
}

func diffCaps(from, to UserCaps) (list []FieldDiff) {
	for _, f := range userFields {
		if a, b := f.Get(&from), f.Get(&to); a != b {
			list = append(list, FieldDiff{f.Name, a, b})
		}
	}
	return list
}
