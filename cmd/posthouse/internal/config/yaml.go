package config

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/goccy/go-yaml"
	"github.com/goccy/go-yaml/ast"
	"github.com/goccy/go-yaml/parser"
)

// Position is a location in a file.
type Position struct {
	File   string `json:"file"`
	Line   int    `json:"line"`   // starts at 1
	Column int    `json:"column"` // starts at 1
}

// String returns FILE:LINE:COLUMN.
func (a Position) String() string { return fmt.Sprintf("%s:%d:%d", a.File, a.Line, a.Column) }

func (a Position) errorf(format string, args ...any) error {
	return fmt.Errorf("%s: %w", a, fmt.Errorf(format, args...))
}

// PositionOf returns the position at which a YAML node begins.
func PositionOf(file string, n ast.Node) Position {
	if m, ok := n.(*ast.MappingNode); ok && !m.IsFlowStyle && len(m.Values) > 0 {
		n = m.Values[0]
	}
	if pair, ok := n.(*ast.MappingValueNode); ok {
		n = pair.Key // the pair's own position is that of its colon, not of its start
	}
	p := n.GetToken().Position
	return Position{file, p.Line, p.Column}
}

// ParseYAML returns the syntax tree of a file, or nil if the file is empty. The file must not have several documents. An error
// starts with the file name and the position. See CheckYAML for the limits.
func ParseYAML(file string, data []byte, maxMarks int) (ast.Node, error) {
	tokens, err := tokenize(file, data, maxMarks)
	if err != nil {
		return nil, err
	}
	tree, err := parser.Parse(tokens, 0)
	if err != nil {
		if syntax, ok := errors.AsType[*yaml.SyntaxError](err); ok {
			p := syntax.GetToken().Position
			return nil, Position{file, p.Line, p.Column}.errorf("%s", syntax.GetMessage())
		}
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	if len(tree.Docs) > 1 {
		pos := Position{file, 1, 1}
		if second := tree.Docs[1].Body; second != nil {
			pos = PositionOf(file, second)
		}
		return nil, pos.errorf("the file has %d YAML documents; put all settings above the ---", len(tree.Docs))
	}
	if len(tree.Docs) == 0 {
		return nil, nil
	}
	return tree.Docs[0].Body, nil
}

// readYAML applies the settings in a file. It walks the syntax tree instead of unmarshaling, so that errors can name the line and
// key.
func (t *table) readYAML(file string, data []byte) error {
	body, err := ParseYAML(file, data, MaxFileMarks)
	if body == nil {
		return err
	}
	return t.readSection(file, "", body)
}

// Pairs returns the key-value pairs of n, or false if n is not a mapping. A null counts as an empty mapping.
func Pairs(n ast.Node) ([]*ast.MappingValueNode, bool) {
	switch n := n.(type) {
	case *ast.MappingNode:
		return n.Values, true
	case *ast.MappingValueNode:
		return []*ast.MappingValueNode{n}, true
	case *ast.NullNode:
		return nil, true
	}
	return nil, false
}

// entries is like Pairs, but returns an error with the position if n is not a mapping.
func entries(file, key string, n ast.Node) ([]*ast.MappingValueNode, error) {
	if pairs, ok := Pairs(n); ok {
		return pairs, nil
	}
	if key == "" {
		return nil, PositionOf(file, n).errorf("expected a mapping of settings, such as `node: a`")
	}
	return nil, PositionOf(file, n).errorf("%s: is a section of settings, not a value", key)
}

func (t *table) readSection(file, prefix string, n ast.Node) error {
	pairs, err := entries(file, strings.TrimSuffix(prefix, "."), n)
	if err != nil {
		return err
	}
	for _, pair := range pairs {
		key := prefix + pair.Key.GetToken().Value
		pos := PositionOf(file, pair.Key)
		switch s := t.byKey[key]; {
		case s == nil && t.isSection(key):
			if err := t.readSection(file, key+".", pair.Value); err != nil {
				return err
			}
		case s == nil:
			return pos.errorf("%w", t.unknownKey(key))
		case s.isList():
			if err := s.readList(file, pair.Value); err != nil {
				return err
			}
			s.source = pos.String()
		default:
			value, ok := Scalar(pair.Value)
			if !ok {
				return pos.errorf("%s: takes one value, not a %s; if it accepts several, separate them with commas",
					key, strings.ToLower(pair.Value.Type().String()))
			}
			if err := s.set(value); err != nil {
				return PositionOf(file, pair.Value).errorf("%s: %w", key, err)
			}
			s.source = PositionOf(file, pair.Value).String()
		}
	}
	return nil
}

func (s *setting) readList(file string, n ast.Node) error {
	s.reset()
	s.itemSources = nil
	if n.Type() == ast.NullType {
		return nil
	}
	list, ok := n.(*ast.SequenceNode)
	if !ok {
		return PositionOf(file, n).errorf("%s: is a list; begin each entry with a dash, as in `- {%s: ...}`", s.Key, s.Fields[0])
	}
	for _, item := range list.Values {
		if err := s.readRecord(file, item); err != nil {
			return err
		}
		s.itemSources = append(s.itemSources, PositionOf(file, item).String())
	}
	return nil
}

func (s *setting) readRecord(file string, item ast.Node) error {
	pairs, err := entries(file, s.Key, item)
	if err != nil {
		return err
	}
	record, positions := map[string]string{}, map[string]Position{}
	for _, pair := range pairs {
		field := pair.Key.GetToken().Value
		if !slices.Contains(s.Fields, field) {
			return PositionOf(file, pair.Key).errorf("%s: unknown field %q; the fields are %s", s.Key, field, strings.Join(s.Fields, ", "))
		}
		value, ok := Scalar(pair.Value)
		if !ok {
			return PositionOf(file, pair.Value).errorf("%s: %s: takes one value", s.Key, field)
		}
		record[field], positions[field] = value, PositionOf(file, pair.Value)
	}
	if err := s.add(record); err != nil {
		pos := PositionOf(file, item)
		if invalid, ok := errors.AsType[*fieldError](err); ok {
			pos = positions[invalid.field]
		}
		return pos.errorf("%s: %w", s.Key, err)
	}
	return nil
}

// Scalar returns the text of n, or false if n is not a scalar. A null yields "".
func Scalar(n ast.Node) (string, bool) {
	switch n := n.(type) {
	case *ast.StringNode:
		return n.Value, true
	case *ast.LiteralNode:
		return n.Value.Value, true
	case *ast.IntegerNode, *ast.FloatNode, *ast.BoolNode:
		return n.GetToken().Value, true
	case *ast.NullNode:
		return "", true
	}
	return "", false
}
