package model

import (
	"maps"
	"strings"
)

// PatternMap maps patterns to values, and finds the patterns that match an address. The zero value is an empty map. Concurrent
// lookups are safe only while the map is not being modified.
//
// The map is a path-compressed trie of segments. For example, "orders.eu.paid" and "orders.eu.*" are stored as a node with the
// label "orders.eu" and the children "paid" and "*". Every node has a value or at least two children, so a new pattern costs at
// most two nodes plus the pattern's bytes, regardless of the number of segments. A lookup follows at most one path for each
// arrangement of wildcards (PatternShape) in the map.
type PatternMap[V any] struct {
	root branch[V]
	len  int
}

// branch holds sibling nodes: either the top-level nodes, or the children that follow one separator of a node. The siblings are
// indexed by the first segment of their labels, which is a literal word, '*' or '#'.
type branch[V any] struct {
	words   map[string]*patternNode[V]
	star    *patternNode[V]
	hash    *patternNode[V]
	deleted int // deletions since branch.words was allocated
}

// patternNode is a sequence of segments that one or more patterns share.
type patternNode[V any] struct {
	label string       // label consists of whole segments. The string is a copy, so that a deleted pattern does not stay in memory.
	value *V           // the value of the pattern that ends here, or nil
	next  [2]branch[V] // next[0] holds the children after '/', and next[1] those after '.'
}

// Len returns the number of patterns.
func (m *PatternMap[V]) Len() int { return m.len }

// Get returns the value of exactly this pattern.
func (m *PatternMap[V]) Get(pattern string) (v V, ok bool) {
	if n := m.root.find(pattern); n != nil && n.value != nil {
		return *n.value, true
	}
	return v, false
}

// Set adds a pattern or replaces its value. The pattern need not have a wildcard.
func (m *PatternMap[V]) Set(pattern string, v V) {
	n := m.root.insert(pattern)
	if n.value == nil {
		m.len++
	}
	n.value = &v
}

// Delete removes a pattern, if present.
func (m *PatternMap[V]) Delete(pattern string) {
	if _, ok := m.Get(pattern); ok {
		m.root.remove(pattern)
		m.len--
	}
}

// Each calls yield with the value of every pattern that matches address, as defined by Subscribes, until yield returns false. At
// each segment, a literal is visited before '*', and '*' before '#'. Each does not allocate.
//
// The result is the number of segments compared, which measures the cost of the lookup.
func (m *PatternMap[V]) Each(address string, yield func(V) bool) (compared int) {
	if needsLiteral(address) {
		m.root.child(address).each(address, yield, &compared)
	} else {
		m.root.each(address, yield, &compared)
	}
	return compared
}

// First returns the first value that Each would yield.
func (m *PatternMap[V]) First(address string) (first V, ok bool) {
	m.Each(address, func(v V) bool {
		first = v
		ok = true
		return false
	})
	return first, ok
}

// getSubtree is like Get(word + sep + "#"), as in "orders.#", but does not allocate. word must be a literal segment.
func (m *PatternMap[V]) getSubtree(word string, sep byte) (v V, ok bool) {
	n := m.root.words[word]
	if n == nil {
		return v, false
	}
	if rest := n.label[len(word):]; rest == "" {
		n = n.after(sep).find("#")
	} else if rest[0] != sep || rest[1:] != "#" {
		return v, false
	}
	if n == nil || n.value == nil {
		return v, false
	}
	return *n.value, true
}

// child returns the node whose label begins with the first segment of pattern, or nil.
func (b *branch[V]) child(pattern string) *patternNode[V] {
	switch word, _, _ := cutSegment(pattern); word {
	case "*":
		return b.star
	case "#":
		return b.hash
	default:
		return b.words[word]
	}
}

// setChild makes n the node for the first segment of label. If n is nil, the existing node is removed.
func (b *branch[V]) setChild(label string, n *patternNode[V]) {
	switch word, _, _ := cutSegment(label); {
	case word == "*":
		b.star = n
	case word == "#":
		b.hash = n
	case n == nil:
		b.deleteWord(word)
	case b.words == nil:
		b.words = map[string]*patternNode[V]{word: n}
	default:
		b.words[word] = n
	}
}

// deleteWord removes the child for a literal segment. A Go map never shrinks, so b.words is reallocated once the deletions
// outnumber the remaining entries.
func (b *branch[V]) deleteWord(word string) {
	delete(b.words, word)
	b.deleted++
	if b.deleted > len(b.words) {
		b.words = maps.Collect(maps.All(b.words))
		b.deleted = 0
	}
}

// find returns the node at which a pattern ends, or nil.
func (b *branch[V]) find(pattern string) *patternNode[V] {
	n := b.child(pattern)
	if n == nil || n.label == pattern {
		return n
	}
	shared := sharedSegments(n.label, pattern)
	if shared < len(n.label) {
		return nil
	}
	return n.after(pattern[shared]).find(pattern[shared+1:])
}

// insert is like find, but creates the node if necessary.
func (b *branch[V]) insert(pattern string) *patternNode[V] {
	n := b.child(pattern)
	if n == nil {
		n = &patternNode[V]{label: strings.Clone(pattern)}
		b.setChild(n.label, n)
		return n
	}
	shared := sharedSegments(n.label, pattern)
	if shared < len(n.label) {
		// The pattern ends or diverges in the middle of the label, so split the node. The shared segments become a new parent.
		parent := &patternNode[V]{label: strings.Clone(n.label[:shared])}
		below := parent.after(n.label[shared])
		n.label = strings.Clone(n.label[shared+1:])
		below.setChild(n.label, n)
		b.setChild(parent.label, parent)
		n = parent
	}
	if shared == len(pattern) {
		return n
	}
	return n.after(pattern[shared]).insert(pattern[shared+1:])
}

// remove deletes a pattern that is present, and the nodes that are no longer needed.
func (b *branch[V]) remove(pattern string) {
	n := b.child(pattern)
	if rest := pattern[len(n.label):]; rest == "" {
		n.value = nil
	} else {
		n.after(rest[0]).remove(rest[1:])
	}
	if n.value != nil || n.next[0].len()+n.next[1].len() > 1 {
		return
	}
	b.setChild(n.label, nil)
	for i := range n.next {
		if only := n.next[i].anyChild(); only != nil {
			only.label = n.label + separators[i:i+1] + only.label
			b.setChild(only.label, only)
		}
	}
}

// sharedSegments returns the length in bytes of the leading segments that a and b have in common. The first segments of a and b
// must be equal.
func sharedSegments(a, b string) (length int) {
	for start := 0; ; start = length + 1 {
		aWord, aSep, _ := cutSegment(a[start:])
		bWord, bSep, _ := cutSegment(b[start:])
		if aWord != bWord {
			return length
		}
		length = start + len(aWord)
		if aSep == 0 || aSep != bSep {
			return length
		}
	}
}

func (b *branch[V]) len() int {
	n := len(b.words)
	if b.star != nil {
		n++
	}
	if b.hash != nil {
		n++
	}
	return n
}

func (b *branch[V]) anyChild() *patternNode[V] {
	for _, n := range b.words {
		return n
	}
	if b.star != nil {
		return b.star
	}
	return b.hash
}

func (n *patternNode[V]) after(sep byte) *branch[V] {
	if sep == separators[0] {
		return &n.next[0]
	}
	return &n.next[1]
}

// branch.each calls yield for the patterns under b that match address, which is the part of the address that is still unmatched.
// It returns false as soon as yield returns false.
func (b *branch[V]) each(address string, yield func(V) bool, compared *int) bool {
	if len(b.words) > 0 {
		word, _, _ := cutSegment(address)
		if !b.words[word].each(address, yield, compared) {
			return false
		}
	}
	return b.star.each(address, yield, compared) && b.hash.each(address, yield, compared)
}

// patternNode.each is like branch.each for the single node n, which may be nil.
func (n *patternNode[V]) each(address string, yield func(V) bool, compared *int) bool {
	if n == nil {
		return true
	}
	for label := n.label; label != "#"; {
		*compared++
		want, labelSep, labelTail := cutSegment(label)
		word, sep, tail := cutSegment(address)
		switch {
		case !matchesSegment(want, word):
			return true
		case labelSep == 0 && sep != 0:
			return n.after(sep).each(tail, yield, compared)
		case labelSep == 0:
			// The address ends with this node's label. Besides the node itself, its '#' children match, because "a/#" also
			// matches "a". The next case applies the same rule to a '#' within the label.
			return n.visit(yield) && n.next[0].hash.each("", yield, compared) && n.next[1].hash.each("", yield, compared)
		case sep == 0 && labelTail == "#":
			return n.visit(yield)
		case sep != labelSep:
			return true
		}
		label = labelTail
		address = tail
	}
	return n.visit(yield)
}

func (n *patternNode[V]) visit(yield func(V) bool) bool { return n.value == nil || yield(*n.value) }
