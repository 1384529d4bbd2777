package model

import (
	"fmt"
	"slices"
	"strings"
)

// Conflict is two patterns that match an address, neither of which matches only what the other does: it is open which of them counts. Remedy is
// the pattern of all that both match; a rule for it says what counts there.
type Conflict struct {
	Patterns     [2]string
	Address      string
	Intersection string
}

func (t Conflict) String() string {
	return fmt.Sprintf("the patterns %q and %q both match %q, and neither is more specific; add a rule for %q", t.Patterns[0], t.Patterns[1], t.Address, t.Intersection)
}

// Conflicts lists patterns between which it is open which counts, the given number at most.
//
// Patterns are compared by their shape, which is all but the words. If both of two shapes match something that the other does not, their
// patterns tie where they have the same words in common, and these are looked up. So the time goes with the number of patterns and of
// shapes, and shapes are few.
func (p *Policy) Conflicts(most int) []Conflict {
	f := tieFinder{rules: make(map[string]bool, len(p.Rules)), most: most}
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
			if f.compare(a, b); len(f.ties) >= most {
				return f.ties
			}
		}
	}
	return f.ties
}

// shape is a pattern without its words.
type shape struct {
	key      string
	any      []bool // which segments are '*'
	seps     string // behind each segment, but for the last; with open behind that, too
	open     bool   // it ends with '#'
	patterns [][]string
}

func parseShape(pattern string) (words []string, s *shape) {
	s = new(shape)
	var key strings.Builder
	for rest, sep := pattern, byte(1); sep != 0; {
		if rest == "#" {
			s.open = true
			key.WriteByte('#')
			break
		}
		var word string
		word, sep, rest = cutSegment(rest)
		words, s.any = append(words, word), append(s.any, word == "*")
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

// write is the pattern of a shape with these words.
func (s *shape) write(words []string) string {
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

type tieFinder struct {
	rules map[string]bool
	most  int
	ties  []Conflict
}

// compare finds the ties between the patterns of two shapes.
func (f *tieFinder) compare(a, b *shape) {
	if len(a.any) > len(b.any) {
		a, b = b, a
	}
	both, lessA, lessB, ok := overlap(a, b)
	if !ok {
		return
	}
	var common []int // segments that have a word in both
	for i := range a.any {
		switch {
		case a.any[i] == b.any[i]:
			if !a.any[i] {
				common = append(common, i)
			}
		case a.any[i]:
			lessB = true
		default:
			lessA = true
		}
	}
	if !lessA || !lessB {
		return // one of them matches all that the other does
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
			if len(f.ties) >= f.most {
				return
			}
		}
	}
}

// overlap says whether patterns of two shapes can match the same address, as far as lengths and separators go; a has no more segments than b.
// both is the shape of what both match, lessA and lessB that by its end one of them matches less.
func overlap(a, b *shape) (both *shape, lessA, lessB, ok bool) {
	n := len(a.any)
	inner := max(0, n-1) // separators between the segments of a
	if a.seps[:inner] != b.seps[:inner] {
		return nil, false, false, false
	}
	switch {
	case n < len(b.any):
		return b, false, true, a.open && (n == 0 || a.seps[inner] == b.seps[inner])
	case a.open && b.open && a.seps != b.seps: // a/# and a.#
		return &shape{seps: a.seps[:inner]}, true, true, true
	case a.open:
		return b, false, !b.open, true
	}
	return a, b.open, false, true
}

// check notes a tie between two patterns, unless there is a rule for all that both match.
func (f *tieFinder) check(a, b *shape, x, y []string, both *shape) {
	if len(x) < len(y) {
		a, b, x, y = b, a, y, x
	}
	words := slices.Clone(x)
	for i := range y {
		if words[i] == "*" {
			words[i] = y[i]
		}
	}
	remedy := both.write(words)
	if f.rules[remedy] {
		return
	}
	for i, word := range words {
		if word == "*" {
			words[i] = "x"
		}
	}
	address := (&shape{seps: both.seps[:max(0, len(words)-1)]}).write(words)
	patterns := [2]string{a.write(x), b.write(y)}
	slices.Sort(patterns[:])
	f.ties = append(f.ties, Conflict{Patterns: patterns, Address: address, Intersection: remedy})
}
