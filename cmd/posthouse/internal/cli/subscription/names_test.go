package subscription

import (
	"net/http"
	"regexp"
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

func TestListNeverShowsDifferentNamesAsTheSameText(t *testing.T) {
	var all []admin.Subscription
	for _, region := range []string{"eu", "us"} {
		for _, name := range []string{
			"notification-" + region + "-production-email-dispatcher-worker", "notification-" + region + "-production-sms-dispatcher-worker",
			"invoices-export-worker", "invoice-mailer-export-worker",
		} {
			all = append(all, admin.Subscription{Name: name, Owner: "billing-service-production-" + region, Address: "orders"})
		}
	}
	for width := 60; width <= 120; width++ {
		var out strings.Builder
		printSubscriptions(&out, all, width)
		nameOf := map[string]string{}
		// A row can take several lines. Only its first line begins with a part of the name, which has a letter or an ellipsis.
		cells := regexp.MustCompile(`(?m)^[in…]\S*`).FindAllString(out.String(), -1)
		if len(cells) != len(all) {
			t.Fatalf("at width %d, found %d names, want %d:\n%s", width, len(cells), len(all), out.String())
		}
		for i, cell := range cells {
			if other, seen := nameOf[cell]; seen && other != all[i].Name {
				t.Fatalf("at width %d, %s stands for both %s and %s", width, cell, other, all[i].Name)
			}
			nameOf[cell] = all[i].Name
		}
	}
}
