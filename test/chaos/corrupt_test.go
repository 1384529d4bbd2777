//go:build e2e

package chaos

import (
	"bytes"
	"errors"
	"os"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// The messages in a retired segment of a stopped node get a flipped bit, and its scrubber is off. When the node leads
// and has to read them, it exits with an error and delivers none. At the next start it copies the shard from its peers.
func TestG10DamageIsNeverServed(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	archive := s.Name("quiet")
	nodes := s.Cluster.Nodes
	victim, others := nodes[0], nodes[1:]
	away := s.Subscribe("away", others[0], actor.Subscription{Address: archive, Limits: highLimits, MayBreak: others})
	away.Leave()
	b := &backlogged{Scenario: s, away: away}
	b.truncateLog(nodes)
	awaitCaughtUp(s, victim)
	if err := victim.Terminate(); err != nil { // a graceful stop makes the truncation durable
		t.Fatal(err)
	}
	path := b.victimOf(victim, retiredSegment)
	corruptMessages(t, path, "bulk")
	logged := logFromNow(victim)
	victim.Setenv(t, "POSTHOUSE_DISK_SCRUB", "0s")
	victim.Restart()
	for tries := 0; victim.Running(); tries++ {
		if tries == 20 {
			t.Fatalf("node %s neither leads nor exits", victim.Name)
		}
		awaitCaughtUpOrExit(s, victim)
		leader := s.Cluster.Leader(s.MustShow(others[0], away.Name()).Shard, actor.Timeout)
		if leader == victim {
			s.Step("node %s leads; attach the subscriber", victim.Name)
			away.Attach(others[0])
			break
		}
		leader.Kill()
		s.Eventually(func() bool { return !victim.Running() || s.Cluster.HasLeader(0) }, func() string { return "no leader" })
		leader.Restart()
	}
	code := exitCode(victim.WaitExit(actor.Timeout))
	s.Step("node %s has exited with code %d: %s", victim.Name, code, damageLines(logged()))
	if code != cluster.ExitFatal {
		t.Errorf("exit code %d, not %d", code, cluster.ExitFatal)
	}
	for _, word := range []string{"damaged", path} {
		if !strings.Contains(logged(), word) {
			t.Errorf("the node did not log %q", word)
		}
	}
	victim.Restart()
	awaitLog(s, logged, "discarded the damaged log")
	s.Cluster.WaitReady(actor.Timeout)
	awaitCaughtUp(s, victim)
	away.Attach(victim)
	away.CatchUp()
	s.End()
}

// The leader reads a damaged payload while it copies the shard to a replaced node, and exits. After its restart it votes
// for the only intact replica, which then copies the shard to both.
func TestG10DamageDuringAReplacementIsRepaired(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	c := s.Cluster
	away := s.Subscribe("away", c.Nodes[0], actor.Subscription{Address: s.Name("quiet"), Limits: highLimits, MayBreak: c.Nodes})
	away.Leave()
	b := &backlogged{Scenario: s, away: away}
	b.truncateLog(c.Nodes)
	victim, replaced, intact := c.Nodes[0], c.Nodes[1], c.Nodes[2]
	// The preferred leader changes when the replaced replica is removed. Only draining keeps the victim the leader.
	drained := []string{replaced.Name, intact.Name}
	changeMembers(s, admin.ChangeMembersRequest{Drain: drained})
	shard := s.MustShow(victim, away.Name()).Shard
	s.Eventually(func() bool { return c.Leader(shard, actor.Timeout) == victim }, func() string { return "the victim does not lead" })
	corruptMessages(t, b.victimOf(victim, retiredSegment), "bulk")
	logged := logFromNow(victim)
	replaced.Kill()
	if err := os.RemoveAll(replaced.Dir); err != nil {
		t.Fatal(err)
	}
	replaced.Restart()
	if code := exitCode(victim.WaitExit(actor.Timeout)); code != cluster.ExitFatal {
		t.Errorf("exit code %d, not %d", code, cluster.ExitFatal)
	}
	s.Step("node %s has exited: %s", victim.Name, damageLines(logged()))
	victim.Restart()
	awaitLog(s, logged, "it votes but does not serve")
	awaitLog(s, logged, "discarded the damaged log")
	changeMembers(s, admin.ChangeMembersRequest{Resume: drained})
	c.WaitReady(actor.Timeout)
	away.Attach(victim)
	away.CatchUp()
	s.End()
}

// changeMembers repeats a change of the member list until the cluster has accepted it.
func changeMembers(s *actor.Scenario, change admin.ChangeMembersRequest) {
	s.T.Helper()
	var err error
	s.Eventually(func() bool {
		_, err = s.Cluster.Nodes[0].API().ChangeMembers(s.T.Context(), change)
		return err == nil
	}, func() string { return err.Error() })
}

// awaitCaughtUpOrExit waits until a node has caught up or exited.
func awaitCaughtUpOrExit(s *actor.Scenario, n *cluster.Node) {
	s.T.Helper()
	var reason string
	s.Eventually(func() bool {
		reason = missing(s.Cluster, n)
		return !n.Running() || reason == ""
	}, func() string { return "node " + n.Name + " has neither exited nor caught up: " + reason })
}

// corruptMessages flips a bit in the body of each of a publisher's messages in a file.
func corruptMessages(t testing.TB, path, publisher string) {
	t.Helper()
	const inBody = 2000 // offset from a message's ID to a byte of its body
	b, err := os.ReadFile(path)
	flipped := 0
	for i := 0; ; flipped++ {
		at := bytes.Index(b[i:], []byte(publisher+"/"))
		if i += at + inBody; at < 0 || i >= len(b) {
			break
		}
		b[i] ^= 0x10
	}
	if err := errors.Join(err, os.WriteFile(path, b, 0o600)); err != nil {
		t.Fatal(err)
	}
	if flipped == 0 {
		t.Fatalf("no message of %s is in %s", publisher, path)
	}
	t.Logf("%d bits are flipped", flipped)
}
