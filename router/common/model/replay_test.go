package model

import (
	"strings"
	"testing"
)

func TestParseStart(t *testing.T) {
	for text, want := range map[string]string{
		"latest": "latest", "earliest": "earliest", "17": "17", "-2h": "-2h",
		"2030-01-31T09:00:00.25+01:00": "2030-01-31T08:00:00.25Z",
		"":                             "", "0": "", "-5": "", "2h": "", "first": "", "0001-01-01T00:00:00Z": "",
	} {
		start, err := ParseStart(text)
		if (err != nil) != (want == "") {
			t.Errorf("%q: got %v, %v, want %q", text, start, err, want)
		}
		if again, _ := ParseStart(want); err == nil && (start != again || start.String() != want) {
			t.Errorf("%q: got %v, want %q", text, start, want)
		}
	}
}

func TestRetentionNeedsOneStoredNamespace(t *testing.T) {
	for want, p := range map[string]Policy{
		"spans several namespaces":   {Rules: []Rule{{Pattern: "#", RetainAgeMS: 1}}},
		"first 2 segments":           {Rules: []Rule{{Pattern: "a.#", RetainBytes: 1, NamespaceDepth: 2}}},
		"never stores messages":      {Rules: []Rule{{Pattern: "a", RetainAgeMS: 1}}, Default: Rule{Distribution: Balanced}},
		"need a rule with a pattern": {Default: Rule{RetainAgeMS: 1}},
	} {
		if err := p.Check(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
}
