package model

import (
	"math/rand/v2"
	"slices"
	"testing"
)

func TestIsPattern(t *testing.T) {
	for address, want := range map[string]bool{"a.*": true, "#": true, "a/#/b": true, "a": false, "a*.b#": false, "": false} {
		if got := IsPattern(address); got != want {
			t.Errorf("IsPattern(%q) = %v", address, got)
		}
	}
}

func TestMatchCoversPatterns(t *testing.T) {
	for _, c := range []struct {
		outer, inner string
		want         bool
	}{
		{"a.#", "a.*.b", true}, {"a.#", "a.#", true}, {"*.#", "a.#", true}, {"a.*", "a.*", true}, {"#", "*.b", true},
		{"a.*", "a.#", false}, {"a.b", "a.*", false}, {"a.*.#", "a.#", false}, {"*.#", "#", false}, {"a/#", "a.#", false},
	} {
		if got := Match(c.outer, c.inner); got != c.want {
			t.Errorf("Match(%q, %q) = %v", c.outer, c.inner, got)
		}
	}
}

// TestPatternMap compares the trie with Subscribes while patterns come and go.
func TestPatternMap(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	random := func() string {
		for s := ""; ; s += separators[rng.IntN(2):][:1] {
			word := []string{"a", "b", "$e", "*", "#"}[rng.IntN(5)]
			if s += word; word == "#" || rng.IntN(2) == 0 {
				return s
			}
		}
	}
	var m PatternMap[string]
	var patterns []string
	for range 5000 {
		p := random()
		_, present := m.Get(p)
		if i := slices.Index(patterns, p); present != (i >= 0) {
			t.Fatalf("Get(%q) = %v", p, present)
		} else if present {
			m.Delete(p)
			patterns = slices.Delete(patterns, i, i+1)
		} else if len(patterns) < 200 {
			m.Set(p, p)
			patterns = append(patterns, p)
		}
		address := random()
		var got []string
		m.Each(address, func(p string) bool { got = append(got, p); return true })
		want := slices.DeleteFunc(slices.Clone(patterns), func(p string) bool { return !Subscribes(p, address) })
		slices.Sort(got)
		if slices.Sort(want); !slices.Equal(got, want) || m.Len() != len(patterns) {
			t.Fatalf("%q matches %q of %d patterns, want %q of %d", address, got, m.Len(), want, len(patterns))
		}
	}
	for _, p := range patterns {
		m.Delete(p)
	}
	if !m.root.empty() {
		t.Error("the empty map still has nodes")
	}
}
