package subscription

import (
	"strings"
	"testing"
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
