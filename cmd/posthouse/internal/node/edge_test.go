package node

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// An edge whose interior router is partitioned is partitioned too. It is not ready, reports why and since when, and
// explains its cached policy.
func TestEdgeOfAPartitionedRouterIsPartitionedToo(t *testing.T) {
	testenv.SoakOnly(t)
	plant := startUnready(t, "--node", "plant", "--waypoint=false", "--listeners", "address=127.0.0.1:0")
	van := startUnready(t, "--node", "van", "--waypoint=false", "--connectors",
		"role=edge,address="+plant.interRouterListeners[0].Addr().String())
	if v := plant.inspect.Node(); len(v.Reasons) == 0 || v.Reasons[0] != "no other node is connected (connectors, listeners)" {
		t.Errorf("interior router: got %+v", v)
	}
	var v admin.Node
	for end := time.Now().Add(time.Minute); v.Upstream == "" || v.StaleSince == nil; time.Sleep(5 * time.Millisecond) {
		if v = van.inspect.Node(); time.Now().After(end) {
			t.Fatalf("edge: got %+v", v)
		}
	}
	if v.Ready || !v.Partitioned || v.Upstream != "plant" || len(v.Reasons) != 1 ||
		!strings.Contains(v.Reasons[0], "plant is partitioned") {
		t.Errorf("edge: got %+v", v)
	}
	var e admin.Explanation
	if code := van.call(http.MethodGet, admin.PathExplain+"?address=orders", "", &e); code != http.StatusOK || e.StaleSince == nil {
		t.Errorf("explain: got %d %+v, want staleSince", code, e)
	}
}
