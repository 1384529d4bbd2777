package chaos

import (
	"fmt"
	"math"
	"os"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A node without data is being filled when the others go silent, connections standing. The groups go on without it; the node gives
// the transfer up and says so, is killed with what it has got, and is filled when it hears the others again.
func TestG10TransferGoneSilent(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	c := s.Cluster
	victim := c.Nodes[2]
	others := c.Others(victim)
	b := backlog(s, others[0], others[1])
	b.cutLog(others)
	before := replicaID(t, victim)
	victim.Kill()
	said := b.startFilling(victim, 2*time.Second)
	for _, n := range others {
		mute(c, bothWires, index(c, n), index(c, victim))
	}
	s.Step("node %s is being filled, and hears nothing more", victim.Name)
	says(s, said, "snapshot transfer interrupted")
	b.shop.More(300)
	s.Step("it has given up; the others go on; it is killed")
	victim.Kill()
	c.Rejoin(index(c, victim))
	if err := os.Remove(atStart(victim)); err != nil {
		t.Fatal(err)
	}
	victim.Restart()
	c.WaitReady(actor.Timeout)
	whole(s, victim)
	if replicaID(t, victim) == before {
		t.Errorf("node %s has come back as the replica that it was, without its data", victim.Name)
	}
	s.Step("it is whole")
	b.shop.More(100)
	b.end(victim, others[0])
}

// cutLog publishes more than a log keeps for those who are behind, and waits until it is cut.
func (b *backlogged) cutLog(nodes []*proc.Node) {
	b.T.Helper()
	shard := b.MustShow(nodes[0], b.away.Name()).Shard
	for range 2 {
		b.Publish("bulk", nodes[0], b.Name("archive"), actor.Load{Window: 20, Size: 300_000, Count: 300}).Wait()
	}
	b.Eventually(func() bool { return logBytes(b.Scenario, nodes, shard) < 100<<20 }, func() string { return "the log is not cut" })
	b.Step("the log is cut")
}

// startFilling starts a node that was killed with an empty directory, and returns, with what it logs, when it is being filled, slowly:
// each write of what it takes lasts so long. The states of the other groups are small, and may be there before anybody has looked: so it is the backlog's that is waited for.
func (b *backlogged) startFilling(n *proc.Node, by time.Duration) (said func() string) {
	b.T.Helper()
	shard := b.MustShow(b.Cluster.Others(n)[0], b.away.Name()).Shard
	if err := os.RemoveAll(n.Dir); err != nil {
		b.T.Fatal(err)
	}
	said = lines(n)
	driveAtStart(b.T, n, fmt.Sprint("slow class=staging op=write by=", by)) // or it would be over too soon
	n.Restart()
	says(b.Scenario, said, fmt.Sprintf("%s\" part=raft group=%d ", stateComing, shard))
	return said
}

// logBytes is the most that the nodes keep of a shard's log.
func logBytes(s *actor.Scenario, nodes []*proc.Node, shard uint32) int64 {
	most := int64(0)
	for _, n := range nodes {
		var view admin.Cluster
		if err := n.Get(admin.PathCluster, &view); err != nil {
			return math.MaxInt64
		}
		for _, g := range view.Groups {
			if g.ID == shard {
				most = max(most, g.LogBytes)
			}
		}
	}
	return most
}
