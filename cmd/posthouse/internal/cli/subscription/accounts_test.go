package subscription

import (
	"net/http"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestAccountsSayWhatIsMissingAndHowToGetItBack(t *testing.T) {
	crm := admin.BacklogName{Name: "crm", Owner: "alice", Type: "subscription"}
	erased := admin.DropGroup{Cause: "max-messages", Messages: 8, ReplayFrom: 3, UpperBound: true}
	const seek = "`posthouse subscription seek crm --owner alice --to 3`"
	incomplete := []string{"shard 2 is missing"}
	for _, c := range []struct {
		line     string
		response any
		want     []string
	}{
		{"subscription drops crm --owner alice", admin.Drops{Total: erased}, []string{"8 erased", seek, "upper bounds"}},
		{"subscription drops --since 7d", admin.Losses{
			Causes: []admin.DropGroup{erased}, Rows: []admin.Loss{{BacklogName: crm, DropGroup: erased}}, Omitted: 2, Incomplete: incomplete,
		}, []string{"(total)", "2 further rows", seek, "upper bounds", "warning: shard 2 is missing"}},
		{"disk", admin.DiskUse{Incomplete: incomplete}, []string{"warning: shard 2 is missing"}},
		{"find orders --message-id m", admin.Findings{
			Findings: []admin.Finding{{Seq: 7, Name: "crm", Owner: "alice", ReplayFrom: 3}},
		}, []string{seek}},
	} {
		api := clitest.FakeNode(t, http.StatusOK, clitest.RespondWith(c.response))
		clitest.Of(Commands).Step(t, c.line+" --api "+api, 0, c.want...)
	}
}
