package inspect

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestAMemberWithMuchLessMemoryGetsAWarning(t *testing.T) {
	c := admin.Cluster{Nodes: []admin.Member{
		{Name: "small", Status: &admin.Node{MemoryLimit: 1 << 30}},
		{Name: "large", Status: &admin.Node{MemoryLimit: 4 << 30}},
		{Name: "similar", Status: &admin.Node{MemoryLimit: 4000 << 20}},
		{Name: "down"},
	}}
	warnings := admin.Sentences(memoryWarnings(c.Nodes))
	if len(warnings) != 1 || !strings.HasPrefix(warnings[0], "node small has a memory of 1GiB") {
		t.Errorf("got the warnings %q, want one about node small", warnings)
	}
}
