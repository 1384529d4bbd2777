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

// position is a location in a file.
type position struct {
	file         string
	line, column int
}

func (a position) String() string { return fmt.Sprintf("%s:%d:%d", a.file, a.line, a.column) }

func (a position) errorf(format string, args ...any) error {
	return fmt.Errorf("%s: %w", a, fmt.Errorf(format, args...))
}

func positionOf(file string, n ast.Node) position {
	if m, ok := n.(*ast.MappingNode); ok && !m.IsFlowStyle && len(m.Values) > 0 {
		n = m.Values[0]
	}
	if pair, ok := n.(*ast.MappingValueNode); ok {
		n = pair.Key // the pair's own token is the colon
	}
	p := n.GetToken().Position
	return position{file, p.Line, p.Column}
}

// readYAML applies a file. It walks the syntax tree instead of unmarshaling, so that errors can name the line and key.
func (t *table) readYAML(file string, data []byte) error {
	tree, err := parser.ParseBytes(data, 0)
	if err != nil {
		if syntax, ok := errors.AsType[*yaml.SyntaxError](err); ok {
			p := syntax.GetToken().Position
			return position{file, p.Line, p.Column}.errorf("%s", syntax.GetMessage())
		}
		return fmt.Errorf("%s: %w", file, err)
	}
	if len(tree.Docs) > 1 {
		pos := position{file, 1, 1}
		if second := tree.Docs[1].Body; second != nil {
			pos = positionOf(file, second)
		}
		return pos.errorf("the file has %d YAML documents; put all settings above the ---", len(tree.Docs))
	}
	if len(tree.Docs) == 0 || tree.Docs[0].Body == nil {
		return nil
	}
	return t.readSection(file, "", tree.Docs[0].Body)
}

// entries returns the key-value pairs of a mapping.
func entries(file, key string, n ast.Node) ([]*ast.MappingValueNode, error) {
	switch n := n.(type) {
	case *ast.MappingNode:
		return n.Values, nil
	case *ast.MappingValueNode:
		return []*ast.MappingValueNode{n}, nil
	case *ast.NullNode:
		return nil, nil
	}
	if key == "" {
		return nil, positionOf(file, n).errorf("expected a mapping of settings, such as `node: a`")
	}
	return nil, positionOf(file, n).errorf("%s: is a section of settings, not a value", key)
}

func (t *table) readSection(file, prefix string, n ast.Node) error {
	pairs, err := entries(file, strings.TrimSuffix(prefix, "."), n)
	if err != nil {
		return err
	}
	for _, pair := range pairs {
		key := prefix + pair.Key.GetToken().Value
		pos := positionOf(file, pair.Key)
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
			value, ok := scalar(pair.Value)
			if !ok {
				return pos.errorf("%s: takes one value, not a %s; if it accepts several, separate them with commas",
					key, strings.ToLower(pair.Value.Type().String()))
			}
			if err := s.set(value); err != nil {
				return positionOf(file, pair.Value).errorf("%s: %w", key, err)
			}
			s.source = positionOf(file, pair.Value).String()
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
		return positionOf(file, n).errorf("%s: is a list; begin each entry with a dash, as in `- {%s: ...}`", s.Key, s.Fields[0])
	}
	for _, item := range list.Values {
		if err := s.readRecord(file, item); err != nil {
			return err
		}
		s.itemSources = append(s.itemSources, positionOf(file, item).String())
	}
	return nil
}

func (s *setting) readRecord(file string, item ast.Node) error {
	pairs, err := entries(file, s.Key, item)
	if err != nil {
		return err
	}
	record, positions := map[string]string{}, map[string]position{}
	for _, pair := range pairs {
		field := pair.Key.GetToken().Value
		if !slices.Contains(s.Fields, field) {
			return positionOf(file, pair.Key).errorf("%s: unknown field %q; the fields are %s", s.Key, field, strings.Join(s.Fields, ", "))
		}
		value, ok := scalar(pair.Value)
		if !ok {
			return positionOf(file, pair.Value).errorf("%s: %s: takes one value", s.Key, field)
		}
		record[field], positions[field] = value, positionOf(file, pair.Value)
	}
	if err := s.add(record); err != nil {
		pos := positionOf(file, item)
		if invalid, ok := errors.AsType[*fieldError](err); ok {
			pos = positions[invalid.field]
		}
		return pos.errorf("%s: %w", s.Key, err)
	}
	return nil
}

// scalar returns the text of a scalar node.
func scalar(n ast.Node) (string, bool) {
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
