package subscription

import (
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestFindPrintsWhatIsKnownAndWhatIsNot(t *testing.T) {
	drop := admin.DropInfo{Cause: "rejected", Dropped: new(time.Now())}
	for want, findings := range map[string][]admin.Finding{
		"proves nothing":            nil,
		"(rejected), dead-lettered": {{State: "dropped", DropInfo: drop, DropState: "dead-lettered"}},
		"9 (copy of 7)":             {{Seq: 9, CopyOf: 7}},
		"acknowledged, if it was":   {{State: "acknowledged", Conditional: true}},
	} {
		var out strings.Builder
		printFindings(&out, admin.Findings{Findings: findings})
		if !strings.Contains(out.String(), want) {
			t.Errorf("want %q in:\n%s", want, &out)
		}
	}
}
