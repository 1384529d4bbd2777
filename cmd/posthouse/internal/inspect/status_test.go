package inspect

import (
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/rpctest"
)

// electingNetwork knows no leader until the node "a" is elected.
type electingNetwork struct {
	waypoint.Network
	elected atomic.Bool
}

func (n *electingNetwork) Resolve(string) (node string, ok bool) { return "a", n.elected.Load() }

// openWaypoint returns a waypoint that only sends and serves queries.
func openWaypoint(t *testing.T, network waypoint.Network) *waypoint.Waypoint {
	t.Helper()
	fatal := func(msg string, err error) { t.Error(msg, err) }
	w, err := waypoint.Open(waypoint.Config{Edge: true, Incarnation: 1, Network: network, Fatal: fatal})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { w.Close(t.Context()) })
	return w
}

func TestEdgeWaitsForAnElectionToDescribeTheCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fabric := rpctest.NewFabric()
		t.Cleanup(fabric.Close)
		var leaderError error
		openWaypoint(t, fabric.Node("a")).HandleNode(func(_ string, _ []byte, reply func([]byte, error)) {
			reply([]byte(`{"node": "a"}`), leaderError)
		})
		network := &electingNetwork{Network: fabric.Node("e")}
		edge := newService(Config{Node: &config.Config{Node: "e"}, Waypoint: openWaypoint(t, network)})
		defer edge.Close()

		began := time.Now()
		_, err := edge.Cluster(t.Context())
		if waited := time.Since(began); !errors.Is(err, admin.ErrUnavailable) || waited.Round(time.Second) != electionWait {
			t.Errorf("without a leader: got %v after %v, want unavailable after %v", err, waited, electionWait)
		}

		time.AfterFunc(2*time.Second, func() { network.elected.Store(true) })
		if c, err := edge.Cluster(t.Context()); err != nil || c.Node != "a" {
			t.Errorf("during an election: got the view of %q and %v, want that of the new leader", c.Node, err)
		}

		leaderError = admin.Errorf(admin.ErrForbidden, "refused")
		began = time.Now()
		_, err = edge.Cluster(t.Context())
		if waited := time.Since(began); !errors.Is(err, admin.ErrForbidden) || waited >= retryInterval {
			t.Errorf("with a leader that refuses: got %v after %v, want the refusal at once", err, waited)
		}
	})
}
