package sim

import (
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// startForMTU returns a cluster with enough groups that a status exceeds 1400 bytes. Node b leads group 1.
func startForMTU(t *testing.T) *Cluster {
	c := Start(t, Options{Groups: []uint32{1, 2, 3, 4}, Think: 200 * time.Millisecond, Tune: func(_ string, rc *raft.Config) {
		rc.NoBalance = false
		rc.BalanceInterval = time.Second
	}})
	c.Await("b leads", func() bool { return c.currentLeader(1) == "b" })
	time.Sleep(raft.StallTimeout)
	return c
}

// setMTU limits the writes on paths such as "ab", which leads from a to b.
func (c *Cluster) setMTU(paths string, size int) {
	for path := range strings.FieldsSeq(paths) {
		c.Net.SetMTU(path[:1], path[1:], size)
	}
}

// Heartbeats pass, so no election replaces the leader. It hands over, and the group does not return during the fault.
func TestG08LeaderWithoutLargePacketsHandsOver(t *testing.T) {
	for _, test := range []struct {
		name, paths, successors string
		isolated, soak          bool
	}{
		{name: "receives none", paths: "ab cb", successors: "a c", isolated: true},
		{name: "sends none", paths: "ba bc", successors: "a c", isolated: true, soak: true},
		{name: "one path", paths: "ab ba", successors: "c", soak: true},
	} {
		t.Run(test.name, func(t *testing.T) {
			if test.soak {
				testenv.SoakOnly(t)
			}
			bubble(t, func(t *testing.T) {
				c := startForMTU(t)
				l := c.StartLoad(1, "large", 4000)
				l.AwaitMore(5)
				c.setMTU(test.paths, 1400)
				start := time.Now()
				c.Await("b hands over", func() bool { return c.currentLeader(1) != "b" })
				next := c.Leader(1)
				if took := time.Since(start); took > 9*time.Second || !strings.Contains(test.successors, next) {
					t.Errorf("%s leads after %v, want one of %s", next, took, test.successors)
				}
				l.AwaitMore(5)
				l.Stop()
				time.Sleep(testenv.Size(12*time.Second, 3*time.Minute))
				if reason := c.Node("b").Group(1).Stalled(); strings.Contains(reason, "large packets") != test.isolated {
					t.Errorf("b reports the stall %q", reason)
				}
				if c.currentLeader(1) == "b" {
					t.Error("b leads again")
				}
				c.setMTU(test.paths, 0)
				c.Await("b is healthy", func() bool { return c.Node("b").Group(1).Stalled() == "" })
				c.Settle(1)
				c.Check(1)
			})
		})
	}
}

// A leader stays if no follower would do better, also while the fault begins and ends.
func TestG08LeaderStaysIfNoFollowerIsBetterConnected(t *testing.T) {
	for name, paths := range map[string]string{"one follower": "ba ca", "all nodes": "ab ac ba bc ca cb"} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				c := startForMTU(t)
				g := c.Node("b").Group(1)
				term := g.Status().Term
				c.setMTU(paths, 1400)
				time.Sleep(8 * time.Second)
				c.setMTU("ac ca", 0) // the followers recover first
				time.Sleep(3 * time.Second)
				c.setMTU(paths, 0)
				time.Sleep(3 * time.Second)
				if s := g.Status(); !s.Leader || s.Term != term {
					t.Errorf("b is %s in term %d, and led in term %d", s.State, s.Term, term)
				}
			})
		})
	}
}

// A partition between the leader and one follower heals for heartbeats first. That causes no handover.
func TestG08LeaderStaysWhileAPartitionHeals(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startForMTU(t)
		g := c.Node("b").Group(1)
		term := g.Status().Term
		c.setMTU("ab ba", 1400)
		c.Net.Partition("a", "b")
		time.Sleep(7 * time.Second)
		c.heal()
		time.Sleep(3 * time.Second)
		c.setMTU("ab ba", 0)
		time.Sleep(3 * time.Second)
		if s := g.Status(); !s.Leader || s.Term != term {
			t.Errorf("b is %s in term %d, and led in term %d", s.State, s.Term, term)
		}
	})
}
