package chaos

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/testenv"
)

// Most stored messages on a stopped node get a flipped bit, and its scrubber is off. When the node leads and has to
// read them, it exits with an error and delivers none. It then rejoins as a new replica.
func TestG10DamageIsNeverServed(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	archive := s.Name("archive")
	nodes := s.Cluster.Nodes
	victim, others := nodes[0], nodes[1:]
	away := s.Subscribe("away", others[0], actor.Subscription{Address: archive, Limits: highLimits, MayBreak: others})
	away.Leave()
	s.Publish("quiet", others[1], archive, actor.Load{Window: 100, Size: 5000, Count: 1000}).Wait()
	awaitCaughtUp(s, victim)
	if err := victim.Terminate(); err != nil { // a graceful stop flushes the state to tables
		t.Fatal(err)
	}
	before := replicaID(t, victim)
	corruptMessages(t, victim, "state/*.sst", "quiet")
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
	if code != proc.ExitFatal {
		t.Errorf("exit code %d, not %d", code, proc.ExitFatal)
	}
	for _, word := range []string{"damaged", filepath.Join(victim.Dir, "state")} {
		if !strings.Contains(logged(), word) {
			t.Errorf("the node did not log %q", word)
		}
	}
	b := &backlogged{Scenario: s}
	b.wipe(victim, before)
	away.Attach(victim)
	away.CatchUp()
	s.End()
}

// awaitCaughtUpOrExit waits until a node has caught up or exited.
func awaitCaughtUpOrExit(s *actor.Scenario, n *proc.Node) {
	s.T.Helper()
	var reason string
	s.Eventually(func() bool {
		reason = missing(s.Cluster, n)
		return !n.Running() || reason == ""
	}, func() string { return "node " + n.Name + " has neither exited nor caught up: " + reason })
}

// corruptMessages flips a bit in the bodies of a publisher's messages in the matching files.
func corruptMessages(t testing.TB, n *proc.Node, pattern, publisher string) {
	t.Helper()
	found, err := filepath.Glob(filepath.Join(n.Dir, pattern))
	if err != nil {
		t.Fatal(err)
	}
	flipped := 0
	for _, path := range found {
		b, err := os.ReadFile(path)
		var offsets []int
		for i := 0; ; {
			at := bytes.Index(b[i:], []byte(publisher+"/"))
			if i += at + inBody; at < 0 || i >= len(b) {
				break
			}
			offsets = append(offsets, i)
		}
		for i := skipAtEnds; i < len(offsets)-skipAtEnds; i++ {
			b[offsets[i]] ^= 0x10
			flipped++
		}
		if err := errors.Join(err, os.WriteFile(path, b, 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	if flipped == 0 {
		t.Fatalf("no message of %s is in %s of node %s", publisher, pattern, n.Name)
	}
	t.Logf("%d bits are flipped", flipped)
}

const (
	inBody     = 2000 // offset from a message's ID to a byte of its body
	skipAtEnds = 20   // messages at each end of a file that may share a block with records read at startup
)
