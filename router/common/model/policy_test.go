package model

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

func rules(patterns ...string) *Policy {
	p := &Policy{}
	for _, pattern := range patterns {
		p.Rules = append(p.Rules, Rule{Pattern: pattern})
	}
	return p
}

func TestMostSpecificRuleWins(t *testing.T) {
	p := rules("#", "orders/#", "orders", "orders/*", "orders/*/eu", "orders/new/eu", "orders/*/#", "*", "a.b/c", "a.*/#", "tail/#", "unicast.#")
	rng := testenv.Rand(0)
	for address, want := range map[string]string{
		"orders": "orders", "orders/": "orders/*", "orders/new": "orders/*", "orders/new/eu": "orders/new/eu", "orders/old/eu": "orders/*/eu",
		"orders/old/us": "orders/*/#", "orders/old/eu/x": "orders/*/#", "orders.new": "#", "other": "*", "other/x": "#", "": "*",
		"a.b/c": "a.b/c", "a.b/d": "a.*/#", "a.b": "a.*/#", "a/b/c": "#", "tail": "tail/#" /* ties with "*": one counts, always the same */, "tail/x": "tail/#", "unicast.x/y.z": "unicast.#", "unicast/x": "#",
	} {
		for range 3 {
			rng.Shuffle(len(p.Rules), func(i, j int) { p.Rules[i], p.Rules[j] = p.Rules[j], p.Rules[i] })
			if got := p.For(address).Pattern; got != want {
				t.Errorf("%q: got rule %q, want %q", address, got, want)
			}
		}
	}
}

func TestRuleInheritsFromDefault(t *testing.T) {
	p := &Policy{
		Default: Rule{Unrouted: UnroutedRelease, Distribution: Balanced, AllowReject: true, Defaults: Limits{MaxMessages: 5, Overflow: OverflowReject}, Caps: Limits{MaxBytes: 7}},
		Rules: []Rule{
			{Pattern: "a", Distribution: Multicast, Defaults: Limits{MaxMessages: 6, MaxAgeMS: 8}},
			{Pattern: "b", AllowReject: true, Defaults: Limits{Overflow: OverflowDropOldest}},
		},
	}
	want := Rule{Pattern: "a", Unrouted: UnroutedRelease, Distribution: Multicast, Defaults: Limits{MaxMessages: 6, MaxAgeMS: 8, Overflow: OverflowReject}, Caps: Limits{MaxBytes: 7}}
	if got := *p.For("a"); got != want {
		t.Errorf("got  %+v\nwant %+v", got, want)
	}
	if b := p.For("b"); !b.AllowReject || b.Defaults.Overflow != OverflowDropOldest || b.Distribution != Balanced {
		t.Errorf("%+v", b)
	}
	if p.Rules[0].Unrouted != "" {
		t.Error("inheritance modified the original rule")
	}
}

func TestConflicts(t *testing.T) {
	for _, test := range []struct {
		patterns string
		want     string // patterns, address, intersection
	}{
		{"a/b a/* */# # a", ""},
		{"a/* */b", "*/b a/* a/b a/b"},
		{"a/* */b a/b", ""},
		{"a/*/# */b/#", "*/b/# a/*/# a/b a/b/#"},
		{"a/*/# */b/# a/b", "*/b/# a/*/# a/b a/b/#"}, // a/b is not the whole intersection
		{"a/*/# */b/# a/b/#", ""},
		{"a/# *", "* a/# a a"},
		{"a/# *.b", ""},
		{"a/# a.#", "a.# a/# a a"},
		{"a/# a.# a", ""},
		{"a/*/* */b/#", "*/b/# a/*/* a/b/x a/b/*"},
		{"a/#  */b/*/*", "*/b/*/* a/# a/b/x/x a/b/*/*"},
		{"a/*/c */b/d x.y/# y/*", ""},
		{"*/#  *.#", "*.# */# x *"},
		{"*/x a/y b/z", ""},
	} {
		t.Run(test.patterns, func(t *testing.T) {
			var got string
			for _, conflict := range rules(strings.Fields(test.patterns)...).Conflicts(1) {
				got = strings.Join([]string{conflict.Patterns[0], conflict.Patterns[1], conflict.Address, conflict.Intersection}, " ")
				if s := conflict.String(); !strings.Contains(s, "add a rule for \""+conflict.Intersection+"\"") {
					t.Error(s)
				}
			}
			if got != test.want {
				t.Errorf("got %q, want %q", got, test.want)
			}
		})
	}
}

// matchSet is the set of addresses that a pattern matches, among those of up to four segments over three words.
type matchSet map[string]bool

func (m matchSet) covers(other matchSet) bool {
	for address := range other {
		if !m[address] {
			return false
		}
	}
	return true
}

func addresses() []string {
	all := []string{"a", "b", "c"}
	for from := 0; len(all) < 3+18+108+648; {
		to := len(all)
		for _, head := range all[from:to] {
			for _, sep := range separators {
				for _, word := range []string{"a", "b", "c"} {
					all = append(all, head+string(sep)+word)
				}
			}
		}
		from = to
	}
	return all
}

func randomPattern(rnd *rand.Rand) string {
	var b strings.Builder
	for i := range 1 + rnd.IntN(3) {
		if i > 0 {
			b.WriteByte(separators[rnd.IntN(5)/4])
		}
		b.WriteString([]string{"a", "b", "*"}[rnd.IntN(3)])
	}
	if rnd.IntN(3) == 0 {
		b.WriteByte(separators[rnd.IntN(5)/4])
		b.WriteByte('#')
	}
	return b.String()
}

// The trie and the conflict search agree with a brute-force comparison of match sets, and adding the suggested rules
// removes all conflicts.
func TestLookupAndConflictsMatchBruteForce(t *testing.T) {
	all, meanings := addresses(), map[string]matchSet{}
	matches := func(pattern string) matchSet {
		m := meanings[pattern]
		if m == nil {
			m = matchSet{}
			for _, address := range all {
				if Match(pattern, address) {
					m[address] = true
				}
			}
			meanings[pattern] = m
		}
		return m
	}
	rnd := testenv.Rand(2)
	resolved := 0
	for range 300 {
		p := &Policy{}
		for range 2 + rnd.IntN(6) {
			if pattern := randomPattern(rnd); !slices.ContainsFunc(p.Rules, func(a Rule) bool { return a.Pattern == pattern }) {
				p.Rules = append(p.Rules, Rule{Pattern: pattern})
			}
		}
		for {
			conflicts := p.Conflicts(1)
			if want := hasConflict(p, matches); want != (len(conflicts) > 0) {
				t.Fatalf("%v: want conflicts: %t, got %v", p.Rules, want, conflicts)
			}
			if len(conflicts) == 0 {
				break
			}
			resolved++
			both := matches(conflicts[0].Intersection)
			for address := range matches(conflicts[0].Patterns[0]) {
				if both[address] != matches(conflicts[0].Patterns[1])[address] {
					t.Fatalf("%v: the intersection is wrong at %q", conflicts[0], address)
				}
			}
			if !Match(conflicts[0].Patterns[0], conflicts[0].Address) || !Match(conflicts[0].Patterns[1], conflicts[0].Address) {
				t.Fatalf("%v: the address does not match both patterns", conflicts[0])
			}
			p.Rules = append(p.Rules, Rule{Pattern: conflicts[0].Intersection})
		}
		p.Prepare()
		for _, address := range all {
			if got, want := p.For(address).Pattern, mostSpecific(p, address, matches); got != want {
				t.Fatalf("%v: %q: got rule %q, want %q", p.Rules, address, got, want)
			}
		}
	}
	if resolved < 100 {
		t.Errorf("only %d conflicts were exercised", resolved)
	}
}

func mostSpecific(p *Policy, address string, matches func(string) matchSet) (best string) {
	for _, rule := range p.Rules {
		if Match(rule.Pattern, address) && (best == "" || matches(best).covers(matches(rule.Pattern))) {
			best = rule.Pattern
		}
	}
	return best
}

func hasConflict(p *Policy, matches func(string) matchSet) bool {
	for i := range p.Rules {
		for j := range i {
			x, y, both := matches(p.Rules[i].Pattern), matches(p.Rules[j].Pattern), matchSet{}
			for address := range x {
				if y[address] {
					both[address] = true
				}
			}
			if len(both) > 0 && !x.covers(y) && !y.covers(x) && !slices.ContainsFunc(p.Rules, func(a Rule) bool {
				m := matches(a.Pattern)
				return m.covers(both) && both.covers(m)
			}) {
				return true
			}
		}
	}
	return false
}

func TestFieldsRoundTrip(t *testing.T) {
	texts := map[string]string{"pattern": "a/#", "type": "queue", "default-overflow": "reject", "isolated": "refuse", "settlement": "end-to-end", "unrouted": "release", "distribution": "multicast", "deduplicate": "container", "priority": "7"}
	p := Rule{}
	for _, f := range Fields() {
		text := texts[f.Name]
		switch {
		case text != "":
		case f.Name == "default-last-value", f.Name == "default-priority-delivery":
			text = "on"
		case f.Name == "outage":
			text = "reject"
		case strings.HasSuffix(f.Name, "-age"), strings.HasSuffix(f.Name, "-timeout"), strings.HasSuffix(f.Name, "-after"), strings.HasSuffix(f.Name, "-window"),
			strings.HasSuffix(f.Name, "-delay"), strings.HasSuffix(f.Name, "-dropped"):
			text = "36h"
		case strings.Contains(f.Name, "bytes"):
			text = "1536MiB"
		case f.RuleOnly, f.Name == "auto-create-queues":
			text = "true"
		default:
			text = "12345"
		}
		if f.Get(&Rule{}) != "" {
			t.Errorf("%s is set in the zero rule", f.Name)
		}
		if err := f.Set(&p, text); err != nil || f.Get(&p) != text {
			t.Errorf("%s: %v; %q came back as %q", f.Name, err, text, f.Get(&p))
		}
	}
	if err := p.validate(); err != nil {
		t.Error(err)
	}
	for field, text := range map[string]string{"pattern": "a/#/b", "max-messages": "0", "max-age": "10us", "allow-reject": "yes", "type": "kept", "unrouted": "drop", "priority": "10", "default-overflow": "", "deduplicate-window": "none", "deduplicate-messages": "0"} {
		if err := LookupField(field).Set(&p, text); err == nil {
			t.Errorf("%s: %q was accepted", field, text)
		}
	}
	for _, text := range []string{"#", "*", "a#", "a/b*", "/", "", strings.Repeat("x", 2000)} {
		if _, err := ParsePattern(text); (err == nil) != (text == "#" || text == "*") {
			t.Errorf("pattern %q: %v", text, err)
		}
	}
}

// manyRules returns the policy of a large cluster, with rules per tenant, per kind of address, and for both.
func manyRules(n int) *Policy {
	p := rules("#", "*/audit/#", "*/events/*")
	for tenant := range n / 5 {
		for _, pattern := range []string{"#", "audit/#", "events/*", "orders/*/eu", "orders/new"} {
			p.Rules = append(p.Rules, Rule{Pattern: fmt.Sprintf("tenant-%d/%s", tenant, pattern)})
		}
	}
	return p
}

func BenchmarkPolicyFor(b *testing.B) {
	for _, n := range []int{10, 10_000} {
		p := manyRules(n)
		p.Prepare()
		all := []string{"tenant-1/orders/old/eu", "tenant-1/events/x", fmt.Sprintf("tenant-%d/orders/new", n/5-1), "nobody/at/all"}
		b.Run(fmt.Sprint("rules=", n), func(b *testing.B) {
			b.ReportAllocs()
			for i := 0; b.Loop(); i++ {
				p.For(all[i%len(all)])
			}
		})
	}
}

func BenchmarkPolicyTies(b *testing.B) {
	p := manyRules(10_000)
	for b.Loop() {
		if conflicts := p.Conflicts(1); len(conflicts) > 0 {
			b.Fatal(conflicts)
		}
	}
}

// A rule cannot be both a queue and anycast, and a queue does not inherit an anycast default.
func TestQueueIsNotAnycast(t *testing.T) {
	if _, err := DecodePolicy((&Policy{Rules: []Rule{{Pattern: "a", Type: Queue, Distribution: Balanced}}}).Encode()); err == nil {
		t.Error("a balanced queue was accepted")
	}
	p, err := DecodePolicy((&Policy{Rules: []Rule{{Pattern: "a", Type: Queue}, {Pattern: "b"}}, Default: Rule{Distribution: Balanced}}).Encode())
	if err != nil || p.For("a").Distribution.Anycast() || !p.For("b").Distribution.Anycast() {
		t.Errorf("%v, a %+v, b %+v", err, p.For("a"), p.For("b"))
	}
}

// Events reach every subscriber, whatever the policy says about other addresses.
func TestSystemAddressesMatchNoRule(t *testing.T) {
	for _, rules := range []*Policy{
		{Default: Rule{Distribution: Balanced, Unrouted: UnroutedRelease}},
		{Rules: []Rule{{Pattern: "#", Type: Queue}}},
		{Rules: []Rule{{Pattern: "#", Distribution: Closest}}},
	} {
		p, err := DecodePolicy(rules.Encode())
		if err != nil {
			t.Fatal(err)
		}
		if got := *p.For("$events.subscription"); got != (Rule{}) {
			t.Errorf("%+v: got %+v, want the zero rule", rules, got)
		}
	}
}

// A dead-letter address must be a queue, and has no dead-letter address itself.
func TestDeadLetterAddressFollowsTheRulesAndMustBeAQueue(t *testing.T) {
	p := &Policy{Default: Rule{DeadLetterAddress: "graves"}, Rules: []Rule{
		{Pattern: "orders/#", DeadLetterExpired: true}, {Pattern: "logs/#", DeadLetterAddress: NoDeadLetterAddress}, {Pattern: "bills", DeadLetterAddress: "crypt"}, {Pattern: "graves", Type: Queue},
	}}
	if err := p.Check(); err == nil || !strings.Contains(err.Error(), `policy of "bills": dead-letter-address: "crypt" is not a queue`) {
		t.Errorf("%v", err)
	}
	p.Rules = append(p.Rules, Rule{Pattern: "crypt", Type: Queue})
	if err := p.Check(); err != nil {
		t.Fatal(err)
	}
	p.Prepare()
	for address, want := range map[string][2]string{"other": {"graves", ""}, "orders/eu": {"graves", "graves"}, "logs/x": {}, "bills": {"crypt", ""}, "graves": {}, "crypt": {}, "$events.subscription": {}} {
		if got := [2]string{p.DeadLetterAddressFor(address, false), p.DeadLetterAddressFor(address, true)}; got != want {
			t.Errorf("%s: %q, want %q", address, got, want)
		}
	}
	if got := p.DeadLetterAddresses(); !slices.Equal(got, []string{"crypt", "graves"}) {
		t.Errorf("%q", got)
	}
	for _, bad := range []string{"a.*", "", "$events"} {
		if err := LookupField("dead-letter-address").Set(new(Rule), bad); err == nil {
			t.Errorf("%q was accepted", bad)
		}
	}
}

func TestRulesRefuseOtherBrokersSpellings(t *testing.T) {
	for _, field := range []string{"pattern", "dead-letter-address"} {
		for _, address := range []string{"/queues/orders", "topic://orders"} {
			if err := LookupField(field).Set(new(Rule), address); err == nil || !strings.Contains(err.Error(), `write "orders"`) {
				t.Errorf("%s: %s: got %v, want a refusal that names the plain address", field, address, err)
			}
		}
		if err := LookupField(field).Set(new(Rule), "App::Job"); err != nil {
			t.Errorf("%s: a queue that a client has created as /queues/App::Job cannot be named: %v", field, err)
		}
	}
}

func TestMatch(t *testing.T) {
	for _, test := range []struct {
		pattern, address string
		want             bool
	}{
		{"a", "a", true}, {"a", "b", false}, {"a", "a/b", false}, {"a/b", "a", false},
		{"*", "a", true}, {"*", "a/b", false}, {"*/b", "a/b", true}, {"a/*/c", "a/b/c", true}, {"a/*/c", "a/b/d", false},
		{"#", "", true}, {"#", "a/b", true}, {"a/#", "a", true}, {"a/#", "a/b/c", true}, {"a/#", "ab", false}, {"a/*", "a", false},
		{"a/*/#", "a", false}, {"a/*/#", "a/b", true}, {"a/", "a/", true}, {"a/", "a", false},
		{"a.*.c", "a.b.c", true}, {"a.b", "a/b", false}, {"openstack.org/om/#", "openstack.org/om/x/y", true}, {"unicast.#", "unicast", true}, {"unicast.#", "unicast/x", false},
	} {
		if got := Match(test.pattern, test.address); got != test.want {
			t.Errorf("Match(%q, %q) = %v", test.pattern, test.address, got)
		}
	}
}
