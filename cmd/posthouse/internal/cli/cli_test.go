package cli

import (
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// posthouse has every family, and a serve and a demo that do nothing.
var posthouse = clitest.CLI(func() *cobra.Command {
	return New(&cobra.Command{Use: "serve", RunE: func(*cobra.Command, []string) error { return nil }},
		&cobra.Command{Use: "demo", Run: func(*cobra.Command, []string) {}})
})

func TestMain(m *testing.M) { clitest.Main(m) }

func TestEveryCommandHasHelpWithExamples(t *testing.T) {
	var visit func(c *cobra.Command)
	visit = func(c *cobra.Command) {
		if c.Short == "" {
			t.Errorf("%s has no short help", c.CommandPath())
		}
		if c.Runnable() && c.Example == "" && c.Name() != "help" && c.Parent() != nil && c.Parent().Name() != "completion" {
			t.Errorf("%s has no example", c.CommandPath())
		}
		for _, sub := range c.Commands() {
			visit(sub)
		}
	}
	filled := func(use string) *cobra.Command {
		return &cobra.Command{Use: use, Short: use, Example: use, Run: func(*cobra.Command, []string) {}}
	}
	visit(New(filled("serve"), filled("demo")))
}

func TestRootHelpGroupsEveryCommandByTask(t *testing.T) {
	help := posthouse.Step(t, "--help", 0)
	clitest.WantOrder(t, help, "Basic commands:", "  pub ", "Queue and subscription commands:", "  queue ", "Other commands:", "  version ")
	for _, cmd := range posthouse().Commands() {
		if cmd.GroupID == "" && cmd.IsAvailableCommand() && cmd.Name() != "version" {
			t.Errorf("%s is missing from tasks in root.go", cmd.Name())
		}
	}
}

func TestHelpGroupsFlagsAndListsTheGlobalOnesOnce(t *testing.T) {
	help := posthouse.Step(t, "sub --help", 0)
	clitest.WantOrder(t, help, "\nFlags:", "--count", "\nDurable subscription:", "--durable", "\nRetention limits:", "--max-messages", "--overflow",
		"\nFurther limits:", "--max-in-flight", "posthouse options")
	if strings.Contains(help, "--tls-ca") {
		t.Errorf("the help of sub repeats the global flags:\n%s", help)
	}
	posthouse.Step(t, "options", 0, "--tls-ca", "--output", "--timeout")
	posthouse.Step(t, "subscription show --help", 0, "--owner string")
	posthouse.Step(t, "connection ls --help", 0, "filter by user")
}

func TestBadCommandLinesAreUsageErrors(t *testing.T) {
	for name, test := range map[string]struct {
		args []string
		want string
	}{
		"unknown command":    {[]string{"sbu", "orders"}, "unknown command"},
		"unknown in group":   {[]string{"cluster", "statsu"}, "did you mean status?"},
		"unknown shell":      {[]string{"completion", "bahs"}, "did you mean bash?"},
		"short name":         {[]string{"broker", "rm", "old"}, "`posthouse broker --help` lists them"},
		"status":             {[]string{"status", "--watch"}, "did you mean `posthouse cluster status` or"},
		"ls":                 {[]string{"ls"}, "`posthouse queue ls` or `posthouse subscription ls`?"},
		"publish":            {[]string{"publish"}, "usage: posthouse pub ADDRESS"},
		"subscribe":          {[]string{"subscribe"}, "usage: posthouse sub ADDRESS"},
		"unknown flag":       {[]string{"sub", "orders", "--durabel", "x"}, "--durabel"},
		"no address":         {[]string{"pub"}, "accepts"},
		"no name":            {[]string{"subscription", "why"}, "accepts 1 arg(s), received 0; usage: posthouse subscription why NAME"},
		"nothing to publish": {[]string{"pub", "orders"}, "BODY, --size, --file, --lines and --import"},
		"two bodies":         {[]string{"pub", "orders", "x", "--size", "1KiB"}, "exactly one of"},
		"empty producer":     {[]string{"pub", "orders", "x", "--producer", ""}, "--producer: the name is empty"},
		"random producer":    {[]string{"pub", "orders", "--size", "1KiB", "--producer", "p"}, "pass a body"},
		"bad output":         {[]string{"version", "--output", "xml"}, "neither text nor json"},
		"no host":            {[]string{"cluster", "status", "--api", "http://no de"}, "write http://HOST:PORT"},
		"TTL too long":       {[]string{"pub", "orders", "x", "--ttl", "60d"}, "between 1ms and 49d"},
		"TTL too short":      {[]string{"pub", "orders", "x", "--ttl", "500us"}, "between 1ms and 49d"},
		"invalid UTF-8":      {[]string{"subscription", "create", "\xff", "orders"}, "not valid UTF-8"},
		"bad size":           {[]string{"pub", "orders", "--size", "big"}, "not a size"},
		"bad limit":          {[]string{"sub", "orders", "--durable", "x", "--max-messages", "-5"}, "--max-messages"},
		"zero limit":         {[]string{"sub", "orders", "--durable", "x", "--max-messages", "0"}, "--max-messages"},
		"bad age":            {[]string{"sub", "orders", "--durable", "x", "--max-age", "12"}, "--max-age"},
		"bad overflow":       {[]string{"sub", "orders", "--durable", "x", "--overflow", "drop"}, "--overflow"},
		"limit not durable":  {[]string{"sub", "orders", "--max-messages", "5"}, "use --count N; limits"},
		"snippet language":   {[]string{"sub", "orders", "--durable", "x", "--print", "cobol"}, "go, jms, python, rhea"},
		"url for admin":      {[]string{"subscription", "purge", "x", "--yes", "--url", "amqp://other"}, "pass --api"},
		"api for pub":        {[]string{"pub", "orders", "x", "--api", "http://other:8672"}, "pass --url"},
		"nothing to set":     {[]string{"subscription", "set", "x"}, "nothing to change"},
	} {
		t.Run(name, func(t *testing.T) {
			code, _, stderr := posthouse.Run(test.args...)
			if code != exit.Usage || !strings.Contains(stderr, test.want) {
				t.Errorf("exit %d, %q; want %d and %q", code, stderr, exit.Usage, test.want)
			}
		})
	}
}

func TestVersionFlagPrintsTheVersion(t *testing.T) {
	clitest.Invocation{Want: []string{versionLine() + "\n"}}.Check(t, posthouse, "--version")
}

func TestLocalCommandsDoNotReadContexts(t *testing.T) {
	clitest.InTempDir(t, map[string]string{"contexts.yaml": "{"})
	posthouse.Step(t, "whoami", exit.Failed, "invalid YAML")
	for _, line := range []string{"serve", "demo", "version", "cert init", "cert issue --user bob",
		"cluster init --nodes a=h --no-context"} {
		posthouse.Step(t, line, 0)
	}
}

func TestSubIsNotShortForSubscription(t *testing.T) {
	for _, line := range []string{"ls", "list", "rm x", "show x"} {
		posthouse.Step(t, "sub "+line, exit.Usage, "`posthouse subscription "+line+"`")
	}
	posthouse.Step(t, "sub --durable d --print go -- ls", 0, `"ls"`)
}

func TestEveryNumericFlagAcceptsSeparatorsAndWeeks(t *testing.T) {
	var visit func(c *cobra.Command)
	visit = func(c *cobra.Command) {
		c.LocalFlags().VisitAll(func(f *pflag.Flag) {
			text, want := "50,000", "50000"
			if f.Value.Type() == "duration" {
				text, want = "1w", "168h0m0s"
			} else if isList := strings.HasSuffix(f.Value.Type(), "Slice"); isList || !strings.Contains(f.Value.Type(), "int") {
				return
			}
			if err := f.Value.Set(text); err != nil || f.Value.String() != want {
				t.Errorf("%s --%s %s: %v, %v", c.CommandPath(), f.Name, text, f.Value, err)
			}
		})
		for _, sub := range c.Commands() {
			visit(sub)
		}
	}
	visit(posthouse())
}

func TestCommandsThatReadWarnOfAStringInDoubleQuotes(t *testing.T) {
	api, _ := clitest.FakeAPI(t, nil)
	for _, line := range []string{"sub x", "subscription peek x", "subscription redeliver x", "queue redeliver x"} {
		_, _, stderr := posthouse.Run(append(strings.Fields(line), "--api", api, "--selector", `region = "eu"`)...)
		if !strings.Contains(stderr, "write 'eu'") {
			t.Errorf("%s: %s", line, stderr)
		}
	}
}

func TestAnEmptyQueueIsNotListedAsBlocked(t *testing.T) {
	for reason, isListed := range map[string]bool{"empty": false, "no-messages-yet": false, "paused": true} {
		queue := admin.Subscription{Name: "jobs", Owner: admin.QueueOwner, Queue: true, State: "active",
			BlockedReasons: []admin.BlockedReason{{Reason: reason}}}
		api, _ := clitest.FakeAPI(t, map[string]any{"GET /v1/subscriptions": []admin.Subscription{queue}})
		if out := posthouse.Step(t, "subscription ls --api "+api, 0, "jobs"); strings.Contains(out, reason) != isListed {
			t.Errorf("%s:\n%s", reason, out)
		}
	}
}

func TestASelectorThatRejectsEverythingIsListedAsBlocked(t *testing.T) {
	s := admin.Subscription{Name: "billing", State: "active", BlockedReasons: []admin.BlockedReason{{Reason: "no-messages-yet", Unmatched: 3}}}
	api, _ := clitest.FakeAPI(t, map[string]any{"GET /v1/subscriptions": []admin.Subscription{s}})
	posthouse.Step(t, "subscription ls --api "+api, 0, "no-messages-yet")
}
