package node

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// An edge below a node that is cut off from the cluster is so, too: it is not ready, says why and since when, and explains the policies that it goes by without asking anybody.
func TestAnEdgeBelowANodeThatIsCutOff(t *testing.T) {
	plant := startAlone(t, "--node", "plant", "--waypoint=false", "--listeners", "address=127.0.0.1:0")
	van := startAlone(t, "--node", "van", "--waypoint=false", "--connectors", "role=edge,address="+plant.interRouterListeners[0].Addr().String())
	if v := plant.inspect.Node(); len(v.Reasons) == 0 || v.Reasons[0] != "no other node is connected (connectors, listeners)" {
		t.Errorf("plant says %+v", v)
	}
	var v admin.Node
	for end := time.Now().Add(time.Minute); v.Upstream == "" || v.StaleSince == nil; time.Sleep(5 * time.Millisecond) {
		if v = van.inspect.Node(); time.Now().After(end) {
			t.Fatalf("it says %+v", v)
		}
	}
	if v.Ready || !v.Partitioned || v.Upstream != "plant" || len(v.Reasons) != 1 || !strings.Contains(v.Reasons[0], "plant is partitioned") {
		t.Errorf("it says %+v", v)
	}
	var e admin.Explanation
	if code := van.call(http.MethodGet, admin.PathExplain+"?address=orders", "", &e); code != http.StatusOK || e.StaleSince == nil {
		t.Errorf("it explains its policies so: %d %+v", code, e)
	}
}
