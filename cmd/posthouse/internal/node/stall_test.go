package node

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A single node has no follower to hand over to, but it still reports the stall.
func TestG08ReadinessReportsAStall(t *testing.T) {
	n := start(t, "--node", "solo")
	for deadline := time.Now().Add(30 * time.Second); ; {
		// The monitor replaces the report twice a second, so this may take a second attempt.
		n.raft.ReportStalls([]raft.Stall{{Node: "solo", Group: 2, For: raft.StallTimeout}})
		var e admin.Error
		status := n.call(http.MethodGet, admin.PathReady, "", &e)
		if status == http.StatusServiceUnavailable && strings.Contains(e.Message, "shard 2 is stalled") {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("%s answers %d %q", admin.PathReady, status, e.Message)
		}
	}
}
