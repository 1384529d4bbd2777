package selector

import "unicode/utf8"

// What stands in a pattern for other characters.
const (
	anyone rune = -1 // _
	anyrun rune = -2 // %
)

// pattern is the right side of LIKE.
type pattern []rune

// parsePattern answers false if the escape character is the last one: it has nothing to escape.
func parsePattern(s string, escape rune) (pattern, bool) {
	p := make(pattern, 0, len(s))
	escaped := false
	for _, c := range s {
		switch {
		case escaped:
			escaped = false
		case c == escape:
			escaped = true
			continue
		case c == '_':
			c = anyone
		case c == '%':
			c = anyrun
		}
		p = append(p, c)
	}
	return p, !escaped
}

// matches goes back to the last % only: what an earlier one could take more, the last one can take too. So it takes at most the
// product of both lengths, or the steps that are left: then the answer means nothing.
func (p pattern) matches(s []byte, steps *int) bool {
	at, i := 0, 0
	run, from := -1, 0 // behind the last %, and where what it takes ends
	for at < len(s) {
		if *steps--; *steps < 0 {
			return false
		}
		c, size := rune(s[at]), 1
		if c >= utf8.RuneSelf {
			c, size = utf8.DecodeRune(s[at:])
		}
		switch {
		case i < len(p) && p[i] == anyrun:
			i++
			if i == len(p) {
				return true
			}
			run, from = i, at
		case i < len(p) && (p[i] == c || p[i] == anyone):
			i++
			at += size
		case run < 0:
			return false
		default:
			_, size = utf8.DecodeRune(s[from:])
			from += size
			i, at = run, from
		}
	}
	for i < len(p) && p[i] == anyrun {
		i++
	}
	return i == len(p)
}
