package selector

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"
)

type tokenKind uint8

const (
	tokenEnd      tokenKind = iota
	tokenOperator           // an operator, parenthesis, comma or upper-cased keyword
	tokenName
	tokenText
	tokenNumber
)

// token is a lexical element of a selector.
type token struct {
	kind   tokenKind
	value  string // without quotes
	offset int    // byte offset in the selector
}

// lexer splits a selector into tokens. After an error, the lexer returns only tokenEnd.
type lexer struct {
	text string
	next int
	err  error
}

var keywords = map[string]bool{
	"AND": true, "BETWEEN": true, "ESCAPE": true, "FALSE": true, "IN": true, "IS": true,
	"LIKE": true, "NOT": true, "NULL": true, "OR": true, "TRUE": true,
}

// fail records the first error, with a 1-based character position.
func (l *lexer) fail(at int, format string, args ...any) {
	if l.err == nil {
		l.err = fmt.Errorf("selector, character %d: %s", utf8.RuneCountInString(l.text[:at])+1, fmt.Sprintf(format, args...))
	}
}

func (l *lexer) token() token {
	l.next += len(l.text[l.next:]) - len(strings.TrimLeft(l.text[l.next:], " \t\r\n\f"))
	t := token{offset: l.next}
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
		t.kind, t.value = tokenOperator, l.operator(rest)
	}
	return t
}

// quoted reads a quoted string or name. Two consecutive quotes stand for one literal quote.
func (l *lexer) quoted(quote, what string) string {
	start := l.next
	for end := start + 1; ; end++ {
		n := strings.Index(l.text[end:], quote)
		if n < 0 {
			l.fail(start, "unterminated %s: expected a closing %s", what, quote)
			return ""
		}
		if end += n + 1; !strings.HasPrefix(l.text[end:], quote) {
			l.next = end
			return strings.ReplaceAll(l.text[start+1:end-1], quote+quote, quote)
		}
	}
}

func (l *lexer) word(rest string) token {
	t := token{kind: tokenName, value: rest, offset: l.next}
	if end := strings.IndexFunc(rest, func(c rune) bool { return !startsName(c) && !unicode.IsDigit(c) && c != '.' }); end >= 0 {
		t.value = rest[:end]
	}
	l.next += len(t.value)
	if upper := strings.ToUpper(t.value); keywords[upper] {
		t.kind = tokenOperator
		t.value = upper
	}
	return t
}

func startsName(c rune) bool { return c == '_' || c == '$' || unicode.IsLetter(c) }

func (l *lexer) operator(rest string) string {
	for _, s := range []string{"<>", "<=", ">=", "<", ">", "=", "+", "-", "*", "/", "%", "(", ")", ","} {
		if strings.HasPrefix(rest, s) {
			l.next += len(s)
			return s
		}
	}
	if strings.HasPrefix(rest, "!=") {
		l.fail(l.next, "!= is not an operator; use <>")
	}
	c, _ := utf8.DecodeRuneInString(rest)
	l.fail(l.next, "unexpected %q: put names with such characters in double quotes, and strings in single quotes", c)
	return ""
}

// String describes the token for an error message.
func (t token) String() string {
	switch t.kind {
	case tokenEnd:
		return "the end"
	case tokenText:
		return "the string '" + abbreviate(t.value) + "'"
	case tokenName:
		return "the name " + abbreviate(t.value)
	}
	return abbreviate(t.value)
}

// abbreviate shortens s for an error message.
func abbreviate(s string) string {
	if cut := fmt.Sprintf("%.30s", s); cut != s {
		return cut + "..."
	}
	return s
}
