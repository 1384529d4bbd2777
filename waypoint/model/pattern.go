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

// Match reports whether an address matches a pattern. See Rule.Pattern for the syntax.
func Match(pattern, address string) bool {
	for {
		if pattern == "#" {
			return true
		}
		p, pSep, pTail := cutSegment(pattern)
		a, aSep, aTail := cutSegment(address)
		if p != a && p != "*" {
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

// branch is a node in the trie of a policy's patterns: the alternatives at the start of a pattern or after a separator.
//
// A lookup tries the literal segment, then '*', then '#', and backtracks on failure. The first match is therefore the
// most specific one, provided that the policy has no Conflicts.
type branch struct {
	words map[string]*segment
	star  *segment
	hash  *Rule
}

// segment is one segment shared by some patterns.
type segment struct {
	end  *Rule     // the rule whose pattern ends here
	next [2]branch // indexed like separators
}

func newTree(rules []Rule) *branch {
	t := new(branch)
	for i := range rules {
		t.add(rules[i].Pattern, &rules[i])
	}
	return t
}

// add inserts a pattern. The first of several equal patterns wins.
func (b *branch) add(pattern string, rule *Rule) {
	if pattern == "#" {
		if b.hash == nil {
			b.hash = rule
		}
		return
	}
	word, sep, tail := cutSegment(pattern)
	s := b.words[word]
	if word == "*" {
		s = b.star
	}
	if s == nil {
		s = new(segment)
		switch {
		case word == "*":
			b.star = s
		case b.words == nil:
			b.words = map[string]*segment{word: s}
		default:
			b.words[word] = s
		}
	}
	switch {
	case sep != 0:
		s.after(sep).add(tail, rule)
	case s.end == nil:
		s.end = rule
	}
}

func (s *segment) after(sep byte) *branch {
	if sep == separators[0] {
		return &s.next[0]
	}
	return &s.next[1]
}

// find returns the rule that matches the remainder of an address, or nil.
func (b *branch) find(address string) *Rule {
	if b.words != nil || b.star != nil {
		word, sep, tail := cutSegment(address)
		if s := b.words[word]; s != nil {
			if rule := s.find(sep, tail); rule != nil {
				return rule
			}
		}
		if b.star != nil {
			if rule := b.star.find(sep, tail); rule != nil {
				return rule
			}
		}
	}
	return b.hash
}

func (s *segment) find(sep byte, tail string) *Rule {
	switch {
	case sep != 0:
		return s.after(sep).find(tail)
	case s.end != nil:
		return s.end
	case s.next[0].hash != nil:
		return s.next[0].hash // "a/#" also matches "a"
	}
	return s.next[1].hash
}
