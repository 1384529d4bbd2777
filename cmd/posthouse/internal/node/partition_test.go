package node

import (
	"net/http"
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// A node's router finds the durable addresses and the run-time policy in its data directory. The second start has no
// replica and no peer that could supply them.
func TestG01RouterStateIsInTheDataDirectory(t *testing.T) {
	dir := t.TempDir()
	t.Run("with a quorum", func(t *testing.T) {
		n := start(t, "--data", dir)
		n.setPolicy("policies: [{pattern: jobs, type: queue}]")
		if code := n.call(http.MethodPost, admin.PathSubscriptions, `{"name": "billing", "address": "orders"}`,
			nil); code != http.StatusOK {
			t.Fatalf("create the subscription: status %d", code)
		}
	})
	agent := startUnready(t, "--data", dir, "--waypoint=false", "--listeners", "address=127.0.0.1:0").waypoint
	for address, want := range map[string]bool{"orders": true, "jobs": true, "news": false} {
		if _, _, _, stored := agent.Locate(address); stored != want {
			t.Errorf("%s is stored: %t, want %t", address, stored, want)
		}
	}
}
