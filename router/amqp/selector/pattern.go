package selector

import (
	"bytes"
	"slices"
	"unicode/utf8"
)

// A LIKE pattern is split into a literal prefix, a literal suffix, and a middle that begins and ends with a wildcard. The prefix
// and the suffix are compared directly.
//
// The middle is matched by an automaton that tracks all possible states at once, with one bit per state (the Shift-And
// algorithm). State i means that the first i elements have matched, where an element is a literal byte or a _. A % adds no state,
// but keeps the preceding state active. A match therefore processes each byte of the string once for every 64 elements, whereas
// backtracking could process each byte once per element.
//
// For example, 'a%bc%d' has the prefix "a", the suffix "d", and the middle %bc% with the states 0, 1 and 2. For the string
// "axbcd", the automaton reads "xbc". The active states are {0} after x, {0, 1} after b, and {0, 2} after c. State 2 is the final
// state, so the string matches.

// parsePattern represents a pattern as a list of byte values, in which these negative values stand for the wildcards.
const (
	anyChar   = -1 // the wildcard _
	anyString = -2 // the wildcard %
)

// maxWords is the size of the largest automaton that MaxWeight allows, in words of 64 states (stateWord).
const maxWords = MaxWeight / (typicalString * int(stepWork))

// pattern is a parsed LIKE pattern.
type pattern struct {
	prefix, suffix []byte

	words    []stateWord // nil if the middle has no elements
	final    int         // the state in which the middle has matched
	openEnd  bool        // the middle ends with %
	searches bool        // an element follows a %, so a match may read the whole string
}

// stateWord holds the transitions of 64 states, with one bit per state.
type stateWord struct {
	// low and high are indexed by the low and the high four bits of an input byte. Byte c can advance the automaton into the
	// states in low[c&15] & high[c>>4]. A single table indexed by the whole byte would be eight times as large.
	low, high [16]uint64

	loopAlways uint64 // states before a %, which stay active on any byte
	loopInChar uint64 // states after a _, which stay active for the rest of a multi-byte character
}

// parsePattern parses s. It returns false if s ends with the escape character.
func parsePattern(s string, escape rune) (*pattern, bool) {
	var items []int
	escaped := false
	for _, c := range s {
		switch {
		case !escaped && c == escape:
			escaped = true
		case !escaped && c == '_':
			items = append(items, anyChar)
		case !escaped && c == '%':
			items = append(items, anyString)
		default:
			escaped = false
			for _, b := range []byte(string(c)) {
				items = append(items, int(b))
			}
		}
	}

	p := new(pattern)
	for len(items) > 0 && items[0] >= 0 {
		p.prefix = append(p.prefix, byte(items[0]))
		items = items[1:]
	}
	for len(items) > 0 && items[len(items)-1] >= 0 {
		p.suffix = append(p.suffix, byte(items[len(items)-1]))
		items = items[:len(items)-1]
	}
	slices.Reverse(p.suffix)
	for _, item := range items {
		p.extendMiddle(item)
	}
	if p.final == 0 {
		p.words = nil
	}
	return p, !escaped
}

func (p *pattern) extendMiddle(item int) {
	if item != anyString {
		p.final++
		p.searches = p.searches || p.openEnd
	}
	p.openEnd = item == anyString
	if p.final/64 == len(p.words) {
		p.words = append(p.words, stateWord{})
	}
	word := &p.words[p.final/64]
	state := uint64(1) << (p.final % 64)
	switch item {
	case anyString:
		word.loopAlways |= state
	case anyChar:
		word.loopInChar |= state
		for nibble := range byte(16) {
			word.low[nibble] |= state
			if utf8.RuneStart(nibble << 4) {
				word.high[nibble] |= state
			}
		}
	default:
		word.low[item&15] |= state
		word.high[item>>4] |= state
	}
}

// matches reports whether s matches p, and how many bytes the automaton has read.
func (p *pattern) matches(s []byte) (matches bool, read int) {
	s, hasPrefix := bytes.CutPrefix(s, p.prefix)
	s, hasSuffix := bytes.CutSuffix(s, p.suffix)
	if !hasPrefix || !hasSuffix {
		return false, 0
	}
	if p.words == nil {
		return p.openEnd || len(s) == 0, 0
	}

	var buffer [maxWords]uint64
	states := buffer[:len(p.words)]
	states[0] = 1
	final := uint64(1) << (p.final % 64)
	for at, c := range s {
		var carry, active uint64
		for i, before := range states {
			word := &p.words[i]
			looping := word.loopAlways
			if !utf8.RuneStart(c) {
				looping |= word.loopInChar
			}
			entered := (before<<1 | carry) & word.low[c&15] & word.high[c>>4]
			states[i] = entered | (before & looping)
			active |= states[i]
			carry = before >> 63
		}
		matches = states[len(states)-1]&final != 0
		if active == 0 || (matches && p.openEnd) {
			return matches, at + 1 // the remaining bytes cannot change the result
		}
	}
	return matches, len(s)
}
