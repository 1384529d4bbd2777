package waypoint

import (
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG10StatusWarnsOfShortDisks(t *testing.T) {
	conditions := map[string]func(*raft.Report){
		"ok":    func(*raft.Report) {},
		"down":  func(r *raft.Report) { r.Live = false },
		"low":   func(r *raft.Report) { r.DiskLevel = storage.SpaceLow },
		"full":  func(r *raft.Report) { r.DiskLevel = storage.SpaceFull },
		"small": func(r *raft.Report) { r.DiskFree = 50 << 20 },
		"empty": func(r *raft.Report) {
			r.CaughtUp = false
			r.Applied = 0
			r.Size = 0
		},
	}
	for replicas, want := range map[string]string{ // of shard 1, on a, b and c
		"ok small ok":        "",
		"ok ok low":          "the disk of node c is running out of space",
		"ok ok empty":        "",
		"ok full full":       "the disk of node c is full, so its replicas may fall behind",
		"ok low low":         "publishes to shard 1 are throttled for lack of disk space on b, c;",
		"full full full":     "publishes to shard 1 are stopped for lack of disk space on a, b, c;",
		"ok down empty,full": "publishes to shard 1 are stopped for lack of disk space on c;",
		"ok ok empty,small":  "node c has too little disk space to catch up in shard 1, and needs about 110MiB free",
	} {
		roster := placedRoster("a b c", "a b c")
		groups := placedGroups(roster)
		for i, replica := range strings.Fields(replicas) {
			r := &groups[1].Reports[i]
			*r = raft.Report{Member: r.Member, Live: true, CaughtUp: true, Applied: 9, Size: 100 << 20,
				DiskTotal: 1 << 30, DiskFree: 500 << 20, DiskLow: 10 << 20}
			for condition := range strings.SplitSeq(replica, ",") {
				conditions[condition](r)
			}
		}
		var c admin.Cluster
		describeCluster(&c, roster, groups, nil)
		c.Conditions = slices.DeleteFunc(c.Conditions, func(c admin.Condition) bool { return c.Kind == admin.NotReady })
		if got := strings.Join(admin.Sentences(c.Conditions), "\n"); !strings.Contains(got, want) || (got == "") != (want == "") {
			t.Errorf("%s: got the warnings %q, want %q", replicas, got, want)
		}
	}
}
