package config

import (
	"fmt"
	"strings"

	"github.com/goccy/go-yaml/ast"

	"github.com/posthouse/posthouse/router/common/textfile"
)

// Lookup returns the text of a single-valued setting. The text comes from the environment, else from the file (unless path is
// empty), else from the default. Unlike Load, Lookup validates nothing, and opens the file only if the environment lacks the
// setting.
func Lookup(path string, environ []string, key string) (string, error) {
	setting := Setting{Key: key}
	for _, e := range environ {
		if text, ok := strings.CutPrefix(e, setting.Env()+"="); ok {
			return text, nil
		}
	}
	if path != "" {
		text, err := textfile.Read(path)
		if err != nil {
			return "", fmt.Errorf("read configuration: %w", err)
		}
		document, err := ParseYAML(path, text, MaxFileMarks)
		if err != nil {
			return "", err
		}
		if text, ok := findKey(document, key); ok {
			return text, nil
		}
	}
	if s := newTable(&Config{}).byKey[key]; s != nil {
		return s.Default, nil
	}
	return "", nil
}

// findKey returns the value of a dotted key such as amqp.listen, whether the file uses nested sections or dotted names.
func findKey(section ast.Node, key string) (string, bool) {
	pairs, _ := Pairs(section)
	for _, pair := range pairs {
		name := pair.Key.GetToken().Value
		if name == key {
			return Scalar(pair.Value)
		}
		if rest, ok := strings.CutPrefix(key, name+"."); ok {
			if text, ok := findKey(pair.Value, rest); ok {
				return text, true
			}
		}
	}
	return "", false
}
