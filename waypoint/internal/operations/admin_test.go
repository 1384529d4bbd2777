package operations

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

func TestDiagnosisNamesLeaderlessShard(t *testing.T) {
	s := subscriptionView(&pb.SubscriptionInfo{Name: "billing", State: "active", Shard: 2, StatsError: "timeout", ShardUnreachable: true})
	want := admin.BlockedReason{Reason: rpc.StallNoQuorum, Text: "shard 2 has no leader: timeout"}
	if text := diagnosisText(&s, nil); len(s.BlockedReasons) != 1 || s.BlockedReasons[0] != want || text != want.Text {
		t.Errorf("got %q and %+v, want %+v", text, s.BlockedReasons, want)
	}
	s = subscriptionView(&pb.SubscriptionInfo{Name: "billing", State: "active", Shard: 2, StatsError: "no cursor"})
	if len(s.BlockedReasons) != 0 {
		t.Errorf("a shard that responded with an error: got %+v, want no reasons", s.BlockedReasons)
	}
}

// `queue ls` selects its rows by this field.
func TestQueueInALeaderlessShardIsStillAQueue(t *testing.T) {
	s := subscriptionView(&pb.SubscriptionInfo{Name: "jobs", Queue: true, State: "active", StatsError: "timeout", ShardUnreachable: true})
	if !s.Queue || s.Error == "" {
		t.Errorf("got %+v, want a queue with an error", s)
	}
}

func TestResumeHintHasTheNameOnlyIfItIsSafeInAShell(t *testing.T) {
	for name, want := range map[string]string{
		"app/billing-eu": "app/billing-eu", "a; reboot": "'a; reboot'", "$(reboot)": "'$(reboot)'",
		"a'; reboot": "REPLACE_WITH_NAME", "--help": "REPLACE_WITH_NAME",
	} {
		if got := stallCommand(&pb.SubscriptionInfo{Name: name}, &pb.Stall{Reason: rpc.StallSuspended}); got != "posthouse subscription resume "+want {
			t.Errorf("%q: got %q", name, got)
		}
	}
}

func TestRemediesSelectExactlyOneSubscriptionOrQueue(t *testing.T) {
	for _, tc := range []struct{ owner, reason, want string }{
		{"alice", rpc.StallSuspended, "posthouse subscription resume billing --owner alice"},
		{"alice", rpc.StallPoison, "posthouse subscription skip billing --owner alice SEQ"},
		{"a; reboot", rpc.StallSuspended, "posthouse subscription resume billing --owner 'a; reboot'"},
		{"a'; reboot", rpc.StallSuspended, "posthouse subscription resume billing --owner REPLACE_WITH_OWNER"},
		{admin.QueueOwner, rpc.StallSuspended, "posthouse queue resume billing"},
	} {
		if got := stallCommand(&pb.SubscriptionInfo{Name: "billing", Owner: tc.owner}, &pb.Stall{Reason: tc.reason}); got != tc.want {
			t.Errorf("got %q, want %q", got, tc.want)
		}
	}
}

func TestRemedySelectsABoundQueueWithoutItsOwner(t *testing.T) {
	got := stallCommand(&pb.SubscriptionInfo{Name: "jobs", Owner: "alice", Bound: true}, &pb.Stall{Reason: rpc.StallSuspended})
	if want := "posthouse queue resume jobs"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestDiagnosisSuspectsTheAddressOnlyAfterAWhile(t *testing.T) {
	for advice, info := range map[string]*pb.SubscriptionInfo{
		"; check the address":                  {Address: "jobs", Queue: true},
		"; check the address and the selector": {Address: "orders", Selector: "region = 'eu'"},
		"; check its bindings":                 {Bound: true},
	} {
		stall := &pb.Stall{Reason: rpc.StallNoMessagesYet}
		info.CreatedAt = time.Now().UnixMilli()
		if text := stallText(info, stall); strings.Contains(text, "check") {
			t.Errorf("just created: got %q, want no advice", text)
		}
		info.CreatedAt = time.Now().Add(-emptyGracePeriod).UnixMilli()
		if text := stallText(info, stall); !strings.Contains(text, advice) {
			t.Errorf("after %s: got %q, want %q", emptyGracePeriod, text, advice)
		}
	}
}

func TestDiagnosisExplainsASelectorThatMatchesNothing(t *testing.T) {
	text := stallText(&pb.SubscriptionInfo{Selector: "subject = 'paid'"}, &pb.Stall{Reason: rpc.StallNoMessagesYet, Count: 3})
	if !strings.Contains(text, "write amqp.subject") {
		t.Errorf("got %q, want it to suggest amqp.subject", text)
	}
}

func TestExpiryOfAClosedSubscriptionIsAnnounced(t *testing.T) {
	const week = 7 * 24 * time.Hour
	info := &pb.SubscriptionInfo{
		Name: "app/link", State: "active", Terminus: &pb.Terminus{EndRequested: true},
		DetachedAt: time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC).UnixMilli(),
		Limits:     model.Limits{ExpiresAfterMS: uint64(week.Milliseconds())}.Encode(),
	}
	s := subscriptionView(info)
	for _, text := range []string{s.Warning, diagnosisText(&s, nil)} {
		if !strings.Contains(text, "expires with its backlog at 2030-01-08T00:00:00Z") {
			t.Errorf("got %q, want the time of the expiry", text)
		}
	}
	info.Router = "a"
	if s := subscriptionView(info); s.Expires != nil || s.Warning != "" {
		t.Errorf("with a subscriber: got %+v, want no expiry", s)
	}
}

func TestDiagnosisWarnsAboutWildcards(t *testing.T) {
	for address, want := range map[string]bool{"orders#": true, "orders/eu*": true, "orders/#": false, "orders/eu": false} {
		text := stallText(&pb.SubscriptionInfo{Address: address}, &pb.Stall{Reason: rpc.StallNoMessagesYet})
		if strings.Contains(text, "whole segments") != want {
			t.Errorf("%s: got %q, want a warning: %t", address, text, want)
		}
	}
}

// The rule that sets namespace-depth is reported even if a more specific rule supplies the other fields.
func TestExplainNamesTheRuleThatSetsTheNamespace(t *testing.T) {
	p := &model.Policy{Rules: []model.Rule{
		{Pattern: "a.#", NamespaceDepth: 2}, {Pattern: "a.b.#"}, {Pattern: "x.#", NamespaceDepth: 3},
	}}
	p.Prepare()
	e := explain(p, "a.b.c")
	depth := admin.ExplainedField{Name: "namespace-depth", Value: "2", Source: "rule"}
	if e.Rule != "a.b.#" || e.Namespace != "a.b" || e.NamespaceRule != "a.#" || !slices.Contains(e.Fields, depth) {
		t.Errorf("got %+v", e)
	}
	if e := explain(p, "b.c"); e.Namespace != "b" || e.NamespaceRule != "" {
		t.Errorf("without a rule: got %+v", e)
	}
}

func TestG18ExplainShowsNoDeadLetterAddressForADeadLetterQueue(t *testing.T) {
	for name, p := range map[string]*model.Policy{
		"pattern": {Rules: []model.Rule{{Pattern: "jobs.#", Type: model.Queue, DeadLetterAddress: "jobs.failed", DeadLetterExpired: true}}},
		"default": {Default: model.Rule{DeadLetterAddress: "jobs.failed"}, Rules: []model.Rule{{Pattern: "jobs.#", Type: model.Queue}}},
	} {
		p.Prepare()
		fields := explain(p, "jobs.failed").Fields
		for field, value := range map[string]string{"dead-letter-address": "none", "dead-letter-expired": "false"} {
			if want := (admin.ExplainedField{Name: field, Value: value, Source: "dead-letter queue"}); !slices.Contains(fields, want) {
				t.Errorf("%s: got %v, want %v among them", name, fields, want)
			}
		}
		if e := explain(p, "jobs.mail"); !slices.ContainsFunc(e.Fields, func(f admin.ExplainedField) bool { return f.Value == "jobs.failed" }) {
			t.Errorf("%s: an ordinary queue has no dead-letter address: %v", name, e.Fields)
		}
	}
}

func TestG18MaxAgeThatAlsoExpiresJobsIsReported(t *testing.T) {
	age := model.Limits{MaxAgeMS: 60_000}
	p := &model.Policy{Default: model.Rule{Defaults: age}, Rules: []model.Rule{
		{Pattern: "untyped.#", Defaults: age},
		{Pattern: "capped.#", Caps: age},
		{Pattern: "inherits.#"},
		{Pattern: "ageless.#", Defaults: model.Limits{MaxAgeMS: model.Unlimited}},
		{Pattern: "topics.#", Type: model.Topic, Defaults: age},
		{Pattern: "multicast.#", Distribution: model.Multicast, Defaults: age},
		{Pattern: "queues.#", Type: model.Queue, Defaults: age},
	}}
	p.Prepare()
	var got []string
	for _, warning := range queueAgeWarnings(p) {
		subject, _, _ := strings.Cut(warning, " also applies to queues")
		got = append(got, subject)
	}
	if want := []string{"default: default-max-age 1m", "untyped.#: default-max-age 1m", "capped.#: max-age 1m"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

// An idle queue expires after a day by default, while a subscription on the same address never does.
func TestExplainShowsSeparateLimitsForAQueue(t *testing.T) {
	p := &model.Policy{Rules: []model.Rule{{Pattern: "jobs", Type: model.Queue, Defaults: model.Limits{MaxMessages: 7}}}}
	p.Prepare()
	e := explain(p, "jobs")
	if q := e.QueueLimits; q == nil || q.MaxMessages != 7 || q.ExpiresAfter() != 24*time.Hour || e.Limits == nil || e.Limits.ExpiresAfterMS != 0 {
		t.Errorf("got queue limits %+v and subscription limits %+v", q, e.Limits)
	}
	if e := explain(p, "orders"); e.QueueLimits != nil {
		t.Errorf("topic: got queue limits %+v, want none", e.QueueLimits)
	}
}

// These are refused before the cluster is asked, so the Admin needs none.
func TestOperatorsCannotUseOtherBrokersSpellings(t *testing.T) {
	a := new(Admin)
	for _, address := range []string{"/queues/orders", "topic://orders"} {
		errs := map[string]error{}
		_, errs["create"] = a.CreateSubscription(t.Context(), nil, admin.CreateSubscriptionRequest{Name: "billing", Address: address})
		_, errs["requeue"] = a.Requeue(t.Context(), nil, admin.RequeueRequest{To: address})
		_, errs["broker rule"] = completeBrokerRule(new(model.Policy), nil, nil, model.BrokerRule{Address: address})
		for operation, err := range errs {
			if !errors.Is(err, admin.ErrInvalid) || !strings.Contains(err.Error(), `write "orders"`) {
				t.Errorf("%s with %s: got %v, want a refusal that names the plain address", operation, address, err)
			}
		}
	}
	_, err := a.CreateSubscription(t.Context(), nil, admin.CreateSubscriptionRequest{Name: "billing", Address: "orders::billing"})
	if !errors.Is(err, admin.ErrInvalid) || !strings.Contains(err.Error(), `the address "orders" and the name "billing"`) {
		t.Errorf("create with orders::billing: got %v, want a refusal that names both parts", err)
	}
	if err := assignPatterns("send", new([]string), &[]string{"/queues/orders"}); !errors.Is(err, admin.ErrInvalid) {
		t.Errorf("role with /queues/orders: got %v, want a refusal", err)
	}
}

func TestOnlyNewRulesWithEnoughRoomKeepPartOfAHistory(t *testing.T) {
	limits := model.Limits{MaxAgeMS: 60_000, MaxBytes: 1000}
	history := &pb.SubscriptionInfo{Address: "news.#", Limits: limits.Encode(), Stats: &pb.CursorStats{Bytes: 500}}
	before := map[string]model.Limits{"news.#": limits, "news.existing": limits}
	after := map[string]model.Limits{
		"news.same":     limits,
		"news.fits":     {MaxAgeMS: 60_000, MaxBytes: 500}, // what is stored counts, not the old limit
		"news.ageless":  {MaxAgeMS: model.Unlimited, MaxBytes: 1000},
		"news.smaller":  {MaxAgeMS: 60_000, MaxBytes: 499},
		"news.shorter":  {MaxAgeMS: 59_999, MaxBytes: 1000},
		"news.existing": limits, // only a new rule inherits
		"sport":         limits,
	}
	want := []string{"news.ageless", "news.fits", "news.same"}
	if got := rulesKeepingPart(history, before, after); !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestG18ApplyWarnsOfAnIgnoredDeadLetterAddress(t *testing.T) {
	p := &model.Policy{Rules: []model.Rule{
		{Pattern: "work.#", Type: model.Queue, DeadLetterAddress: "retry.jobs"},
		{Pattern: "retry.#", Type: model.Queue, DeadLetterAddress: "work.jobs"},
		{Pattern: "work.jobs", Type: model.Queue}, // this rule breaks the loop, so the policy is valid
		{Pattern: "mail.#", Type: model.Queue, DeadLetterAddress: "mail.failed"},
	}}
	p.Prepare()
	const want = `retry.#: dead-letter-address "work.jobs" has no effect on "retry.jobs"`
	if got := chainWarnings(p); len(got) != 1 || !strings.HasPrefix(got[0], want) {
		t.Errorf("got %q, want only %q", got, want)
	}
}
