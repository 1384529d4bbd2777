package config

// The YAML library has no limits, and its costs grow faster than its input. It gives each value a copy of the value's whole path,
// such as $.users[3].roles, copies the keys of a mapping once for each key, and expands aliases. So 60 KB of nested brackets take
// gigabytes. CheckYAML refuses such input before the parser sees it.

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"unicode/utf8"

	"github.com/goccy/go-yaml/lexer"
	"github.com/goccy/go-yaml/token"
)

// Limits on the number of punctuation marks and line breaks in YAML text. Parsing takes up to about 1 KiB of memory for each.
const (
	MaxFileMarks = 2_000_000 // for a file, which the user's own process parses
	MaxFormMarks = 100_000   // for text that a client sends to a node
)

const (
	maxPathBytes      = 512 // each level of nesting counts as levelBytes, plus the length of its key
	levelBytes        = 8
	maxKeysPerMapping = 1000
)

// CheckYAML returns an error unless data is cheap to parse, and is UTF-8 outside its comments. Call it, or ParseYAML, before the
// YAML library gets any input. The error does not quote data.
func CheckYAML(file string, data []byte, maxMarks int) error {
	_, err := tokenize(file, data, maxMarks)
	return err
}

func tokenize(file string, data []byte, maxMarks int) (token.Tokens, error) {
	marks := 0
	for _, c := range data {
		if strings.IndexByte("-?:,[]{}#&*!|>'\"%@`.<\t\r\n", c) >= 0 {
			marks++
		}
	}
	if marks > maxMarks {
		return nil, fmt.Errorf("%s: the text has %d punctuation marks and line breaks, and the limit is %d; "+
			"shorten it, or pass it to `posthouse apply` in smaller files", file, marks, maxMarks)
	}
	tokens := lexer.Tokenize(string(data))
	n := nesting{levels: []level{{}}}
	isUTF8 := utf8.Valid(data)
	for _, t := range tokens {
		// The lexer has replaced each invalid byte, which is harmless only in a comment.
		if !isUTF8 && t.Type != token.CommentType && strings.ContainsRune(t.Value, utf8.RuneError) {
			return nil, Position{file, t.Position.Line, t.Position.Column}.errorf("the text is not valid UTF-8; save the file in that encoding")
		}
		if err := n.add(t); err != nil {
			return nil, Position{file, t.Position.Line, t.Position.Column}.errorf("%w", err)
		}
	}
	return tokens, nil
}

// nesting follows the path of the current token.
type nesting struct {
	levels           []level // levels[0] is the document
	last, beforeLast *token.Token
	hasHeader        bool
}

// level is an open bracket, a key, or the dash of a list entry.
type level struct {
	indent    int // 0 for a bracket, twice the column for a key, and one more for a dash, which may be in its key's column
	pathBytes int
	keys      int // the number of keys in the mapping so far
}

func (n *nesting) add(t *token.Token) error {
	switch t.Type {
	case token.CommentType:
		return nil
	case token.AnchorType, token.AliasType, token.TagType, token.MappingKeyType:
		return errors.New("YAML anchors, aliases and tags are not supported; write the value out, and quote a leading &, *, ! or ? character")
	case token.DocumentHeaderType:
		if n.hasHeader { // The parser would silently ignore everything after two of these in a row.
			return errors.New("the file has at least 2 YAML documents; remove this ---")
		}
		n.hasHeader = true
	case token.SequenceStartType, token.MappingStartType:
		n.open(level{}, "")
	case token.CollectEntryType:
		n.closeFrom(1)
	case token.SequenceEndType, token.MappingEndType:
		n.closeFrom(1)
		n.levels = n.levels[:max(len(n.levels)-1, 1)]
	case token.SequenceEntryType:
		indent := 2*t.Position.Column + 1
		n.closeFrom(indent)
		n.open(level{indent: indent}, "")
	case token.MappingValueType:
		key := cmp.Or(n.last, t)
		if dash := n.beforeLast; dash != nil && dash.Type == token.SequenceEntryType && dash.Position.Column == key.Position.Column {
			// The parser would nest the key in the entry, although the key is not indented.
			return errors.New("the list entry above this key is empty; remove its dash")
		}
		indent := 2 * key.Position.Column
		sibling := n.closeFrom(indent)
		n.open(level{indent: indent, keys: sibling.keys + 1}, key.Value)
	}
	n.beforeLast, n.last = n.last, t
	switch top := n.top(); {
	case top.pathBytes > maxPathBytes:
		return fmt.Errorf("the value is nested too deeply, or its keys are too long; the limit is %d levels or %d bytes",
			maxPathBytes/levelBytes, maxPathBytes)
	case top.keys > maxKeysPerMapping:
		return fmt.Errorf("the mapping has more than %d keys; is it the right file?", maxKeysPerMapping)
	}
	return nil
}

func (n *nesting) top() level { return n.levels[len(n.levels)-1] }

func (n *nesting) open(l level, key string) {
	l.pathBytes = n.top().pathBytes + levelBytes + len(key)
	n.levels = append(n.levels, l)
}

// closeFrom closes the levels inside the innermost bracket that have at least the given indent, and returns the outermost of them.
func (n *nesting) closeFrom(indent int) (closed level) {
	for n.top().indent >= max(indent, 1) {
		closed = n.top()
		n.levels = n.levels[:len(n.levels)-1]
	}
	return closed
}
