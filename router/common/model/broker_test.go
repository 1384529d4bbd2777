package model

import (
	"reflect"
	"strings"
	"testing"
)

func brokerRule(name string, mode BrokerMode, address string) BrokerRule {
	return BrokerRule{Name: name, Broker: "b", Mode: mode, Address: address, BrokerAddress: name, Prefetch: 1}
}

func TestBrokerRulesOverrideTheirAddress(t *testing.T) {
	fromQueue := brokerRule("d", BrokerOut, "q.stored")
	fromQueue.Queue = true
	original := &Policy{
		Rules: []Rule{{Pattern: "q.#", Type: Queue, Priority: "7"}, {Pattern: "near", Distribution: Closest}},
		BrokerRules: []BrokerRule{
			brokerRule("a", BrokerWaypoint, "q.through"), brokerRule("b", BrokerOut, "q.through"), brokerRule("c", BrokerOut, "near"),
			fromQueue, brokerRule("e", BrokerIn, "topic"),
		},
	}
	p, err := DecodePolicy(original.Encode())
	if err != nil || p.Check() != nil || !reflect.DeepEqual(p.BrokerRules, original.BrokerRules) {
		t.Fatalf("got %+v, %v", p, err)
	}
	type effect struct {
		mode         BrokerMode
		distribution Distribution
		queue        bool
		priority     Priority
	}
	for address, want := range map[string]effect{
		"q.through":                 {BrokerWaypoint, Balanced, false, "7"},
		WaypointOutput("q.through"): {"", Balanced, false, ""},
		"q.through.other":           {"", "", true, "7"},
		"q.stored":                  {"", "", true, "7"},
		"near":                      {BrokerOut, Closest, false, ""},
		"topic":                     {},
	} {
		r := p.For(address)
		if got := (effect{p.Brokered(address), r.Distribution, r.IsQueue(), r.Priority}); got != want {
			t.Errorf("%s: got %+v, want %+v", address, got, want)
		}
	}
}

func TestPolicyMustSuitItsBrokerRules(t *testing.T) {
	fromQueue := brokerRule("r", BrokerOut, "a.b")
	fromQueue.Queue = true
	for want, p := range map[string]Policy{
		"must remain a queue": {Rules: []Rule{{Pattern: "a.#", Type: Topic}}, BrokerRules: []BrokerRule{fromQueue}},
		"cannot retain it": {
			Rules: []Rule{{Pattern: "a.#", RetainAgeMS: 1000}}, BrokerRules: []BrokerRule{brokerRule("r", BrokerOut, "a.b")},
		},
		"is not a queue": {
			Rules:       []Rule{{Pattern: "a.#", Type: Queue, DeadLetterAddress: "a.b"}},
			BrokerRules: []BrokerRule{brokerRule("r", BrokerWaypoint, "a.b")},
		},
	} {
		if err := p.Check(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
}

func TestParseBrokerURL(t *testing.T) {
	for url, want := range map[string]string{
		"amqp://host": "host:5672", "amqps://host/": "host:5671", "amqps://[::1]:1": "[::1]:1",
		"host:5672": "", "http://host": "", "amqp://": "", "amqp://host/vhost": "", "amqp://host:0": "", "amqp://host:70000": "",
		"amqp://user:secret@host": "", "amqp://user:secret%@host": "",
	} {
		got, secure, err := ParseBrokerURL(url)
		if got != want || (err == nil) != (want != "") || (err == nil && secure != strings.HasPrefix(url, "amqps")) {
			t.Errorf("%s: got %q, %t, %v; want %q", url, got, secure, err, want)
		}
		if err != nil && strings.Contains(err.Error(), "secret") {
			t.Errorf("the error reveals the password: %v", err)
		}
	}
}

func TestBacklogsOfForwardingRulesHaveDistinctNames(t *testing.T) {
	east := BrokerRule{Name: "east", Broker: "east", Forward: true, Mode: BrokerOut, Subscription: "up", Owner: BridgeUser}
	west := BrokerRule{Name: "west", Broker: "west", Forward: true, Mode: BrokerOut, Subscription: "up", Owner: "alice"}
	if west.conflict(&east) == nil {
		t.Error("two backlogs may have the same name")
	}
	west.Subscription = "west"
	if err := west.conflict(&east); err != nil {
		t.Error(err)
	}
}
