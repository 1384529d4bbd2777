package sim

import (
	"context"
	"fmt"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// replace restarts a node with an empty data directory.
func (c *Cluster) replace(name string) {
	c.Crash(name, 100, 1)
	c.Wipe(name)
	c.Up(name)
}

// lead moves the leadership of group 1 to a node.
func (c *Cluster) lead(name string) {
	c.T.Helper()
	c.Await(name+" leads", func() bool {
		leader := c.currentLeader(1)
		if leader != "" && leader != name {
			_ = c.Node(leader).Group(1).TransferLeadership(context.Background(), name)
		}
		return leader == name
	})
}

// Once a replaced node has caught up, either of the others can be replaced at once. Entries reach b late, so it is the
// last to learn of the promotion.
func TestG12NextNodeIsReplacedAsSoonAsReady(t *testing.T) {
	for role, next := range map[string]string{"leader": "a", "follower": "b"} {
		t.Run(role, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				c := Start(t, Options{Tune: shortLog, Think: 50 * time.Millisecond})
				l := c.StartLoad(1, "l", 1000)
				l.AwaitMore(30)
				c.lead("a")
				c.Net.Delay("a", "b", 150*time.Millisecond)
				c.replace("c")
				c.Await("c has caught up", c.Node("c").Group(1).CaughtUp)
				c.replace(next)
				c.Net.DelayAll(delay)
				c.Await(next+" has caught up", c.Node(next).Group(1).CaughtUp)
				l.AwaitMore(5)
				l.Stop()
				c.Settle(1)
				c.Check(1)
			})
		})
	}
}

// keepSegments stops the collector, so that the oldest segments keep their live payloads.
func keepSegments(_ string, sc *storage.Config) { sc.CollectInterval = time.Hour }

// crashOnPayload crashes a node as if it had read a damaged payload in a retired segment. A real read would block its
// goroutine forever, which a bubble does not allow. The test fails if the node reads those segments later.
func (c *Cluster) crashOnPayload(name string) {
	n := c.Node(name)
	first := n.Group(1).Status().FirstIndex
	c.Crash(name, 100, 1)
	retired := segmentsOf(c.T, n.FS)[:3]
	for _, f := range retired {
		n.FS.Replace(c.T, f, make([]byte, n.FS.Size(c.T, f)))
	}
	n.FS.Replace(c.T, "data/log/00000001.damaged",
		fmt.Appendf(nil, `{"file":%q,"error":"checksum mismatch","intactFrom":%d}`, path.Base(retired[0]), first))
}

// startWithRetiredPayloads returns a cluster that a leads, and in which the first three segments are retired.
func startWithRetiredPayloads(t *testing.T) (*Cluster, *Load) {
	c := Start(t, Options{Tune: shortLog, Store: keepSegments, Think: 50 * time.Millisecond})
	l := c.StartLoad(1, "l", 500)
	for _, name := range c.Names() {
		c.Await(name+" has truncated its log", func() bool { return c.Node(name).Group(1).Status().FirstIndex > 60 })
	}
	c.lead("a")
	return c, l
}

// The leader finds a damaged payload while c is being replaced, so the only intact voter needs its vote. If the damaged
// replica has the longer log, it must even lead for a moment.
func TestG08DamagedLeaderIsKeptUntilTheReplacementVotes(t *testing.T) {
	for _, moment := range []string{"before the removal", "during the transfer", "with the longer log"} {
		t.Run(moment, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				c, l := startWithRetiredPayloads(t)
				a := c.Node("a").Group(1)
				was := a.Replica()
				c.Net.Delay("a", "c", 100*time.Millisecond) // so that the transfer cannot finish
				c.replace("c")
				if moment != "before the removal" {
					c.Await("c is a non-voter", func() bool {
						return slices.ContainsFunc(a.Members(), func(m raft.Member) bool { return !m.Voter })
					})
				}
				if moment == "with the longer log" {
					c.Net.Block("a", "b")
					c.Await("a is ahead of b", func() bool { return a.Status().LastIndex > c.Node("b").Group(1).Status().LastIndex })
				}
				c.crashOnPayload("a")
				c.Net.Unblock("a", "b")
				c.Net.DelayAll(delay)
				c.Up("a")
				c.Await("a is reseeded", func() bool { return c.Node("a").Group(1).Replica() != was })
				if !slices.Contains(voters(c.Node("b").Group(1)), c.Node("c").Group(1).Replica()) {
					t.Error("a discarded its replica before c was a voter")
				}
				c.awaitReplaced("a")
				l.AwaitMore(5)
				l.Stop()
				c.Settle(1)
				c.Check(1)
			})
		})
	}
}

// While a third node is down, a replica with a damaged payload completes the quorum and keeps its data.
func TestG10DamagedPayloadKeepsTheQuorum(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, l := startWithRetiredPayloads(t)
		c.Down("c")
		c.crashOnPayload("a")
		for range 2 { // the damage is remembered
			c.Up("a")
			l.AwaitMore(20)
			if g := c.Node("a").Group(1); g.CaughtUp() || g.Status().Problem == "" || c.Leader(1) != "b" {
				t.Fatalf("%s leads, and a reports %+v", c.Leader(1), g.Status())
			}
			c.Down("a")
		}
		c.Up("a")
		c.Up("c")
		c.Await("a has caught up", c.Node("a").Group(1).CaughtUp)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// Two replicas with damaged payloads are reseeded one after the other.
func TestG10TwoReplicasWithDamagedPayloadsAreReseeded(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, l := startWithRetiredPayloads(t)
		c.crashOnPayload("a")
		c.crashOnPayload("b")
		c.Up("a")
		c.Up("b")
		c.Await("a and b have caught up", func() bool { return c.Node("a").Group(1).CaughtUp() && c.Node("b").Group(1).CaughtUp() })
		l.AwaitMore(5)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// With one log damaged and another node replaced, the shard has no quorum. Every node says why.
func TestG10ClusterStatusExplainsDamage(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Waypoint: true})
		for _, name := range c.Names() {
			c.Await(name+" is ready", func() bool { return len(c.Node(name).Waypoint().Status().NotReady) == 0 })
		}
		time.Sleep(time.Second) // let storage write its watermarks
		c.PowerLoss(100, 1, "a", "c")
		c.Node("a").FS.Delete(t, "data/log/00000001.list")
		c.Node("a").FS.Delete(t, segmentsOf(t, c.Node("a").FS)[0])
		c.Wipe("c")
		c.Await("no node leads", func() bool { return !c.Node("b").Waypoint().Groups()[1].Status.Leader })
		c.Up("a")
		c.Up("c")
		const want = "shard 1 has no quorum: the replica on a is damaged; the data directory of c is empty or was replaced"
		for _, name := range c.Names() {
			c.Await(name+" explains the missing quorum", func() bool {
				var view admin.Cluster
				c.Node(name).Waypoint().DescribeCluster(&view)
				return strings.HasPrefix(view.Groups[1].Problem, want)
			})
		}
		if got := strings.Join(c.Node("a").Waypoint().Status().NotReady, "; "); !strings.Contains(got, "the replica of shard 1 is damaged") {
			t.Errorf("a is not ready because: %s", got)
		}
	})
}
