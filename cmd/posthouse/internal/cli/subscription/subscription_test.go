package subscription

import (
	"encoding/json"
	"io"
	"math"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestShowNamesAMissingBindingAndTheStateAtALimit(t *testing.T) {
	blockedBy := func(reasons ...string) admin.Subscription {
		s := admin.Subscription{State: "active"}
		for _, reason := range reasons {
			s.BlockedReasons = append(s.BlockedReasons, admin.BlockedReason{Reason: reason})
		}
		return s
	}
	for want, s := range map[string]admin.Subscription{
		"audit on (no bindings)\n":                                    {Name: "audit", Bound: true, Address: "exchanges/logs/$unbound"},
		"  suspended by a limit\n":                                    blockedBy("suspended"),
		"active, but rejecting publishes at a limit\n":                blockedBy("rejecting"),
		"active, but dropping messages (now or in the last minute)\n": blockedBy("dropping"),
		"active, but full\n":                                          blockedBy("full"),
		"paused\n":                                                    blockedBy("paused"),
		"paused, and suspended by a limit\n":                          blockedBy("suspended", "paused"),
		"active\n":                                                    blockedBy("no-consumer"),
	} {
		var got strings.Builder
		printSubscription(&got, s)
		if !strings.Contains(got.String(), want) {
			t.Errorf("want %q in:\n%s", want, &got)
		}
	}
}

func TestShowStartsWithTheStateTheBacklogAndTheLimits(t *testing.T) {
	for title, s := range map[string]admin.Subscription{
		"billing on orders": {Name: "billing", Address: "orders", State: "active", Messages: 2},
		"queue jobs":        {Name: "jobs", Address: "jobs", Queue: true, State: "active", Messages: 2},
	} {
		var out strings.Builder
		printSubscription(&out, s)
		want := title + " state active backlog 2 messages, 0B limits max-messages"
		if !strings.HasPrefix(strings.Join(strings.Fields(out.String()), " "), want) {
			t.Errorf("want the prefix %q, got\n%s", want, &out)
		}
	}
}

func TestListsFit100ColumnsAndHaveDistinctHeadings(t *testing.T) {
	yesterday := time.Now().Add(-26*time.Hour - 13*time.Minute)
	s := admin.Subscription{
		ID: 12345, Name: "billing-invoices", Owner: "anonymous", Address: "orders/eu/paid", State: "active",
		Messages: 12_345_678, Bytes: 123_456_789_012, PinnedBytes: 123_456_789_012, InFlight: 10_000, Consumers: 100,
		Dropped: 1_234_567, LimitDrops: &admin.LimitDrops{Messages: 1_234_567}, Limits: model.Limits{MaxMessages: 12_345_678},
		BlockedReasons: []admin.BlockedReason{{Reason: "unacknowledged"}, {Reason: "slow-consumer"}},
		Forecast: &admin.Forecast{Limit: "max-messages", TimeToLimit: "26h13m42s",
			In: admin.Rate{Messages: 12_345}, Out: admin.Rate{Messages: 12_345}},
		IdleSince: &yesterday, RestorableUntil: &yesterday, Reason: "removed by an operator",
	}
	for _, printList := range []func(io.Writer, []admin.Subscription, int){printSubscriptions, printRisk, printIdle, printDeleted, printQueues} {
		var out strings.Builder
		printList(&out, []admin.Subscription{s}, math.MaxInt)
		lines := strings.Split(out.String(), "\n")
		if slices.ContainsFunc(lines, func(line string) bool { return len(line) > 100 }) {
			t.Errorf("a line is wider than 100 columns:\n%s", &out)
		}
		headings := regexp.MustCompile("  +").Split(lines[0], -1)
		if distinct := slices.Compact(slices.Sorted(slices.Values(headings))); len(distinct) != len(headings) {
			t.Errorf("a heading appears twice: %s", lines[0])
		}
	}
}

func TestListPrintsTheNameOfAQueueOnce(t *testing.T) {
	const name = "notifications.email.outbound.retry"
	var out strings.Builder
	printSubscriptions(&out, []admin.Subscription{{Name: name, Address: name, Owner: admin.QueueOwner, Queue: true, State: "active"}}, math.MaxInt)
	row := strings.Split(out.String(), "\n")[1]
	if strings.Count(row, name) != 1 || len(row) > 100 {
		t.Errorf("want the name once, within 100 columns:\n%s", &out)
	}
}

func TestListShowsTheMostImportantStatus(t *testing.T) {
	paused := []admin.BlockedReason{{Reason: "paused"}, {Reason: "no-consumer"}}
	for want, s := range map[string]admin.Subscription{
		"editing":     {State: "editing", BlockedReasons: paused},
		"paused":      {State: "active", BlockedReasons: paused},
		"1 consumer":  {State: "active", AttachedNode: "a"},
		"no-consumer": {State: "active", BlockedReasons: []admin.BlockedReason{{Reason: "empty"}}},
		"?":           {State: "active", Error: "timeout"},
	} {
		if got := output.StatusText(&s); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestSubscriptionCommands(t *testing.T) {
	s := admin.Subscription{ID: 7, Name: "billing", Owner: "anonymous", Address: "orders", State: "active", Messages: 123456,
		Bytes:    3 << 20,
		Enqueued: 200000, Acknowledged: 76000, Dropped: 544, Causes: map[string]uint64{"max-messages": 544}, Limits: model.Limits{MaxMessages: 200000, MaxAgeMS: 604_800_000}}
	s.BlockedReasons = []admin.BlockedReason{{Reason: "poison", Text: "message 7 has failed 9 times"},
		{Reason: "no-consumer", Text: "no subscriber is attached"}}
	passed, open, lowered := s, s, s
	lowered.Limits.MaxMessages = 5
	passed.PartitionLoss = &admin.PartitionLoss{AtMost: 1200, Unreported: 200}
	open.PartitionLoss = &admin.PartitionLoss{AtMost: 1200, PendingNodes: 1}
	url, requests := clitest.FakeAPI(t, map[string]any{
		"GET /v1/subscriptions":                                   []admin.Subscription{s, passed, open},
		"GET /v1/subscriptions/a%2Fb?owner=bob":                   s,
		"GET /v1/subscriptions/passed":                            passed,
		"GET /v1/subscriptions/open":                              open,
		"GET /v1/subscriptions/billing":                           s,
		"PATCH /v1/subscriptions/billing":                         lowered,
		"GET /v1/subscriptions/billing/why":                       admin.Diagnosis{Name: "billing", Text: "no subscriber is attached; and more"},
		"POST /v1/subscriptions?dry-run=true":                     admin.SubscriptionPreview{},
		"POST /v1/subscriptions":                                  s,
		"DELETE /v1/subscriptions/billing?owner=bob":              s,
		"DELETE /v1/subscriptions/billing?dry-run=true&owner=bob": restorable(s),
		"PATCH /v1/subscriptions/billing?dry-run=true&owner=bob": admin.LimitsPreview{Name: "billing", Before: s.Limits,
			After: model.Limits{MaxMessages: 5},
			Drops: map[string]admin.Amount{"max-messages": {Messages: 123451, Bytes: 3 << 20},
				"limit-in-flight": {Messages: 7, Bytes: 700}}},
		"PATCH /v1/subscriptions/billing?dry-run=true": admin.LimitsPreview{Name: "billing",
			After: model.Limits{ExpiresAfterMS: 2_592_000_000}, Expires: true},
		"POST /v1/subscriptions/billing/resume?owner=bob": s,
	})
	for name, test := range map[string]clitest.Invocation{
		"ls": {Args: []string{"ls"}, Want: []string{"NAME     OWNER      ADDRESS", "billing  anonymous  orders", "123,456", "3MiB",
			"544  ", "544 + at most 1,200  ", "544 + unknown  ", "61%", "poison\n"}},
		"show": {Args: []string{"show", "a/b", "--owner", "bob"},
			Want: []string{"200,000 = acknowledged 76,000 + dropped 544 + backlog 123,456", "max-messages: 544",
				"blocked         message 7 has failed 9 times\n", "no subscriber is attached\n"}},
		"why": {Args: []string{"why", "billing"}, Want: []string{"billing: no subscriber is attached; and more\n"}},
		"passed by": {Args: []string{"show", "passed"},
			Want: []string{"at most 1,200 messages, at nodes that were partitioned when it was created; 200 not yet reported"}},
		"unknown": {Args: []string{"show", "open"},
			Want: []string{"at most 1,200 messages", "; an unknown number at 1 node (crashed or still partitioned)"}},
		"set": {Args: []string{"set", "billing", "--max-messages", "5", "--yes"},
			Want: []string{"billing changed\n  max-messages: 200,000 -> 5\n"}},
		"set drops": {Args: []string{"set", "billing", "--owner", "bob", "--max-messages", "5"}, Code: exit.Usage,
			Want: []string{"drops 123,458 messages", "pass --yes"}},
		"set ends": {Args: []string{"set", "billing", "--expires-after", "30d"}, Code: exit.Usage,
			Want: []string{"removes billing", "pass --yes"}},
		"dry run": {Args: []string{"set", "billing", "--owner", "bob", "--max-messages", "5", "--dry-run"},
			Want: []string{"billing would change (dry run)\n  max-messages: 200,000 -> 5\n",
				"would drop 123,451 messages, 3MiB: max-messages", "7 messages, 700B: limit-in-flight"}},
		"would end": {Args: []string{"set", "billing", "--expires-after", "30d", "--dry-run"},
			Want: []string{"which has had no subscriber for 30d, with 0 messages"}},
		"resume": {Args: []string{"resume", "billing", "--owner", "bob"}, Want: []string{"billing: resumed"}},
		"create": {Args: []string{"create", "billing", "orders", "--max-bytes", "1GiB"},
			Want: []string{"billing on orders"}},
		"rm": {Args: []string{"rm", "billing", "--owner", "bob"},
			Want: []string{"removed billing on orders (owner anonymous); its backlog was 123,456 messages"}},
		"missing": {Args: []string{"show", "nobody"}, Code: exit.Failed, Want: []string{"no subscription of that name"}},
	} {
		t.Run(name, func(t *testing.T) { test.Check(t, posthouse, "subscription", "--api", url) })
	}
	if len(*requests) != 17 {
		t.Errorf("got requests %v, want 17", *requests)
	}
	code, out, _ := posthouse.Run("subscription", "ls", "--output", "json", "--api", url)
	var all []admin.Subscription
	if code != 0 || json.Unmarshal([]byte(out), &all) != nil || len(all) != 3 || all[0].ID != 7 ||
		*all[2].PartitionLoss != *open.PartitionLoss {
		t.Errorf("json: %d %s", code, out)
	}
}

// restorable returns the dry run of removing s, if it can be undeleted.
func restorable(s admin.Subscription) admin.Subscription {
	s.RestorableUntil = new(time.Now())
	return s
}

func TestQueueHasTheVerbsOfSubscription(t *testing.T) {
	const jobs, owner = "/v1/subscriptions/jobs", "owner=%24operator"
	url, _ := clitest.FakeAPI(t, map[string]any{
		"GET " + jobs + "?" + owner:                   admin.Subscription{Name: "jobs"},
		"PATCH " + jobs + "?" + owner:                 admin.Subscription{Name: "jobs"},
		"GET " + jobs + "/why?" + owner:               admin.Diagnosis{Name: "jobs", Text: "the backlog is empty"},
		"GET " + jobs + "/messages?count=10&" + owner: admin.Messages{},
	})
	posthouse.Step(t, "queue set jobs --max-messages 5 --yes --api "+url, 0, "jobs")
	posthouse.Step(t, "queue why jobs --api "+url, 0, "jobs: the backlog is empty")
	posthouse.Step(t, "queue peek jobs --api "+url, 0, "no messages found in jobs")
	posthouse.Step(t, "queue set jobs --shared", exit.Usage, "unknown flag")
	posthouse.Step(t, "queue pause --help", 0, "posthouse queue pause ADDRESS", "posthouse queue pause jobs --until 30m")
}

func TestShowHidesTheLimitsThatHaveTheirDefaults(t *testing.T) {
	var policy model.Policy
	policy.Prepare()
	limits, _ := policy.Resolve("orders", model.Limits{MaxInFlight: 5})
	url, _ := clitest.FakeAPI(t, map[string]any{"GET /v1/subscriptions/billing": admin.Subscription{Limits: limits.Bounds()}})
	const want = "limits max-messages none, max-bytes none, max-age none, overflow none max-in-flight 5 oldest"
	out := posthouse.Step(t, "subscription show billing --api "+url, 0)
	if !strings.Contains(strings.Join(strings.Fields(out), " "), want) {
		t.Errorf("want %q in\n%s", want, out)
	}
	for _, f := range model.LimitFields() {
		posthouse.Step(t, "subscription show billing --all-limits --api "+url, 0, f.Name+" ")
	}
}

func TestSuggestedCommandsLeaveOutNamesThatAShellWouldInterpret(t *testing.T) {
	const hostile = "x';reboot"
	var out strings.Builder
	printDetails(&out, admin.Subscription{Name: hostile, State: "active", DroppedThrough: 9, Overflowing: &admin.OverflowState{},
		Limits: model.Limits{Overflow: model.OverflowSuspend}}, false)
	clitest.WantOrder(t, out.String(), "subscription drops REPLACE_WITH_NAME`", "subscription resume REPLACE_WITH_NAME`")
}

func TestShowSuggestsCommandsWithTheOwner(t *testing.T) {
	var out strings.Builder
	printDetails(&out, admin.Subscription{Name: "billing", Owner: "alice", State: "active", DroppedThrough: 9,
		Overflowing: &admin.OverflowState{}, Limits: model.Limits{Overflow: model.OverflowSuspend}}, false)
	clitest.WantOrder(t, out.String(), "subscription drops billing --owner alice`", "subscription resume billing --owner alice`")
}

func TestDropsSuggestsCommandsForTheSameSubscriptionOrQueue(t *testing.T) {
	var drops admin.Drops
	drops.Total.Messages = 1
	drops.Total.Recoverable.Messages = 1
	for want, ref := range map[string]admin.SubscriptionRef{
		"`posthouse subscription redeliver billing`":               {Name: "billing"},
		"`posthouse subscription redeliver billing --owner alice`": {Name: "billing", Owner: "alice"},
		"`posthouse subscription redeliver billing --id 7`":        {Name: "billing", ID: 7},
		"`posthouse queue redeliver jobs`":                         queueRef("jobs"),
	} {
		var out strings.Builder
		printDrops(&out, drops, admin.DropsRequest{SubscriptionRef: ref})
		clitest.WantOrder(t, out.String(), want)
	}
}

func TestQueueRemovalListsConsumersMessagesAndDrops(t *testing.T) {
	jobs := admin.Subscription{Name: "jobs", Queue: true, Consumers: 2, Messages: 3, Bytes: 30, Recoverable: admin.Amount{Messages: 4}}
	url, _ := clitest.FakeAPI(t, map[string]any{"DELETE /v1/subscriptions/jobs?dry-run=true&now=true&owner=%24operator": jobs})
	_, out, stderr := posthouse.Run("queue", "rm", "jobs", "--dry-run", "--api", url)
	clitest.WantOrder(t, out+stderr, "queue jobs (2 consumers) with 3 messages (30B) and 4 recoverable drops\n")
}
