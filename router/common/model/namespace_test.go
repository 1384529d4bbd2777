package model

import (
	"strings"
	"testing"
)

func TestNamespace(t *testing.T) {
	deep := &Policy{Default: Rule{NamespaceDepth: 2}, Rules: []Rule{
		{Pattern: "a.#", NamespaceDepth: 3}, {Pattern: "a.b.#", Type: Queue},
		{Pattern: "b/#", NamespaceDepth: 1}, {Pattern: "c.#"},
	}}
	for _, c := range []struct {
		policy        *Policy
		address, want string
	}{
		{new(Policy), "orders", "orders"},
		{new(Policy), "orders.eu.new", "orders"},
		{new(Policy), "orders/eu", "orders"},
		{new(Policy), ".x", ""},
		{deep, "a.x/y.z", "a.x/y"},
		{deep, "a.b.c.d", "a.b.c"}, // a more specific rule does not change the depth
		{deep, "a.b", "a.b"},
		{deep, "a/x/y/z", "a/x"}, // a.# does not match it
		{deep, "b/x/y", "b"},
		{deep, "c.x.y", "c.x"},
		{deep, "d..y", "d."},
		{deep, "$events/x/y", "$events"},
	} {
		prepared := *c.policy
		prepared.Prepare()
		got, unprepared := prepared.Namespace(c.address), c.policy.Namespace(c.address)
		if got != c.want || unprepared != c.want {
			t.Errorf("%q: got %q, and %q without Prepare; want %q", c.address, got, unprepared, c.want)
		}
		if n := testing.AllocsPerRun(1, func() { prepared.Namespace(c.address) }); n > 0 {
			t.Errorf("%q: %v allocations", c.address, n)
		}
	}
}

// Every address that matches a pattern with a literal namespace is in that namespace.
func TestPatternHasOneNamespace(t *testing.T) {
	p := &Policy{Rules: []Rule{
		{Pattern: "a.#", NamespaceDepth: 2}, {Pattern: "a.b.#"}, {Pattern: "b/#", NamespaceDepth: 3},
	}}
	p.Prepare()
	// all returns the names of up to four segments.
	all := func(segments ...string) []string {
		list := append([]string(nil), segments...)
		for i := 0; strings.Count(list[i], ".")+strings.Count(list[i], "/") < 3; i++ {
			for _, s := range segments {
				list = append(list, list[i]+"."+s, list[i]+"/"+s)
			}
		}
		return list
	}
	addresses, matches := all("a", "b"), 0
	for _, pattern := range all("a", "b", "*", "#") {
		want := p.Namespace(pattern)
		if _, err := ParsePattern(pattern); err != nil || strings.ContainsAny(want, "*#") {
			continue
		}
		for _, address := range addresses {
			if !Match(pattern, address) {
				continue
			}
			if matches++; p.Namespace(address) != want {
				t.Errorf("%q matches %q, but is in namespace %q, not %q", address, pattern, p.Namespace(address), want)
			}
		}
	}
	if matches <= len(addresses) {
		t.Errorf("only %d matches were checked", matches)
	}
}

func TestNamespaceDepthNeedsAFirstSegmentRule(t *testing.T) {
	for pattern, want := range map[string]string{
		"a.#": "", "a/#": "",
		"a": `pattern: "a.#"`, "a/b/#": `pattern: "a/#"`, "a.*": `pattern: "a.#"`,
		"#": "under default", "*.#": "under default", "$a.#": "begin with $",
	} {
		err := (&Policy{Rules: []Rule{{Pattern: pattern, NamespaceDepth: 2}}}).Validate()
		if (err == nil) != (want == "") || (err != nil && !strings.Contains(err.Error(), want)) {
			t.Errorf("%q: got %v, want %q", pattern, err, want)
		}
	}
}

func TestDepthZeroPutsAllAddressesInOneNamespace(t *testing.T) {
	written := Policy{Rules: []Rule{{Pattern: "#", RetainAgeMS: 1}, {Pattern: "a.#"}}}
	if err := written.Check(); err == nil || !strings.Contains(err.Error(), "namespace-depth: 0") {
		t.Errorf("without the setting: got %v, want an error that names it", err)
	}
	field := LookupField("namespace-depth")
	if err := field.Set(&written.Default, "0"); err != nil {
		t.Fatal(err)
	}
	p, err := DecodePolicy(written.Encode())
	if err != nil {
		t.Fatal(err)
	}
	if got := field.Get(&p.Default); got != "0" || p.Check() != nil {
		t.Fatalf("the decoded policy has the depth %q and the error %v", got, p.Check())
	}
	for address, want := range map[string]string{"a": "", "a.b": "", "b/c": "", "#": "", "*.error": "", "$events.#": "$events"} {
		if got := p.Namespace(address); got != want || p.CheckStoredPattern(address) != nil {
			t.Errorf("%q: got the namespace %q and the error %v, want %q", address, got, p.CheckStoredPattern(address), want)
		}
	}
}

func TestDepthZeroAllowsNoExceptions(t *testing.T) {
	for want, p := range map[string]*Policy{
		"set it under default":  {Rules: []Rule{{Pattern: "a.#", NamespaceDepth: SingleNamespace}}},
		"remove one of the two": {Default: Rule{NamespaceDepth: SingleNamespace}, Rules: []Rule{{Pattern: "a.#", NamespaceDepth: 1}}},
	} {
		if err := p.Check(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

// A leader drops the rejected messages of a pattern that has no dead-letter address, whatever their own addresses are.
func TestG06LeadingWildcardFindsTheDeadLetterAddressOfAnyRule(t *testing.T) {
	p := &Policy{Rules: []Rule{{Pattern: "orders.#", DeadLetterAddress: "dlq"}, {Pattern: "dlq", Type: Queue}}}
	p.Prepare()
	for pattern, want := range map[string]string{"#": "dlq", "*.error": "dlq", "logs.#": ""} {
		if got := p.DeadLetterAddressFor(pattern, false); got != want {
			t.Errorf("%s: got the dead-letter address %q, want %q", pattern, got, want)
		}
	}
}

// A wrong answer makes a leader treat max-age as it does with dead letters, and makes a preview warn of dead letters that never existed.
func TestG18PatternGetsNoDeadLetterAddressFromARuleForOtherAddresses(t *testing.T) {
	p := &Policy{Rules: []Rule{
		{Pattern: "exchanges/jobs/#", DeadLetterAddress: "dlq"}, {Pattern: "exchanges/jobs/logs.#"}, {Pattern: "dlq", Type: Queue},
	}}
	p.Prepare()
	for pattern, want := range map[string]string{
		"exchanges/#": "dlq", "exchanges/*/eu": "dlq", "exchanges/jobs/eu.*": "dlq", "exchanges/news/#": "", "exchanges/jobs/logs.*": "",
	} {
		if got := p.DeadLetterAddressFor(pattern, false); got != want {
			t.Errorf("%s: got the dead-letter address %q, want %q", pattern, got, want)
		}
	}
}
