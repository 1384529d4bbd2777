package waypoint

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
)

// Every disk space level maps to the pressure level of the same name.
func TestDiskLevelMapsToThePressureLevelOfTheSameName(t *testing.T) {
	for _, l := range []storage.SpaceLevel{storage.SpaceOK, storage.SpaceWarn, storage.SpaceLow, storage.SpaceFull} {
		if got := diskLevel(l).String(); got != l.String() {
			t.Errorf("got pressure level %s, want %s", got, l)
		}
	}
}

// The disk pressure is that of the quorum with the most space. Node a leads.
func TestG08DiskPressureFollowsTheQuorum(t *testing.T) {
	levels := map[string]storage.SpaceLevel{"low": storage.SpaceLow, "full": storage.SpaceFull}
	for disks, want := range map[string]string{
		"ok ok ok":          "ok",
		"ok ok full":        "warn",
		"low ok ok":         "warn",
		"ok low full":       "low",
		"ok full full":      "full b, c",
		"full ok ok":        "low", // until a has handed over
		"full ok full":      "full a, c",
		"full":              "full a",
		"ok down full":      "full c",
		"ok full non-voter": "full b",
	} {
		var reports []raft.Report
		for i, disk := range strings.Fields(disks) {
			member := raft.Member{Node: "abc"[i : i+1], Self: i == 0, Voter: disk != "non-voter"}
			reports = append(reports, raft.Report{Member: member, Live: disk != "down", DiskLevel: levels[disk]})
		}
		p := diskPressure(reports)
		if got := strings.TrimSpace(p.Level.String() + " " + p.Nodes); got != want {
			t.Errorf("disks %s: got %q, want %q", disks, got, want)
		}
	}
}
