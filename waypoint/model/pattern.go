package model

import (
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// separators divide an address into segments. They are not interchangeable: "a.b" does not match "a/b".
const separators = "/."

// maxPatternLen bounds a pattern, in bytes. A longer address cannot have a durable subscription.
const maxPatternLen = 1024

// ParsePattern validates a pattern and returns its canonical form.
func ParsePattern(s string) (string, error) {
	if strings.Trim(s, separators) == "" {
		return "", fmt.Errorf("%q is not a pattern; use an address, with * for one segment and a final # for any number", s)
	}
	if len(s) > maxPatternLen {
		return "", fmt.Errorf("the pattern has %d bytes; the maximum is %d", len(s), maxPatternLen)
	}
	for tail, sep := s, byte(1); sep != 0; {
		var word string
		word, sep, tail = cutSegment(tail)
		if word != "*" && word != "#" && strings.ContainsAny(word, "*#") {
			return "", fmt.Errorf("%q: %q mixes a wildcard with text; * and # must be whole segments", s, word)
		}
		if word == "#" && sep != 0 {
			return "", fmt.Errorf("%q: # must be the last segment", s)
		}
	}
	return amqp.CanonicalAddress(s), nil
}

// IsPattern reports whether an address has a segment that is '*' or '#'. Clients may subscribe to such an address, but not
// publish to it. A '*' or '#' within a longer segment is an ordinary character.
func IsPattern(address string) bool {
	if strings.IndexByte(address, '*') < 0 && strings.IndexByte(address, '#') < 0 {
		return false
	}
	for tail, sep := address, byte(1); sep != 0; {
		var word string
		if word, sep, tail = cutSegment(tail); word == "*" || word == "#" {
			return true
		}
	}
	return false
}

// needsLiteral reports whether a subscription's pattern must spell out the first segment of an address.
func needsLiteral(address string) bool { return strings.HasPrefix(address, "$") }

// Subscribes reports whether a subscription to pattern, which may be a plain address, selects an address. It is Match,
// except that no wildcard matches a first segment that begins with '$'.
func Subscribes(pattern, address string) bool {
	return Match(pattern, address) && (!needsLiteral(address) || needsLiteral(pattern))
}

// Match reports whether an address matches a pattern. See Rule.Pattern for the syntax. If address is itself a pattern,
// Match reports whether everything that it matches also matches pattern.
func Match(pattern, address string) bool {
	for {
		if pattern == "#" {
			return true
		}
		p, pSep, pTail := cutSegment(pattern)
		a, aSep, aTail := cutSegment(address)
		if p != a && (p != "*" || a == "#") {
			return false
		}
		if pSep == 0 || aSep == 0 {
			// "a/#" also matches "a".
			return pSep == aSep || (pSep != 0 && pTail == "#")
		}
		if pSep != aSep {
			return false
		}
		pattern, address = pTail, aTail
	}
}

// cutSegment splits off the first segment. sep is 0 if it was the last.
func cutSegment(s string) (segment string, sep byte, tail string) {
	for i := 0; i < len(s); i++ {
		if s[i] == '/' || s[i] == '.' {
			return s[:i], s[i], s[i+1:]
		}
	}
	return s, 0, ""
}

// PatternMap maps patterns to values, and finds the patterns that match an address in a time that depends on the number of
// matches, not of patterns. The zero value is an empty map. It is not safe for concurrent use while it is modified.
type PatternMap[V any] struct {
	root branch[V]
	len  int
}

// branch is a node in a PatternMap's trie: the alternatives at the start of a pattern or after a separator.
type branch[V any] struct {
	words map[string]*segment[V]
	star  *segment[V]
	hash  *V
}

// segment is one segment shared by some patterns.
type segment[V any] struct {
	end  *V           // of the pattern that ends here
	next [2]branch[V] // indexed like separators
}

// Len returns the number of patterns.
func (m *PatternMap[V]) Len() int { return m.len }

// Get returns the value of exactly this pattern.
func (m *PatternMap[V]) Get(pattern string) (v V, ok bool) {
	if slot := m.root.slot(pattern, false); slot != nil && *slot != nil {
		return **slot, true
	}
	return v, false
}

// Set adds a pattern or replaces its value. The pattern need not have a wildcard.
func (m *PatternMap[V]) Set(pattern string, v V) {
	slot := m.root.slot(pattern, true)
	if *slot == nil {
		m.len++
	}
	*slot = &v
}

// Delete removes a pattern, if the map has it.
func (m *PatternMap[V]) Delete(pattern string) {
	if slot := m.root.slot(pattern, false); slot != nil && *slot != nil {
		*slot = nil
		m.len--
		m.root.prune(pattern)
	}
}

// Each calls yield for the value of every pattern that matches an address in the sense of Subscribes, until yield returns
// false. At each segment a literal comes before '*', and '*' before '#'. Each does not allocate.
func (m *PatternMap[V]) Each(address string, yield func(V) bool) {
	if !needsLiteral(address) {
		m.root.each(address, yield)
		return
	}
	word, sep, tail := cutSegment(address)
	m.root.words[word].each(sep, tail, yield)
}

// First returns the first value that Each would yield.
func (m *PatternMap[V]) First(address string) (first V, ok bool) {
	m.Each(address, func(v V) bool {
		first, ok = v, true
		return false
	})
	return first, ok
}

// slot returns where a pattern's value is stored. Without create, it returns nil if the trie lacks that path.
func (b *branch[V]) slot(pattern string, create bool) **V {
	if pattern == "#" {
		return &b.hash
	}
	word, sep, tail := cutSegment(pattern)
	s := b.child(word)
	if s == nil {
		if !create {
			return nil
		}
		s = new(segment[V])
		switch {
		case word == "*":
			b.star = s
		case b.words == nil:
			b.words = map[string]*segment[V]{word: s}
		default:
			b.words[word] = s
		}
	}
	if sep == 0 {
		return &s.end
	}
	return s.after(sep).slot(tail, create)
}

// prune removes the segments along a pattern's path that no pattern uses any more.
func (b *branch[V]) prune(pattern string) {
	word, sep, tail := cutSegment(pattern)
	s := b.child(word)
	if s == nil {
		return
	}
	if sep != 0 {
		s.after(sep).prune(tail)
	}
	switch {
	case s.end != nil || !s.next[0].empty() || !s.next[1].empty():
	case word == "*":
		b.star = nil
	default:
		delete(b.words, word)
	}
}

func (b *branch[V]) child(word string) *segment[V] {
	if word == "*" {
		return b.star
	}
	return b.words[word]
}

func (b *branch[V]) empty() bool { return len(b.words) == 0 && b.star == nil && b.hash == nil }

func (s *segment[V]) after(sep byte) *branch[V] {
	if sep == separators[0] {
		return &s.next[0]
	}
	return &s.next[1]
}

// each visits the patterns that match the remainder of an address. It returns false once yield has.
func (b *branch[V]) each(address string, yield func(V) bool) bool {
	if len(b.words) > 0 || b.star != nil {
		word, sep, tail := cutSegment(address)
		if !b.words[word].each(sep, tail, yield) || word != "#" && !b.star.each(sep, tail, yield) {
			return false
		}
	}
	return b.hash == nil || yield(*b.hash)
}

// each is branch.each after a matching segment. s may be nil.
func (s *segment[V]) each(sep byte, tail string, yield func(V) bool) bool {
	switch {
	case s == nil:
		return true
	case sep != 0:
		return s.after(sep).each(tail, yield)
	}
	for _, v := range [...]*V{s.end, s.next[0].hash, s.next[1].hash} { // "a/#" also matches "a"
		if v != nil && !yield(*v) {
			return false
		}
	}
	return true
}
