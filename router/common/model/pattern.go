package model

import (
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// separators divide an address into segments. The two separators are not interchangeable: "a.b" does not match "a/b".
const separators = "/."

// TemporaryPrefix begins the names of the routers' temporary addresses, whose messages are never stored.
const TemporaryPrefix = "_temp/"

// maxPatternLen bounds a pattern, in bytes. A longer address cannot have a durable subscription.
const maxPatternLen = 1024

// maxPatternSegments bounds the segments of a pattern that has a wildcard.
const maxPatternSegments = 32

// ParsePattern validates a pattern and returns the canonical form. A comma-separated list, such as "a.b,c.#" (see list.go), is an
// error.
func ParsePattern(s string) (string, error) {
	if err := CheckNotList(s); err != nil {
		return "", err
	}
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
			return "", fmt.Errorf("%q: # must be the last segment; use * instead, once for each segment that it stands for", s)
		}
	}
	canonical := amqp.CanonicalAddress(s)
	if segments := ShapeOf(canonical).Segments; segments > maxPatternSegments && IsPattern(canonical) {
		return "", fmt.Errorf("%.80q: a pattern with wildcards may have %d segments, and this one has %d; end it earlier with #",
			s, maxPatternSegments, segments)
	}
	return canonical, nil
}

// IsPattern reports whether an address is a list, or has a segment that is '*' or '#'. Clients may subscribe to a pattern, but
// cannot publish to a pattern. A '*' or '#' within a longer segment is an ordinary character.
func IsPattern(address string) bool {
	if IsList(address) {
		return true
	}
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

// needsLiteral reports whether address is a system address, which begins with '$'. A subscription's pattern selects such an
// address only if the pattern spells out the first segment, instead of using a wildcard.
func needsLiteral(address string) bool { return strings.HasPrefix(address, "$") }

// Subscribes reports whether a subscription to pattern, which may be a plain address, selects address. Subscribes differs from
// Match in two ways: no wildcard matches a first segment that begins with '$', and pattern may be a list.
func Subscribes(pattern, address string) bool {
	return EveryElement(address, func(a string) bool {
		return AnyElement(pattern, func(p string) bool {
			return matchElement(p, a) && (!needsLiteral(a) || needsLiteral(p))
		})
	})
}

// AreNested reports whether one of the two patterns selects every address that the other selects.
func AreNested(a, b string) bool { return Subscribes(a, b) || Subscribes(b, a) }

// Match reports whether address matches pattern. See Rule.Pattern for the syntax. If address is itself a pattern, Match reports
// whether pattern matches everything that address matches.
//
// If address is a list, every element must match. The pattern is never split into elements.
func Match(pattern, address string) bool {
	return EveryElement(address, func(element string) bool { return matchElement(pattern, element) })
}

// matchElement is Match for an address that is not a list.
func matchElement(pattern, address string) bool {
	for {
		if pattern == "#" {
			return true
		}
		p, pSep, pTail := cutSegment(pattern)
		a, aSep, aTail := cutSegment(address)
		if !matchesSegment(p, a) {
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

// cutSegment splits s at the first separator. sep is 0 if s has only one segment.
func cutSegment(s string) (segment string, sep byte, tail string) {
	// Scan the first bytes in a plain loop, which is faster than strings.IndexByte for the usual short segments.
	const short = 16
	for i := range min(len(s), short) {
		if s[i] == '/' || s[i] == '.' {
			return s[:i], s[i], s[i+1:]
		}
	}
	if len(s) <= short {
		return s, 0, ""
	}
	// The segment is long. IndexByte compares many bytes at a time, so even a long segment costs little more than a short one.
	end := len(s)
	for i := range len(separators) {
		if at := strings.IndexByte(s[:end], separators[i]); at >= 0 {
			end = at
		}
	}
	if end == len(s) {
		return s, 0, ""
	}
	return s[:end], s[end], s[end+1:]
}

// matchesSegment reports whether want, a segment of a pattern, matches word, a segment of an address. The address may itself be a
// pattern, so word may be a wildcard. '*' does not match '#', which can stand for several segments.
func matchesSegment(want, word string) bool {
	return want == word || (want == "*" && word != "#")
}

// BeginsWithWildcard reports whether the first segment of an address is '*' or '#'.
func BeginsWithWildcard(address string) bool {
	word, _, _ := cutSegment(address)
	return word == "*" || word == "#"
}

// PatternShape is a pattern without its literal text: "a.*.b" and "c.*.d" have the same shape. Shapes measure how much patterns
// slow down a PatternMap lookup. The lookup follows only one path for all patterns of a shape, so its time depends on the total
// number of segments in the distinct shapes, not on the number of patterns.
type PatternShape struct {
	Segments int
	stars    uint32 // a bit for each segment that is '*'
	open     bool   // the last segment is '#'
}

// MaxShapeSegments bounds the total number of segments in one user's distinct pattern shapes, and so the time that the user's
// patterns add to a lookup. The bound is generous: all possible shapes of up to six segments add up to only 963 segments.
const MaxShapeSegments = 2048

// ShapeOf returns the shape of a pattern.
func ShapeOf(pattern string) (s PatternShape) {
	for tail, sep := pattern, byte(1); sep != 0; s.Segments++ {
		var word string
		word, sep, tail = cutSegment(tail)
		if word == "*" {
			s.stars |= 1 << s.Segments
		}
		s.open = word == "#"
	}
	return s
}

// ShapeSet counts the shapes of one user's patterns. The zero value is empty and ready for use.
type ShapeSet struct {
	patterns map[PatternShape]int
	segments int // the total number of segments in the distinct shapes
}

// Segments returns the total number of segments in the distinct shapes.
func (s *ShapeSet) Segments() int { return s.segments }

// Growth returns how much Segments would grow if pattern were added. The result is 0 if the set already has the pattern's shape.
func (s *ShapeSet) Growth(pattern string) int {
	shape := ShapeOf(pattern)
	if s.patterns[shape] > 0 {
		return 0
	}
	return shape.Segments
}

// Add counts a pattern.
func (s *ShapeSet) Add(pattern string) {
	if s.patterns == nil {
		s.patterns = map[PatternShape]int{}
	}
	s.segments += s.Growth(pattern)
	s.patterns[ShapeOf(pattern)]++
}

// Remove undoes Add.
func (s *ShapeSet) Remove(pattern string) {
	shape := ShapeOf(pattern)
	s.patterns[shape]--
	if s.patterns[shape] == 0 {
		delete(s.patterns, shape)
		s.segments -= shape.Segments
	}
}
