package subscription

import (
	"net/http"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestListShortensLongNamesOnlyOnATerminal(t *testing.T) {
	s := admin.Subscription{Name: strings.Repeat("n", 66), Address: strings.Repeat("a", 43), Owner: "alice", State: "active"}
	api, _ := clitest.FakeAPI(t, map[string]any{"GET /v1/subscriptions": []admin.Subscription{s}})
	cli := clitest.Of(Commands)
	cli.Step(t, "subscription ls --api "+api, 0, s.Name, s.Address)

	terminal := clitest.NewTerminal(t, 100, 24)
	root := cli()
	root.SetOut(terminal.Program)
	root.SetArgs([]string{"subscription", "ls", "--api", api})
	if err := root.ExecuteContext(t.Context()); err != nil {
		t.Fatal(err)
	}
	out := terminal.Await(t, "no-consumer")
	clitest.WantOrder(t, out, "nnn…", "alice", "aaa…")
	for line := range strings.SplitSeq(out, "\r\n") {
		if n := utf8.RuneCountInString(line); n > 100 {
			t.Errorf("a line has %d columns: %s", n, line)
		}
	}
}

func TestEveryListFitsTheTerminal(t *testing.T) {
	yesterday := time.Now().Add(-24 * time.Hour)
	s := admin.Subscription{Name: strings.Repeat("n", 90), Owner: admin.QueueOwner, Queue: true, State: "active", IdleSince: &yesterday,
		Forecast: &admin.Forecast{Limit: "max-messages", TimeToLimit: "1h"}}
	api := clitest.FakeNode(t, http.StatusOK, clitest.RespondWith([]admin.Subscription{s}))
	cli := clitest.Of(Commands)
	for _, line := range []string{"subscription ls --risk", "subscription ls --idle 1h", "subscription ls --deleted", "queue ls"} {
		cli.Step(t, line+" --api "+api, 0, s.Name)

		terminal := clitest.NewTerminal(t, 100, 24)
		root := cli()
		root.SetOut(terminal.Program)
		root.SetArgs(strings.Fields(line + " --api " + api))
		if err := root.ExecuteContext(t.Context()); err != nil {
			t.Fatal(err)
		}
		heading, _, _ := strings.Cut(terminal.Await(t, "nnn…"), "\r\n")
		if len(heading) > 100 {
			t.Errorf("%s: the heading has %d columns: %s", line, len(heading), heading)
		}
	}
}
