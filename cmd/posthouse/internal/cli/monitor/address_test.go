package monitor

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/clitest"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestAddressCommands(t *testing.T) {
	last := clitest.FreezeTime(t).Add(-90 * time.Second)
	misspelled := admin.AddressSummary{Address: "ordres", Publishers: 1, Unrouted: 1200, LastUnrouted: last}
	rows := []admin.AddressSummary{misspelled}
	url, _ := clitest.FakeAPI(t, map[string]any{
		"GET /v1/addresses?limit=500&q=ord&unrouted=true": admin.AddressList{Matches: 2, Rows: rows},
		"GET /v1/addresses?limit=500":                     admin.AddressList{Rows: rows, Omissions: admin.Omissions{ClusterError: "no quorum"}},
		"GET /v1/address?address=ordres": admin.Address{
			AddressSummary: misspelled,
			PublisherLinks: []admin.Link{{Role: admin.Publisher, Connection: "a/7"}},
			UnroutedFrom:   []admin.UnroutedSource{{Node: "a", User: "alice", ContainerID: "shop\x1b", Messages: 1200, First: last, Last: last}},
			Refusals:       []admin.Refusal{{Address: "ordres", Error: "malformed\x07"}},
		},
	})
	posthouse.Step(t, "address ls ord --unrouted --api "+url, 0, "ordres", "1,200", "1m30s ago", "continue with --offset 1")
	posthouse.Step(t, "address ls --api "+url, exit.Failed, "queues are missing: no quorum")
	posthouse.Step(t, "address show ordres --api "+url, 0, "1,200 unrouted messages", `shop\x1b`, `malformed\a`, "a/7", "(any)")
	posthouse.Step(t, "address show ordres --output json --api "+url, 0, `"unrouted": 1200`)
}

func TestMissingNodesAreReportedOnce(t *testing.T) {
	err := missingNodes([]admin.Unreachable{
		{Node: "b", Error: "node b is unreachable: no route to node"},
		{Node: "c", Error: "shutting down"},
	})
	const want = "the list is incomplete: node b is unreachable: no route to node; node c is unreachable: shutting down"
	if err == nil || err.Error() != want {
		t.Errorf("got %q, want %q", err, want)
	}
}
