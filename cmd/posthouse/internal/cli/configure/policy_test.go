package configure

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/manifest"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestPolicyExampleInHelpIsValid(t *testing.T) {
	p, err := manifest.ReadPolicy("help", []byte(policyExample))
	if err != nil || len(p.Rules) == 0 {
		t.Fatalf("ReadPolicy returned %+v, %v", p, err)
	}
	if err := p.Check(); err != nil {
		t.Error(err)
	}
}

// A dry run lists all affected subscriptions, while apply lists only the losses.
func TestDryRunListsChangedLimits(t *testing.T) {
	var result admin.ApplyResult
	for range 10_000 {
		result.Effect.Subscriptions = append(result.Effect.Subscriptions,
			admin.LimitsChange{Name: "s", Limits: []admin.FieldChange{{Name: "max-messages", From: "5", To: "3"}}, Drops: 2})
	}
	for _, dryRun := range []bool{true, false} {
		result.DryRun = dryRun
		var b strings.Builder
		printChanges(&b, outcome{ApplyResult: &result})
		isListed := strings.Count(b.String(), "\n") > 10_000 && strings.Contains(b.String(), "limits: 10,000; messages dropped: 20,000")
		if isListed != dryRun {
			t.Errorf("dry run %t:\n%.500s", dryRun, b.String())
		}
	}
}

// A preview names former queues and the effect on pending dead letters.
func TestOrphanedQueuesAreShown(t *testing.T) {
	result := admin.ApplyResult{DryRun: true, Effect: admin.PolicyChange{
		OrphanedQueues: []admin.OrphanedQueue{{Address: "jobs", Messages: 1234, Consumers: 2}, {Address: "lost", Error: "no leader"}},
		DeadLetters: []admin.DeadLetterChange{
			{Name: "billing", Owner: "bob", Address: "orders", Messages: 7, From: "dead"},
			{Name: "audit", Owner: "bob", Address: "orders", Messages: 5, From: "dead", To: "other"},
			{Name: "shop", Owner: "eve", Address: "orders", Messages: 3, From: "dead", Expired: true},
		},
	}}
	url, _ := clitest.FakeAPI(t, map[string]any{"POST " + admin.PathManifest + "?dry-run=true": result})
	_, stdout, _ := posthouse.RunWithInput(strings.NewReader("policies: []"), "apply", "-f", "-", "--dry-run", "--api", url)
	clitest.WantOrder(t, stdout,
		"billing       bob    orders   dead                 7         dropped\n", " 5         moved to other\n",
		"expired messages are dropped\n", "whose address changes: 3\n",
		"ends the queue jobs", "detaches 2 consumers and freezes 1,234 messages", "ends the queue lost", "an unknown number of messages")
}

func TestPolicyUsersShowsUsageBesideCaps(t *testing.T) {
	url, _ := clitest.FakeAPI(t, map[string]any{"GET " + admin.PathUsage: []admin.Usage{{Name: "bob", Subscriptions: 1234,
		MaxBytes: 3 << 30, Caps: admin.Caps{MaxSubscriptions: 2000, MaxBytes: 4 << 30}}, {Name: "eve", Subscriptions: 1, MaxBytes: -1}}})
	for name, test := range map[string]clitest.Invocation{
		"table": {Args: []string{"users"},
			Want: []string{"USER  SUBSCRIPTIONS  CAP    MAX-BYTES  CAP\nbob   1,234          2,000  3GiB       4GiB\neve   1              any    any        any\n"}},
		"JSON": {Args: []string{"users", "-o", "json"}, Want: []string{`"maxSubscriptions": 2000`}},
	} {
		t.Run(name, func(t *testing.T) { test.Check(t, posthouse, "policy", "--api", url) })
	}
}

// The output says that a queue expires only while it is empty.
func TestQueueLimitsAreExplained(t *testing.T) {
	var out strings.Builder
	printExplanation(&out, admin.Explanation{Address: "jobs", Limits: &model.Limits{MaxMessages: 5},
		QueueLimits: &model.Limits{MaxMessages: 7, ExpiresAfterMS: 86_400_000}})
	for _, want := range []string{"the queue gets max-messages 7,", "expires-after 1d (only while empty and unused)\n",
		"requests no limits gets max-messages 5,", "keep-dropped-bytes off\n"} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("%q is not in:\n%s", want, out.String())
		}
	}
}
