package cli

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Without a terminal and without --yes, a destructive command names its losses and sends nothing but previews.
func TestDestructiveCommandsAskFirst(t *testing.T) {
	billing := admin.Subscription{ID: 7, Name: "billing", Owner: "bob", Address: "orders", Messages: 500, LastSeq: 500,
		Limits: model.Limits{MaxMessages: 500}}
	rule := admin.BrokerRuleChange{Name: "legacy", Address: "orders",
		MayDrop: []admin.BacklogAtRisk{{Name: "billing", Overflow: "drop-oldest"}}}
	rule.DiscardUnmatched = true
	letter := admin.Message{Seq: 1, DeadLetter: &admin.DeadLetter{Subscription: "billing", Owner: "bob"}}
	dead := admin.Subscription{Name: "dead", Messages: 1, LastSeq: 1}
	url, requests := clitest.FakeAPI(t, map[string]any{
		"POST /v1/manifest?dry-run=true": admin.ApplyResult{Effect: admin.PolicyChange{
			OrphanedQueues: []admin.OrphanedQueue{{Address: "jobs"}},
			Discarding:     []string{"rpc/#"},
			Retention:      []admin.RetentionChange{{Pattern: "audit.#", Drops: 9}},
			Subscriptions:  []admin.LimitsChange{{Name: "idle", Expires: true}},
		}, BrokerRules: []admin.BrokerRuleChange{rule}, Changes: []admin.Change{{Loss: "deletes the broker old"}}},
		"DELETE /v1/subscriptions/billing?dry-run=true&now=true":             billing,
		"DELETE /v1/subscriptions/billing?dry-run=true":                      billing, // as with limits.undelete 0
		"DELETE /v1/subscriptions/lost?dry-run=true&now=true":                admin.Subscription{Name: "lost", Error: "no leader"},
		"DELETE /v1/subscriptions/billing/messages/3?dry-run=true":           admin.DropResult{Name: "billing", Messages: 1},
		"PATCH /v1/broker-rules/legacy?dry-run=true":                         rule,
		"DELETE /v1/tokens/abc?dry-run=true":                                 admin.Token{},
		"GET /v1/dead-letters":                                               []admin.DeadLetterQueue{{Address: "dead", Subscription: &dead}},
		"GET /v1/subscriptions/dead?owner=%24operator":                       dead,
		"GET /v1/subscriptions/dead/messages?count=100&owner=%24operator":    admin.Messages{Messages: []admin.Message{letter}},
		"POST /v1/subscriptions/dead/requeue?dry-run=true&owner=%24operator": admin.RequeueResult{},
		"GET /v1/subscriptions/billing?owner=bob":                            billing,
		"GET /v1/subscriptions":                                              []admin.Subscription{billing},
	})
	for line, want := range map[string][]string{
		"apply -f -": {
			"ends the queue jobs", "makes rpc/#", "deletes 9 messages that audit.# retains", "removes idle", "drop messages of billing",
		},
		"delete broker old":             {"deletes the broker old"},
		"subscription rm billing --now": {"permanently removes billing", "500 messages"},
		"subscription rm billing":       {"permanently removes billing"},
		"subscription rm lost --now":    {"an unknown number of messages"},
		"subscription skip billing 3":   {"drops message 3 of billing"},
		"dlq requeue":                   {"billing has no room for 1 message"},
		"dlq requeue --to orders":       {"billing has no room for 1 message"},
		"broker rule enable legacy":     {"drop messages of billing", "discard the", "a history keeps"},
		"token rm abc":                  {"revokes the token abc"},
	} {
		args := append(strings.Fields(line), "--api", url)
		code, _, stderr := posthouse.RunWithInput(strings.NewReader("policies: []"), args...)
		if code != exit.Usage {
			t.Errorf("%s: exit %d: %s", line, code, stderr)
		}
		clitest.WantOrder(t, stderr, append(want, "pass --yes")...)
		if code, _, stderr := posthouse.RunWithInput(strings.NewReader("policies: []"), append(args, "--dry-run", "--yes")...); code != 0 {
			t.Errorf("%s --dry-run: exit %d: %s", line, code, stderr)
		}
	}
	for _, request := range *requests {
		if !strings.HasPrefix(request, "GET ") && !strings.Contains(request, "dry-run=true") {
			t.Errorf("%s was sent without confirmation", request)
		}
	}
}
