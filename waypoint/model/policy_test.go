package model

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/testenv"
)

func rules(patterns ...string) *Policy {
	p := &Policy{}
	for _, pattern := range patterns {
		p.Rules = append(p.Rules, Rule{Pattern: pattern})
	}
	return p
}

// The most specific pattern counts, whatever the order of rules.
func TestTheMostSpecificRuleCounts(t *testing.T) {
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
				t.Errorf("%q is treated by the rule of %q, want %q", address, got, want)
			}
		}
	}
}

func TestWhatARuleDoesNotSayTheDefaultSays(t *testing.T) {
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
		t.Error("the rule itself has changed")
	}
}

func TestTies(t *testing.T) {
	for _, test := range []struct {
		patterns string
		want     string // patterns, address, remedy
	}{
		{"a/b a/* */# # a", ""},
		{"a/* */b", "*/b a/* a/b a/b"},
		{"a/* */b a/b", ""},
		{"a/*/# */b/#", "*/b/# a/*/# a/b a/b/#"},
		{"a/*/# */b/# a/b", "*/b/# a/*/# a/b a/b/#"}, // a/b is not all that both match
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
			for _, tie := range rules(strings.Fields(test.patterns)...).Conflicts(1) {
				got = strings.Join([]string{tie.Patterns[0], tie.Patterns[1], tie.Address, tie.Intersection}, " ")
				if s := tie.String(); !strings.Contains(s, "add a rule for \""+tie.Intersection+"\"") {
					t.Error(s)
				}
			}
			if got != test.want {
				t.Errorf("got %q, want %q", got, test.want)
			}
		})
	}
}

// meaning is the set of addresses that a pattern matches, of all up to four segments long over a few words.
type meaning map[string]bool

func (m meaning) covers(other meaning) bool {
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

// The tree and the search for ties agree with what patterns mean, as a plain look at all rules and many addresses has it. And to do what
// the error of a tie says leads to a policy without ties.
func TestPoliciesMeanWhatPatternsMean(t *testing.T) {
	all, meanings := addresses(), map[string]meaning{}
	mean := func(pattern string) meaning {
		m := meanings[pattern]
		if m == nil {
			m = meaning{}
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
	tied := 0
	for range 300 {
		p := &Policy{}
		for range 2 + rnd.IntN(6) {
			if pattern := randomPattern(rnd); !slices.ContainsFunc(p.Rules, func(a Rule) bool { return a.Pattern == pattern }) {
				p.Rules = append(p.Rules, Rule{Pattern: pattern})
			}
		}
		for {
			ties := p.Conflicts(1)
			if want := hasTie(p, mean); want != (len(ties) > 0) {
				t.Fatalf("%v has ties: %t, found: %v", p.Rules, want, ties)
			}
			if len(ties) == 0 {
				break
			}
			tied++
			both := mean(ties[0].Intersection)
			for address := range mean(ties[0].Patterns[0]) {
				if both[address] != mean(ties[0].Patterns[1])[address] {
					t.Fatalf("%v: the remedy is wrong at %q", ties[0], address)
				}
			}
			if !Match(ties[0].Patterns[0], ties[0].Address) || !Match(ties[0].Patterns[1], ties[0].Address) {
				t.Fatalf("%v: the address is not in both", ties[0])
			}
			p.Rules = append(p.Rules, Rule{Pattern: ties[0].Intersection})
		}
		p.Prepare()
		for _, address := range all {
			if got, want := p.For(address).Pattern, mostSpecific(p, address, mean); got != want {
				t.Fatalf("%v: %q is treated by %q, want %q", p.Rules, address, got, want)
			}
		}
	}
	if tied < 100 {
		t.Errorf("only %d ties were looked at", tied)
	}
}

func mostSpecific(p *Policy, address string, mean func(string) meaning) (best string) {
	for _, rule := range p.Rules {
		if Match(rule.Pattern, address) && (best == "" || mean(best).covers(mean(rule.Pattern))) {
			best = rule.Pattern
		}
	}
	return best
}

func hasTie(p *Policy, mean func(string) meaning) bool {
	for i := range p.Rules {
		for j := range i {
			x, y, both := mean(p.Rules[i].Pattern), mean(p.Rules[j].Pattern), meaning{}
			for address := range x {
				if y[address] {
					both[address] = true
				}
			}
			if len(both) > 0 && !x.covers(y) && !y.covers(x) && !slices.ContainsFunc(p.Rules, func(a Rule) bool {
				m := mean(a.Pattern)
				return m.covers(both) && both.covers(m)
			}) {
				return true
			}
		}
	}
	return false
}

// Whatever is said comes back as it was written.
func TestFieldsSayWhatTheyWereSet(t *testing.T) {
	texts := map[string]string{"pattern": "a/#", "type": "queue", "default-overflow": "reject", "isolated": "refuse", "settlement": "end-to-end", "unrouted": "release", "distribution": "multicast", "deduplicate": "container", "priority": "7"}
	p := Rule{}
	for _, f := range Fields() {
		text := texts[f.Name]
		switch {
		case text != "":
		case strings.HasSuffix(f.Name, "max-age"), strings.HasSuffix(f.Name, "-timeout"), strings.HasSuffix(f.Name, "-after"), strings.HasSuffix(f.Name, "-window"):
			text = "36h"
		case strings.Contains(f.Name, "bytes"):
			text = "1536MiB"
		case f.RuleOnly, f.Name == "auto-create-queues":
			text = "true"
		default:
			text = "12345"
		}
		if f.Get(&Rule{}) != "" {
			t.Errorf("%s is said where nothing is", f.Name)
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
			t.Errorf("%s: %q was taken", field, text)
		}
	}
	for _, text := range []string{"#", "*", "a#", "a/b*", "/", "", strings.Repeat("x", 2000)} {
		if _, err := parsePattern(text); (err == nil) != (text == "#" || text == "*") {
			t.Errorf("pattern %q: %v", text, err)
		}
	}
}

// manyRules are what a large cluster has: rules of tenants, of kinds of addresses at all of them, and of both.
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
		if ties := p.Conflicts(1); len(ties) > 0 {
			b.Fatal(ties)
		}
	}
}

// Of what goes to one consumer at once nothing is kept: a rule can't ask for both, and a kept address does not follow a default that says otherwise.
func TestKeptIsNotAnycast(t *testing.T) {
	if _, err := DecodePolicy((&Policy{Rules: []Rule{{Pattern: "a", Type: Queue, Distribution: Balanced}}}).Encode()); err == nil {
		t.Error("a rule keeps what is balanced")
	}
	p, err := DecodePolicy((&Policy{Rules: []Rule{{Pattern: "a", Type: Queue}, {Pattern: "b"}}, Default: Rule{Distribution: Balanced}}).Encode())
	if err != nil || p.For("a").Distribution.Anycast() || !p.For("b").Distribution.Anycast() {
		t.Errorf("%v, a %+v, b %+v", err, p.For("a"), p.For("b"))
	}
}

// Events are for everybody who has subscribed, whatever policy there is for all other addresses.
func TestNoPatternIsMeantForTheNodesAddresses(t *testing.T) {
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

// Dead letters have to be kept where they go, and go no further.
func TestDeadLettersOfAPolicy(t *testing.T) {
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
			t.Errorf("%q is taken", bad)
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
