package sim

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func (c volumeCluster) show(name string) admin.Subscription {
	c.T.Helper()
	s, err := c.Node("a").Admin().Subscription(c.T.Context(), admin.SubscriptionRef{Name: name})
	if err != nil || s.Error != "" {
		c.T.Fatalf("show %s: %v %s", name, err, s.Error)
	}
	return s
}

// subscribeAt creates a subscription in a shard that the node leads, and returns its name.
func (c volumeCluster) subscribeAt(node string) (name string) {
	i := 0
	c.Await(node+" leads a shard", func() bool {
		i++
		name = fmt.Sprint(node, i)
		shard := waypoint.Slot(name)%3 + 1
		return c.Node("a").Waypoint().Groups()[shard].Status.LeaderNode == node
	})
	c.subscribe(name)
	return name
}

// More than a volume is published to a forgotten subscription. It stops growing, also after its leader has restarted. A
// backlog at another leader loses nothing, although it is the largest in its shard, and later in the cluster.
func TestG15ForgottenSubscriptionLeavesDiskForOthers(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startOnSmallVolumes(t)
		time.Sleep(10 * time.Second) // the balancer moves the leaders
		forgotten := c.subscribeAt("b")
		jobs := c.subscribeAt("c")
		if warning := c.show(forgotten).Warning; !strings.Contains(warning, "exceeds the disk volume (48MiB)") {
			t.Errorf("a max-bytes of 1 GiB has the warning %q", warning)
		}
		c.fill(jobs, 2<<20)
		c.fill(forgotten, 30<<20)
		before := c.show(forgotten)
		if before.Causes["disk"] == 0 || before.DiskLimit == 0 {
			t.Fatalf("the forgotten subscription is not limited: %+v", before)
		}

		c.Down("b")
		c.Up("b")
		c.SettleWaypoints()
		c.fill(forgotten, 20<<20)
		c.fill(jobs, 2<<20)
		if after := c.show(forgotten); after.Bytes < before.Bytes {
			t.Errorf("the backlog has shrunk from %d to %d bytes", before.Bytes, after.Bytes)
		}
		if level := c.Node("a").Store().Space().Level; level > storage.SpaceWarn {
			t.Errorf("the disk is %v, so all publishers are throttled", level)
		}

		c.unsubscribe(forgotten)
		c.fill(jobs, 4<<20)
		c.Await("the space is back", func() bool { return c.Node("a").Store().Space().Level == storage.SpaceOK })
		if s := c.show(jobs); s.Dropped > 0 || s.DiskLimit > 0 {
			t.Errorf("the other backlog is limited: %+v", s)
		}
	})
}
