package config

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/auth"
)

func numbered(count int, line func(i int) string) string {
	var b strings.Builder
	for i := range count {
		b.WriteString(line(i))
	}
	return b.String()
}

func TestCostlyYAMLIsRefusedBeforeItIsParsed(t *testing.T) {
	for name, test := range map[string]struct{ text, want string }{
		"brackets":    {"a: " + strings.Repeat("[", 30_000), "f:1:66: the value is nested too deeply"},
		"braces":      {strings.Repeat("{a: ", 100), "nested too deeply"},
		"dashes":      {strings.Repeat("- ", 100), "nested too deeply"},
		"indents":     {numbered(100, func(i int) string { return strings.Repeat(" ", i) + "a:\n" }), "nested too deeply"},
		"empty items": {strings.Repeat("a:\n-\n", 100), "remove its dash"},
		"a long key":  {strings.Repeat("k", 600) + ": [a, b]", "keys are too long"},
		"many keys":   {numbered(1001, func(i int) string { return fmt.Sprintf("k%d:\n- x\n", i) }), "more than 1000 keys"},
		"many values": {"[" + strings.Repeat("a,", MaxFormMarks) + "]", "the limit is 100000"},
		"aliases":     {"a: &a [x, x]\nb: [*a, *a]\n", "anchors, aliases and tags"},
		"tags":        {strings.Repeat("!t ", 100), "anchors, aliases and tags"},
		"documents":   {"---\n---\nnode: a\n", "f:2:1: the file has at least 2 YAML documents"},
	} {
		if _, err := ParseYAML("f", []byte(test.text), MaxFormMarks); err == nil || !strings.Contains(err.Error(), test.want) {
			t.Errorf("%s: got %.200v, want %q", name, err, test.want)
		}
	}
}

func TestOnlyCommentsMayHaveInvalidUTF8(t *testing.T) {
	if _, err := ParseYAML("f", []byte("# caf\xe9\na: b # caf\xe9\nc: | # \xe9\n  d\n# \xe9"), MaxFormMarks); err != nil {
		t.Error(err)
	}
	for _, text := range []string{"a: caf\xe9", "caf\xe9: a", "a: '# \xe9'", "a: \"\xe9\"", "a: [b#\xe9]", "a: |\n  # \xe9\n"} {
		if err := CheckYAML("f", []byte(text), MaxFormMarks); err == nil || !strings.Contains(err.Error(), "not valid UTF-8") {
			t.Errorf("%q: got %v", text, err)
		}
	}
}

func TestLongListsAreNotNesting(t *testing.T) {
	for _, text := range []string{
		"a:\n" + strings.Repeat("- b: [c, '[[']\n  d: {e: f}\n", 1100),
		`{"a": [` + strings.Repeat(`{"b": ["c"], "d": {"e": "*"}}, `, 1100) + "{}]}",
	} {
		if _, err := ParseYAML("f", []byte(text), MaxFormMarks); err != nil {
			t.Errorf("%.40q: %v", text, err)
		}
	}
}

func TestFilesMayHaveAByteOrderMark(t *testing.T) {
	verifier, err := auth.NewVerifier("the password of the administrator")
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	for name, text := range map[string]string{"node.yaml": "node: b\r\nauth: {admin-password-file: pw}\r\n", "pw": verifier.String() + "\r\n"} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte("\ufeff"+text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	path := filepath.Join(dir, "node.yaml")
	if node, err := Lookup(path, nil, "node"); err != nil || node != "b" {
		t.Errorf("Lookup: got %q, %v", node, err)
	}
	c, err := Load(path, nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	if v, err := c.Auth.AdminVerifier(); err != nil || v.String() != verifier.String() {
		t.Errorf("the verifier was taken for a password: %v", err)
	}
}
