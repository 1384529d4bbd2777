package model

import (
	"fmt"
	"strings"
	"testing"
)

func TestListsAreCanonicalAndBounded(t *testing.T) {
	if got := CanonicalList("/a.y, a.x ,a.y"); got != "a.x,a.y" {
		t.Errorf("got %q", got)
	}
	listOf := func(n, bytesEach int) string {
		var elements []string
		for i := range n {
			elements = append(elements, fmt.Sprintf("%0*d", bytesEach, i))
		}
		return JoinList(elements)
	}
	for list, want := range map[string]string{
		listOf(64, 63): "<nil>", listOf(65, 2): "65 elements", listOf(64, 64): "4159 bytes",
		",a": "empty", "b,a": "not canonical", "A,_temp/n/x": "temporary",
	} {
		if err := CheckList(list); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%.40s: got %v, want %s", list, err, want)
		}
	}
}

func TestG13ListIsNotOneLiteral(t *testing.T) {
	if Match("orders.#", "orders.a,secret") || !Match("orders.*", "orders.a,orders.b") {
		t.Error("a pattern must match a list exactly if it matches every element")
	}
	if Match("home.x,secret.#", "secret.a") {
		t.Error(`the user name "x,secret" has widened home.${user}.#`)
	}
	if _, err := ParsePattern("a,b"); err == nil {
		t.Error("a role or a rule can have a list")
	}
}

func TestListCombinesThePoliciesOfItsElements(t *testing.T) {
	p := Policy{Rules: []Rule{
		{Pattern: "a.big", Defaults: Limits{MaxMessages: 500_000, Overflow: OverflowReject}},
		{Pattern: "a.capped", Caps: Limits{MaxMessages: 10}},
		{Pattern: "a.small", Defaults: Limits{MaxMessages: 5}, AllowReject: true},
	}}
	for list, want := range map[string]Limits{
		"a.big,a.capped":  {MaxMessages: 10, Overflow: OverflowDropOldest},
		"a.big,a.small":   {MaxMessages: 500_000, Overflow: OverflowReject},
		"a.other,a.small": {MaxMessages: Unlimited},
	} {
		if got, _ := p.Resolve(list, Limits{}); got.MaxMessages != want.MaxMessages || got.Overflow != want.Overflow {
			t.Errorf("%s: got %d and %s, want %d and %s", list, got.MaxMessages, got.Overflow, want.MaxMessages, want.Overflow)
		}
	}
	if _, refused := p.Resolve("a.big,a.capped,a.small", Limits{MaxMessages: 11, Overflow: OverflowReject}); len(refused) != 2 {
		t.Errorf("got %v, want both requests refused", refused)
	}
}

func TestListHasLastValueOnlyIfEveryElementDoes(t *testing.T) {
	p := Policy{Rules: []Rule{{Pattern: "dev.state.#", Defaults: Limits{LastValue: On}}}}
	for list, want := range map[string]uint64{"dev.orders,dev.state": Off, "dev.state,dev.tasks": Off, "dev.state.a,dev.state.b": On} {
		if got, _ := p.Resolve(list, Limits{}); got.LastValue != want {
			t.Errorf("%s: got %d, want %d", list, got.LastValue, want)
		}
	}
}
