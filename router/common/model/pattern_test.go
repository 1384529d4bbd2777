package model

import (
	"math/rand/v2"
	"slices"
	"strings"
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
			word := []string{"a", "b", "$e", "*", "#", "", "ab"}[rng.IntN(7)]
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
	if m.root.len() > 0 {
		t.Error("the empty map still has nodes")
	}
}

// The trie's size does not depend on the number of segments, nor on the patterns that it held before.
func TestG15PatternMapStaysCompressed(t *testing.T) {
	var m PatternMap[int]
	long := "a" + strings.Repeat("/", 100)
	m.Set(long, 0)
	for i := 1; i < len(long); i++ {
		m.Set(long[:i]+".x", i)
	}
	for i := 1; i < len(long); i++ {
		m.Delete(long[:i] + ".x")
	}
	if n := m.root.child(long); n.label != long {
		t.Errorf("the first node holds %q, want the whole pattern", n.label)
	}
}

func TestG15PatternSegmentsAreBounded(t *testing.T) {
	prefix := strings.Repeat("a/", maxPatternSegments-1)
	for pattern, valid := range map[string]bool{prefix + "#": true, prefix + "a/#": false, prefix + "a/a": true} {
		if _, err := ParsePattern(pattern); (err == nil) != valid {
			t.Errorf("%s: got error %v", pattern, err)
		}
	}
}

func TestOverlap(t *testing.T) {
	for pair, want := range map[[2]string]bool{
		{"a.b", "a.b"}: true, {"a.b", "a.*"}: true, {"a", "a.#"}: true, {"#", "a/b"}: true, {"a.*.c", "a.b.#"}: true, {"a.#", "a/#"}: true,
		{"a.b", "a.c"}: false, {"a.b", "a/b"}: false, {"a.*", "a.b.c"}: false, {"a.*", "a"}: false, {"a.*.c", "a.b.d.#"}: false,
	} {
		if a, b := pair[0], pair[1]; Overlap(a, b) != want || Overlap(b, a) != want {
			t.Errorf("%s and %s: want %t in both orders", a, b, want)
		}
	}
}

func TestOverlapAgreesWithMatch(t *testing.T) {
	// join returns every name of up to three of the words.
	join := func(words ...string) []string {
		names := slices.Clone(words)
		for i := 0; ShapeOf(names[i]).Segments < 3; i++ {
			for _, word := range words {
				if !strings.HasSuffix(names[i], "#") {
					names = append(names, names[i]+"."+word, names[i]+"/"+word)
				}
			}
		}
		return names
	}
	addresses, patterns := join("a", ""), join("a", "", "*", "#")
	for _, a := range patterns {
		for _, b := range patterns {
			want := slices.ContainsFunc(addresses, func(address string) bool { return Match(a, address) && Match(b, address) })
			if Overlap(a, b) != want {
				t.Fatalf("%q and %q: want %t", a, b, want)
			}
		}
	}
	if n := testing.AllocsPerRun(10, func() { Overlap("a.*.x,a.b", "a.c,b.#") }); n != 0 {
		t.Errorf("Overlap allocates %v times", n)
	}
}
