package configure

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestPolicyExampleInHelpIsValid(t *testing.T) {
	p, err := config.ReadPolicy("help", []byte(policyExample))
	if err != nil || len(p.Rules) == 0 {
		t.Fatalf("ReadPolicy returned %+v, %v", p, err)
	}
	if err := p.Check(); err != nil {
		t.Error(err)
	}
}

// A dry run lists all affected subscriptions, while apply lists a few and a summary.
func TestManyChangesAreSummarized(t *testing.T) {
	change := admin.PolicyChange{Version: "v",
		Differences: []admin.PolicyDifference{{Pattern: "a", Change: "removed",
			Fields: []admin.FieldChange{{Name: "max-age", From: "1h"}}}}}
	for range 10_000 {
		change.Subscriptions = append(change.Subscriptions,
			admin.LimitsChange{Name: "s", Limits: []admin.FieldChange{{Name: "max-messages", From: "5", To: "3"}}, Drops: 2})
	}
	for _, dryRun := range []bool{true, false} {
		change.DryRun = dryRun
		var b strings.Builder
		printPolicyChange(&b, &change)
		lines := strings.Count(b.String(), "\n")
		if !strings.Contains(b.String(), "-  - pattern: \"a\"\n-    max-age: 1h\n") ||
			!strings.Contains(b.String(), "limits: 10,000; messages dropped: 20,000") || dryRun != (lines > 10_000) || (!dryRun &&
			lines > 40) {
			t.Errorf("dry run %t: %d lines\n%.500s", dryRun, lines, b.String())
		}
	}
}

func TestChangesForUsersAreShown(t *testing.T) {
	read := func(text string) *admin.PolicyDocument {
		p, err := config.ReadPolicy("x", []byte(text))
		if err != nil {
			t.Fatal(err)
		}
		return p
	}
	from := read("policies: []\ndefault-user: {max-bytes: 5GiB}\nusers:\n  - {name: anna, max-bytes: 1GiB}\n  - {name: carl}\n")
	to := read("policies: []\nusers:\n  - {name: bela, max-subscriptions: 3}\n  - {name: anna, max-bytes: 2GiB}\n  - {name: carl}\n")
	var b strings.Builder
	writeDifference(&b, admin.Differences(&from.Policy, &to.Policy))
	const want = ` default-user:
-  max-bytes: 5GiB
 users:
   - name: "anna"
-    max-bytes: 1GiB
+    max-bytes: 2GiB
+  - name: "bela"
+    max-subscriptions: 3
`
	if b.String() != want {
		t.Errorf("got\n%s", b.String())
	}
}

// A policy change lists former queues and the effect on pending dead letters.
func TestOrphanedQueuesAreShown(t *testing.T) {
	change := admin.PolicyChange{Version: "v", DryRun: true, Differences: []admin.PolicyDifference{{Pattern: "jobs", Change: "removed"}},
		OrphanedQueues: []admin.OrphanedQueue{{Address: "jobs", Messages: 1234, Bytes: 3 << 20, Consumers: 2},
			{Address: "lost", Error: "no leader"}},
		DeadLetters: []admin.DeadLetterChange{{Name: "billing", Owner: "bob", Address: "orders", Messages: 7, From: "dead"},
			{Name: "audit", Owner: "bob", Address: "orders", Messages: 5, From: "dead", To: "other"}, {Name: "shop", Owner: "eve",
				Address: "orders", Messages: 3, From: "dead", Expired: true}}}
	var b strings.Builder
	printPolicyChange(&b, &change)
	for _, want := range []string{"jobs          1,234               3MiB  2\n", "lost          unknown: no leader  -     -\n",
		"no longer queues: 2; their consumers are detached,\nand 1,234 messages stay",
		"billing       bob    orders   dead                 7         dropped\n", " 5         moved to other\n", "expired messages are dropped\n", "whose address changes: 3\n"} {
		if !strings.Contains(b.String(), want) {
			t.Errorf("%q is missing in\n%s", want, b.String())
		}
	}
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
