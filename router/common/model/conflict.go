package model

import (
	"fmt"
	"slices"
	"strings"
)

// Conflict is a pair of patterns that both match Address, while neither pattern is more specific than the other. To resolve the
// conflict, add a rule for Intersection, which matches exactly the addresses that both patterns match. For example, "orders.*.*"
// and "*.eu.*" conflict unless the policy has a rule for "orders.eu.*".
type Conflict struct {
	Patterns     [2]string
	Address      string
	Intersection string
}

func (c Conflict) String() string {
	return fmt.Sprintf("the patterns %q and %q both match %q, and neither is more specific; add a rule for %q",
		c.Patterns[0], c.Patterns[1], c.Address, c.Intersection)
}

// Conflicts returns up to limit conflicts between the policy's patterns.
//
// Comparing all pairs of patterns would take quadratic time. Instead, Conflicts groups the patterns by shape (the pattern without
// its literal text), and compares the few shapes. Two shapes can conflict only if each is narrower than the other somewhere, for
// example by having a literal where the other has '*'. Two patterns of such shapes overlap exactly when the segments that are
// literal in both shapes are equal, so a hash join on these segments finds the pairs.
//
// For example, the shapes of "orders.*.paid" and "*.eu.paid" are both literal only in the third segment. The join key is "paid",
// so "orders.*.paid" is never compared with "*.eu.sent".
func (p *Policy) Conflicts(limit int) []Conflict {
	f := conflictFinder{rules: make(map[string]bool, len(p.Rules)), limit: limit}
	shapes := map[string]*shape{}
	var order []*shape
	for i := range p.Rules {
		pattern := p.Rules[i].Pattern
		if f.rules[pattern] {
			continue
		}
		f.rules[pattern] = true
		words, s := parseShape(pattern)
		if shapes[s.key] == nil {
			shapes[s.key] = s
			order = append(order, s)
		}
		s = shapes[s.key]
		s.patterns = append(s.patterns, words)
	}
	for i, a := range order {
		for _, b := range order[i+1:] {
			if f.compare(a, b); len(f.conflicts) >= limit {
				return f.conflicts
			}
		}
	}
	return f.conflicts
}

// shape is the structure of a pattern: the wildcards and separators, without the text of the literal segments.
type shape struct {
	key  string
	star []bool // which segments are '*'
	// seps holds the separator after each segment. A final '#' is not counted as a segment, so the last segment has a separator
	// only if the pattern ends with '#'.
	seps     string
	open     bool // the pattern ends with '#'
	patterns [][]string
}

func parseShape(pattern string) (words []string, s *shape) {
	s = new(shape)
	var key strings.Builder
	for tail, sep := pattern, byte(1); sep != 0; {
		if tail == "#" {
			s.open = true
			key.WriteByte('#')
			break
		}
		var word string
		word, sep, tail = cutSegment(tail)
		words, s.star = append(words, word), append(s.star, word == "*")
		if word == "*" {
			key.WriteByte('*')
		}
		if sep != 0 {
			s.seps += string(sep)
			key.WriteByte(sep)
		}
	}
	s.key = key.String()
	return words, s
}

// format returns the pattern that has shape s and the given segments.
func (s *shape) format(words []string) string {
	var b strings.Builder
	for i, word := range words {
		b.WriteString(word)
		if i < len(s.seps) {
			b.WriteByte(s.seps[i])
		}
	}
	if s.open {
		b.WriteByte('#')
	}
	return b.String()
}

type conflictFinder struct {
	rules     map[string]bool
	limit     int
	conflicts []Conflict
}

// compare finds the conflicts between the patterns of two shapes.
func (f *conflictFinder) compare(a, b *shape) {
	if len(a.star) > len(b.star) {
		a, b = b, a
	}
	both, narrowerA, narrowerB, ok := overlapShapes(a, b)
	if !ok {
		return
	}
	var common []int // the indexes of the segments that are literal in both shapes
	for i := range a.star {
		switch {
		case a.star[i] == b.star[i]:
			if !a.star[i] {
				common = append(common, i)
			}
		case a.star[i]:
			narrowerB = true
		default:
			narrowerA = true
		}
	}
	if !narrowerA || !narrowerB {
		return // One shape is at least as specific as the other everywhere, so their patterns cannot conflict.
	}
	key := func(words []string) string {
		var k []byte
		for _, i := range common {
			k = append(append(k, words[i]...), separators[0])
		}
		return string(k)
	}
	few, many := a, b
	if len(few.patterns) > len(many.patterns) {
		few, many = many, few
	}
	by := make(map[string][][]string, len(few.patterns))
	for _, words := range few.patterns {
		k := key(words)
		by[k] = append(by[k], words)
	}
	for _, x := range many.patterns {
		for _, y := range by[key(x)] {
			f.check(few, many, y, x, both)
			if len(f.conflicts) >= f.limit {
				return
			}
		}
	}
}

// Overlap reports whether some address matches both patterns. Either may be a plain address or a list.
func Overlap(a, b string) bool {
	return AnyElement(a, func(x string) bool {
		return AnyElement(b, func(y string) bool { return overlapElements(x, y) })
	})
}

// overlapElements is Overlap for patterns that are not lists.
func overlapElements(a, b string) bool {
	for a != "#" && b != "#" {
		wordA, sepA, tailA := cutSegment(a)
		wordB, sepB, tailB := cutSegment(b)
		if wordA != wordB && wordA != "*" && wordB != "*" {
			return false
		}
		if sepA == 0 || sepA != sepB {
			// One pattern ends here, or the separators differ, so only an address that ends at this segment can match both. Each
			// pattern must therefore end here too, or continue with only '#' ("a/#" also matches "a").
			return (sepA == 0 || tailA == "#") && (sepB == 0 || tailB == "#")
		}
		a, b = tailA, tailB
	}
	return true
}

// Intersect returns the pattern of the addresses that match both patterns, or false if there are none.
func Intersect(a, b string) (string, bool) {
	if !Overlap(a, b) {
		return "", false
	}
	wordsA, shapeA := parseShape(a)
	wordsB, shapeB := parseShape(b)
	if len(wordsA) > len(wordsB) {
		return Intersect(b, a)
	}
	both, _, _, _ := overlapShapes(shapeA, shapeB)
	return both.format(fillStars(wordsB, wordsA)), true
}

// fillStars merges the segments of two overlapping patterns. It copies the longer pattern, and replaces each '*' with the other
// pattern's segment at that position, if any.
func fillStars(longer, shorter []string) []string {
	words := slices.Clone(longer)
	for i := range shorter {
		if words[i] == "*" {
			words[i] = shorter[i]
		}
	}
	return words
}

// overlapShapes compares the lengths and separators of the shapes a and b, where a must not have more segments than b. The
// results are:
//   - ok, which reports whether some address can match both shapes.
//   - both, which is the shape of the intersection.
//   - narrowerA, which reports whether the ending of a excludes addresses that b matches. narrowerB reports the reverse.
func overlapShapes(a, b *shape) (both *shape, narrowerA, narrowerB, ok bool) {
	n := len(a.star)
	inner := max(0, n-1) // separators between the segments of a
	if a.seps[:inner] != b.seps[:inner] {
		return nil, false, false, false
	}
	switch {
	case n < len(b.star):
		return b, false, true, a.open && (n == 0 || a.seps[inner] == b.seps[inner])
	case a.open && b.open && a.seps != b.seps: // For example, "a/#" and "a.#" overlap only in the address "a".
		return &shape{seps: a.seps[:inner]}, true, true, true
	case a.open:
		return b, false, !b.open, true
	}
	return a, b.open, false, true
}

// check records a conflict between the pattern x of shape a and the pattern y of shape b, unless the policy has a rule for the
// intersection.
func (f *conflictFinder) check(a, b *shape, x, y []string, both *shape) {
	if len(x) < len(y) {
		a, b, x, y = b, a, y, x
	}
	words := fillStars(x, y)
	intersection := both.format(words)
	if f.rules[intersection] {
		return
	}
	for i, word := range words {
		if word == "*" {
			words[i] = "x"
		}
	}
	address := (&shape{seps: both.seps[:max(0, len(words)-1)]}).format(words)
	patterns := [2]string{a.format(x), b.format(y)}
	slices.Sort(patterns[:])
	f.conflicts = append(f.conflicts, Conflict{Patterns: patterns, Address: address, Intersection: intersection})
}
