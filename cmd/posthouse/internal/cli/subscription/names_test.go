package subscription

import (
	"net/http"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestANewlineInANameCannotForgeALine(t *testing.T) {
	const name = "z\nforged"
	s := admin.Subscription{Name: name, Address: name, Owner: name, State: "active"}
	api := clitest.FakeNode(t, http.StatusOK, clitest.RespondWith(s))
	for _, args := range [][]string{
		{"subscription", "show", name},
		{"subscription", "rm", name, "--yes"},
		{"subscription", "rm", name, "--dry-run"},
		{"subscription", "undelete", name},
		{"subscription", "purge", name, "--dry-run"},
		{"queue", "create", name},
		{"queue", "rm", name, "--yes"},
	} {
		_, out, stderr := clitest.Of(Commands).Run(append(args, "--api", api)...)
		if out += stderr; strings.Contains(out, name) || !strings.Contains(out, `z\nforged`) {
			t.Errorf("%q printed:\n%s", args, out)
		}
	}
}

func TestRemovingAQueueNamesItOnce(t *testing.T) {
	api := clitest.FakeNode(t, http.StatusOK, clitest.RespondWith(admin.Subscription{Name: "lone", Address: "lone", Queue: true}))
	clitest.Of(Commands).Step(t, "subscription rm lone --yes --api "+api, 0, "removed queue lone; its backlog was 0 messages\n")
}
