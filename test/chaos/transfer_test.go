//go:build e2e

package chaos

import (
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// An empty node stops receiving data in the middle of a snapshot transfer. The groups continue without it. It logs the
// interruption, is killed, and repeats the transfer when the network has healed.
func TestG10StalledSnapshotTransferIsRepeated(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	c := s.Cluster
	victim := c.Nodes[2]
	others := c.Others(victim)
	b := backlog(s, others[0], others[1])
	b.truncateLog(others)
	before, shard := replicaID(t, victim), s.MustShow(others[0], b.away.Name()).Shard
	victim.Kill()
	logged := b.startSlowTransfer(victim, 200*time.Millisecond)
	for _, n := range others {
		mute(c, bothWires, index(c, n), index(c, victim))
	}
	drive(t, victim, "clear") // an import notices the stall only after it has written the chunk that it already has
	s.Step("node %s stops receiving in the middle of the transfer", victim.Name)
	awaitLog(s, logged, groupMessage("snapshot transfer interrupted", shard))
	b.shop.More(300)
	s.Step("the transfer has timed out; kill the node")
	victim.Kill()
	c.Rejoin(index(c, victim))
	if err := os.Remove(atStart(victim)); err != nil {
		t.Fatal(err)
	}
	logged = logFromNow(victim)
	victim.Restart()
	c.WaitReady(actor.Timeout)
	awaitCaughtUp(s, victim)
	checkStartedOver(t, logged(), shard)
	awaitNothingStaged(s, victim)
	if replicaID(t, victim) == before {
		t.Errorf("node %s has come back as the replica that it was, without its data", victim.Name)
	}
	s.Step("the node has caught up")
	b.shop.More(100)
	b.end(victim, others[0])
}

// truncateLog publishes more than the log retains, and waits until it is truncated. At least two segments of
// the backlog are then retired.
func (b *backlogged) truncateLog(nodes []*cluster.Node) {
	b.T.Helper()
	shard := b.MustShow(nodes[0], b.away.Name()).Shard
	for range 2 {
		b.Publish("bulk", nodes[0], b.Name("quiet"), actor.Load{Window: 20, Size: 300_000, Count: 400}).Wait()
	}
	b.Eventually(func() bool { return logBytes(b.Scenario, nodes, shard)>>20 <= maxLogMiB }, func() string {
		return fmt.Sprintf("the log has %d MiB, want at most %d", logBytes(b.Scenario, nodes, shard)>>20, maxLogMiB)
	})
	b.Step("the log is truncated to %d MiB", logBytes(b.Scenario, nodes, shard)>>20)
}

// startSlowTransfer restarts a killed node with an empty directory and the given delay per staging write. It returns
// the node's log once the backlog's shard is being transferred; the other groups are too small to observe.
func (b *backlogged) startSlowTransfer(n *cluster.Node, by time.Duration) (logged func() string) {
	b.T.Helper()
	shard := b.MustShow(b.Cluster.Others(n)[0], b.away.Name()).Shard
	if err := os.RemoveAll(n.Dir); err != nil {
		b.T.Fatal(err)
	}
	logged = logFromNow(n)
	driveAtStart(b.T, n, fmt.Sprint("slow class=staging op=write by=", by))
	n.Restart()
	awaitLog(b.Scenario, logged, groupMessage(snapshotStarted, shard))
	return logged
}

// checkStartedOver checks that a group's first transfer in a node's log begins with the first chunk.
func checkStartedOver(t *testing.T, log string, group uint32) {
	t.Helper()
	_, rest, _ := strings.Cut(log, groupMessage(snapshotStarted, group))
	if fields, _, _ := strings.Cut(rest, "\n"); !slices.Contains(strings.Fields(fields), "from_chunk=0") {
		t.Errorf("the transfer of group %d has not started over: %q", group, fields)
	}
}

// awaitNothingStaged waits until a node has no files of a snapshot transfer.
func awaitNothingStaged(s *actor.Scenario, n *cluster.Node) {
	s.T.Helper()
	var found []string
	s.Eventually(func() bool {
		found, _ = filepath.Glob(filepath.Join(n.Dir, "staging", "*")) // fails only for a malformed pattern
		return len(found) == 0
	}, func() string { return fmt.Sprintf("node %s still has %v", n.Name, found) })
}

// groupMessage returns a Raft group's message as it appears in the log.
func groupMessage(message string, group uint32) string {
	return fmt.Sprintf("%s\" part=raft group=%d ", message, group)
}

// logBytes returns the largest size of a shard's log on the nodes.
func logBytes(s *actor.Scenario, nodes []*cluster.Node, shard uint32) int64 {
	largest := int64(0)
	for _, n := range nodes {
		var view admin.Cluster
		if err := n.Get(admin.PathCluster, &view); err != nil {
			return math.MaxInt64
		}
		for _, g := range view.Groups {
			if g.ID == shard {
				largest = max(largest, g.LogBytes)
			}
		}
	}
	return largest
}
