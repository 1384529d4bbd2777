package config

import (
	"fmt"
	"os"
	"strings"

	"github.com/goccy/go-yaml"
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
		text, err := os.ReadFile(path)
		if err != nil {
			return "", fmt.Errorf("read configuration: %w", err)
		}
		var document map[string]any
		if err := yaml.Unmarshal(text, &document); err != nil {
			// Format the error without the excerpt of the file that the error's default text includes.
			return "", fmt.Errorf("%s: %s", path, yaml.FormatError(err, false, false))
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
func findKey(section map[string]any, key string) (string, bool) {
	for name, value := range section {
		if name == key {
			if value == nil {
				return "", true
			}
			return fmt.Sprint(value), true
		}
		if rest, ok := strings.CutPrefix(key, name+"."); ok {
			nested, _ := value.(map[string]any)
			if text, ok := findKey(nested, rest); ok {
				return text, true
			}
		}
	}
	return "", false
}
