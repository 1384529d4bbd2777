package selector

import "unicode/utf8"

// Wildcards in a pattern.
const (
	anyChar   rune = -1 // _
	anyString rune = -2 // %
)

// pattern is a parsed LIKE pattern.
type pattern []rune

// parsePattern parses s. It returns false if s ends with the escape character.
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
			c = anyChar
		case c == '%':
			c = anyString
		}
		p = append(p, c)
	}
	return p, !escaped
}

// matches reports whether s matches p. It backtracks only to the last %, which can absorb whatever an earlier one
// could, so it takes O(len(p)*len(s)) steps. It decrements *steps for each; if that becomes negative, the result is
// meaningless.
func (p pattern) matches(s []byte, steps *int) bool {
	at, i := 0, 0
	run, from := -1, 0 // the pattern index after the last %, and the end of the text that it has absorbed
	for at < len(s) {
		if *steps--; *steps < 0 {
			return false
		}
		c, size := rune(s[at]), 1
		if c >= utf8.RuneSelf {
			c, size = utf8.DecodeRune(s[at:])
		}
		switch {
		case i < len(p) && p[i] == anyString:
			i++
			if i == len(p) {
				return true
			}
			run, from = i, at
		case i < len(p) && (p[i] == c || p[i] == anyChar):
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
	for i < len(p) && p[i] == anyString {
		i++
	}
	return i == len(p)
}
