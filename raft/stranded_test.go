package raft

import (
	"strings"
	"testing"
)

func TestStranded(t *testing.T) {
	for _, tc := range []struct {
		name, voters string
		cuts         cuts
		want         string
	}{
		{"all is well", "abc", nil, ""},
		{"alone", "a", nil, ""},
		{"deaf", "abc", cuts{"a": {"b", "c"}}, "a"},
		{"mute, or dead", "abc", cuts{"b": {"a"}, "c": {"a"}}, "a"},
		{"deaf to one and mute to the other", "abc", cuts{"a": {"b"}, "c": {"a"}}, "a"},
		{"two are apart", "abc", cuts{"a": {"b"}, "b": {"a"}}, ""},
		{"two are apart, and the third is dead", "abc", cuts{"a": {"b", "c"}, "b": {"a", "c"}}, "abc"},
		{"who has no vote does not count", "ab", cuts{"c": {"a", "b"}}, ""},
		{"half is no majority", "ab", cuts{"a": {"b"}}, "ab"},
		{"two of five", "abcde", cuts{"a": {"c", "d", "e"}, "b": {"c", "d", "e"}}, "ab"},
	} {
		voters, got := strings.Split(tc.voters, ""), ""
		for _, v := range voters {
			if tc.cuts.stranded(v, voters) {
				got += v
			}
		}
		if got != tc.want {
			t.Errorf("%s: stranded are %q, want %q", tc.name, got, tc.want)
		}
	}
}
