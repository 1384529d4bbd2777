package model

import (
	"cmp"
	"slices"
	"strings"
	"testing"
)

func TestEachOwnerHasItsOwnDeadLetterQueue(t *testing.T) {
	p := &Policy{Default: Rule{DeadLetterAddress: "failed.${user}"}, Rules: []Rule{{Pattern: "failed.#", Type: Queue}}}
	if err := p.Check(); err != nil {
		t.Fatal(err)
	}
	p.Prepare()
	for owner, want := range map[string]string{
		"anonymous": "failed.anonymous", "a.b c": "failed.a.b c", ".": "failed..", "#": "failed.$23",
		"a,b": "failed.a$2Cb", "a$2Cb": "failed.a$242Cb",
		QueueOwner: "failed.queue:jobs", "queue:jobs": "failed.queue$3Ajobs",
	} {
		got := DeadLetterQueue(p.DeadLetterAddressFor("jobs", false), owner, "jobs")
		if got != want {
			t.Errorf("%q: got %q, want %q", owner, got, want)
		}
		if !p.For(got).IsQueue() || p.DeadLetterAddressFor(got, false) != "" {
			t.Errorf("%q is no queue, or has a dead-letter address itself", got)
		}
	}
}

func TestDeadLetterQueuesOfUsersOverlapWithNothing(t *testing.T) {
	for rule, want := range map[Rule]string{
		{Pattern: "a", DeadLetterAddress: "${user}/failed"}:           "last of several",
		{Pattern: "a", DeadLetterAddress: "failed-${user}"}:           "last of several",
		{Pattern: "a", DeadLetterAddress: "failed.${name}"}:           "the only variable",
		{Pattern: "a", DeadLetterAddress: "other/${user}"}:            `pattern: "other/#"`,
		{Pattern: "a", DeadLetterAddress: "failed.bob"}:               "could be a user's queue",
		{Pattern: "a", DeadLetterAddress: "failed.eu.${user}"}:        "could be a user's queue",
		{Pattern: "failed.bob"}:                                       "set type: queue",
		{Pattern: "a.#", Type: Queue, DeadLetterAddress: "a.${user}"}: "another prefix",
	} {
		p := &Policy{Default: Rule{DeadLetterAddress: "failed.${user}"}, Rules: []Rule{{Pattern: "failed.#", Type: Queue}, rule}}
		if err := cmp.Or(p.Check(), p.CheckDeadLetterChains()); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s to %q: got %v, want an error with %q", rule.Pattern, rule.DeadLetterAddress, err, want)
		}
	}
}

func TestSharedDeadLetterAddresses(t *testing.T) {
	p := &Policy{Default: Rule{DeadLetterAddress: "default"}, Rules: []Rule{
		{Pattern: "a", DeadLetterAddress: "topic"},
		{Pattern: "b", DeadLetterAddress: "own.${user}"},
		{Pattern: "c", Type: Queue, DeadLetterAddress: "single"},
		{Pattern: "d", Type: Queue, DeadLetterAddress: "two"},
		{Pattern: "e", Type: Queue, DeadLetterAddress: "two"},
		{Pattern: "f.*", Type: Queue, DeadLetterAddress: "wildcard"},
	}}
	if got, want := p.SharedDeadLetterAddresses(), []string{"default", "topic", "two", "wildcard"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestG18DeadLetterQueuesDoNotChain(t *testing.T) {
	queue := func(pattern, deadLetters string) Rule {
		return Rule{Pattern: pattern, Type: Queue, DeadLetterAddress: deadLetters}
	}
	for name, test := range map[string]struct {
		policy  Policy
		refused bool
	}{
		"retry loop":       {Policy{Rules: []Rule{queue("work", "retry"), queue("retry", "work")}}, true},
		"loop of patterns": {Policy{Rules: []Rule{queue("work.#", "retry.jobs"), queue("retry.#", "work.jobs")}}, true},
		"shared queue":     {Policy{Rules: []Rule{queue("work.#", "jobs.failed"), queue("jobs.#", "jobs.failed")}}, false},
		"chain":            {Policy{Rules: []Rule{queue("mail", "failed"), queue("failed", "parked"), queue("parked", "")}}, true},
		"to itself":        {Policy{Rules: []Rule{queue("work", "work")}}, true},
		"queues of users":  {Policy{Rules: []Rule{queue("work", "failed.${user}"), queue("failed.#", "parked"), queue("parked", "")}}, true},
		"from a pattern":   {Policy{Rules: []Rule{queue("jobs.#", "jobs.failed")}}, false},
		"from the default": {Policy{Default: Rule{DeadLetterAddress: "failed"}, Rules: []Rule{queue("failed", "")}}, false},
		"turned off":       {Policy{Rules: []Rule{queue("work", "failed"), queue("failed", NoDeadLetterAddress)}}, false},
	} {
		err := test.policy.CheckDeadLetterChains()
		if (err != nil) != test.refused || (err != nil && !strings.Contains(err.Error(), "redelivery-delay")) {
			t.Errorf("%s: got %v; want a refusal that names redelivery-delay: %v", name, err, test.refused)
		}
		if _, err := DecodePolicy(test.policy.Encode()); err != nil {
			t.Errorf("%s: a stored policy cannot be read: %v", name, err)
		}
	}
}
