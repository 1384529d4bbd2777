package selector

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"
)

type tokenKind uint8

const (
	tokenEnd  tokenKind = iota
	tokenSign           // an operator, a parenthesis, a comma or a keyword in capitals
	tokenName
	tokenText
	tokenNumber
)

// token is a word of a selector.
type token struct {
	kind  tokenKind
	value string // without quotes
	at    int    // its first byte in the text
}

// lexer cuts the text into tokens. After the first error there is nothing but the end.
type lexer struct {
	text string
	next int
	err  error
}

var keywords = map[string]bool{
	"AND": true, "BETWEEN": true, "ESCAPE": true, "FALSE": true, "IN": true, "IS": true, "LIKE": true, "NOT": true, "NULL": true, "OR": true, "TRUE": true,
}

// fail notes the first error. People count characters from 1.
func (l *lexer) fail(at int, format string, args ...any) {
	if l.err == nil {
		l.err = fmt.Errorf("selector, character %d: %s", utf8.RuneCountInString(l.text[:at])+1, fmt.Sprintf(format, args...))
	}
}

func (l *lexer) token() token {
	l.next += len(l.text[l.next:]) - len(strings.TrimLeft(l.text[l.next:], " \t\r\n\f"))
	t := token{at: l.next}
	if l.err != nil || l.next == len(l.text) {
		return t
	}
	rest := l.text[l.next:]
	c, _ := utf8.DecodeRuneInString(rest)
	switch {
	case c == '\'':
		t.kind, t.value = tokenText, l.quoted("'", "string")
	case c == '"':
		t.kind, t.value = tokenName, l.quoted(`"`, "name")
	case startsNumber(rest):
		t.kind, t.value = tokenNumber, rest[:numberLength(rest)]
		l.next += len(t.value)
	case startsName(c):
		t = l.word(rest)
	default:
		t.kind, t.value = tokenSign, l.sign(rest)
	}
	return t
}

// quoted reads up to the closing quote. A quote inside is doubled.
func (l *lexer) quoted(quote, what string) string {
	start := l.next
	for end := start + 1; ; end++ {
		n := strings.Index(l.text[end:], quote)
		if n < 0 {
			l.fail(start, "this %s has no end: expected a closing %s", what, quote)
			return ""
		}
		if end += n + 1; !strings.HasPrefix(l.text[end:], quote) {
			l.next = end
			return strings.ReplaceAll(l.text[start+1:end-1], quote+quote, quote)
		}
	}
}

func (l *lexer) word(rest string) token {
	t := token{kind: tokenName, value: rest, at: l.next}
	if end := strings.IndexFunc(rest, func(c rune) bool { return !startsName(c) && !unicode.IsDigit(c) && c != '.' }); end >= 0 {
		t.value = rest[:end]
	}
	l.next += len(t.value)
	if upper := strings.ToUpper(t.value); keywords[upper] {
		t.kind, t.value = tokenSign, upper
	}
	return t
}

func startsName(c rune) bool { return c == '_' || c == '$' || unicode.IsLetter(c) }

func (l *lexer) sign(rest string) string {
	for _, s := range []string{"<>", "<=", ">=", "<", ">", "=", "+", "-", "*", "/", "(", ")", ","} {
		if strings.HasPrefix(rest, s) {
			l.next += len(s)
			return s
		}
	}
	if strings.HasPrefix(rest, "!=") {
		l.fail(l.next, "!= is no operator; unequal is <>")
	}
	c, _ := utf8.DecodeRuneInString(rest)
	l.fail(l.next, "unexpected %q: names with such characters are written in double quotes, strings in single ones", c)
	return ""
}

// String is the token as an error names it.
func (t token) String() string {
	switch t.kind {
	case tokenEnd:
		return "the end"
	case tokenText:
		return "the string '" + short(t.value) + "'"
	case tokenName:
		return "the name " + short(t.value)
	}
	return short(t.value)
}

// short is as much of a word as an error needs.
func short(s string) string {
	if cut := fmt.Sprintf("%.30s", s); cut != s {
		return cut + "..."
	}
	return s
}
