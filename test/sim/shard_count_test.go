package sim

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint"
)

// newShardedCluster returns the nodes a, b and c, all down, and a function that starts one with a number of shards.
func newShardedCluster(t *testing.T, o Options) (c *Cluster, up func(name string, shards uint32)) {
	c = New(t, o)
	return c, func(name string, shards uint32) {
		c.opts.Tune = func(node string, rc *raft.Config) {
			rc.Shards = shards
			if o.Tune != nil {
				o.Tune(node, rc)
			}
		}
		c.opts.Groups = nil
		for id := range shards + 1 {
			c.opts.Groups = append(c.opts.Groups, id)
		}
		c.Up(name)
	}
}

func (c *Cluster) awaitJoinProblem(name, text string) {
	c.T.Helper()
	c.Await(name+" reports that "+text, func() bool { return strings.Contains(c.Node(name).Raft().JoinStatus().Problem, text) })
}

// awaitUnreachable waits until each observer has that number of unreachable peers.
func (c *Cluster) awaitUnreachable(peers int, observers ...string) {
	c.T.Helper()
	for _, name := range observers {
		node := c.Node(name).Raft()
		c.Await(fmt.Sprintf("%s has %d unreachable peers", name, peers), func() bool { return len(node.Unreachable()) == peers })
	}
}

func TestEmptiedNodeJoinsOnlyWithTheClustersShards(t *testing.T) {
	for _, wrong := range []uint32{2, 6} {
		t.Run(fmt.Sprint(wrong), func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				c, up := newShardedCluster(t, Options{})
				for _, name := range c.Names() {
					up(name, 3)
				}
				c.awaitMembers("abc")

				c.Down("c")
				c.awaitUnreachable(1, "a", "b")
				c.Wipe("c")
				up("c", wrong)
				// The peers remember the groups that c reports, and expect them after its restart.
				c.awaitUnreachable(0, "a", "b")
				c.awaitJoinProblem("c", fmt.Sprintf("cluster.shards is %d, but the cluster has 3", wrong))

				c.Down("c")
				up("c", 3)
				c.Await("c has caught up", c.Node("c").Group(3).CaughtUp)
				c.awaitMembers("abc")
			})
		})
	}
}

// countingConn counts the writes to a connection.
type countingConn struct {
	net.Conn
	writes *atomic.Int64
}

func (c countingConn) Write(p []byte) (int, error) {
	c.writes.Add(1)
	return c.Conn.Write(p)
}

func TestUnverifiedPeerIsPolledWithPauses(t *testing.T) {
	bubble(t, func(t *testing.T) {
		var writesToC atomic.Int64
		c, up := newShardedCluster(t, Options{Tune: func(_ string, rc *raft.Config) {
			dial := rc.Dial
			rc.Dial = func(ctx context.Context, to raft.Peer) (net.Conn, error) {
				conn, err := dial(ctx, to)
				if err != nil || to.Name != "c" {
					return conn, err
				}
				return countingConn{conn, &writesToC}, nil
			}
		}})
		// Without latency, a loop of polls would keep the bubble's clock from advancing.
		c.Net.DelayAll(time.Millisecond)
		for _, name := range c.Names() {
			up(name, 3)
		}
		c.awaitMembers("abc")
		c.Down("c")
		c.awaitUnreachable(1, "a", "b")
		c.Wipe("c")
		up("c", 6)
		c.awaitUnreachable(0, "a", "b")

		// The peers now expect groups 5 and 6, so they never verify this run.
		c.Down("c")
		up("c", 4)
		c.awaitUnreachable(1, "a", "b")
		writesToC.Store(0)
		time.Sleep(10 * time.Second)
		// Two peers that poll once per round trip would send 10,000 requests.
		if got := writesToC.Load(); got == 0 || got > 2000 {
			t.Errorf("the peers wrote to c %d times in 10 s; want 1 to 2000", got)
		}

		c.Down("c")
		up("c", 3)
		c.Await("c has caught up", c.Node("c").Group(3).CaughtUp)
	})
}

func TestFoundersMustAgreeOnShards(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, up := newShardedCluster(t, Options{})
		up("a", 3)
		up("b", 3)
		up("c", 6)
		c.awaitJoinProblem("a", "cluster.shards is 3 on this node, but 6 on c")
		c.awaitJoinProblem("c", "cluster.shards is 6 on this node, but 3 on a")

		c.Down("c")
		up("c", 3)
		c.awaitMembers("abc")
	})
}

func TestCrashedMemberDoesNotStartWithOtherShards(t *testing.T) {
	bubble(t, func(t *testing.T) {
		shards := uint32(3)
		c := Start(t, Options{Waypoint: true, TuneWaypoint: func(_ string, wc *waypoint.Config) { wc.Shards = shards }})
		isReady := func() bool { return len(c.Node("c").Waypoint().Status().NotReady) == 0 }
		c.Await("c is ready", isReady)
		meta, err := c.Node("c").Store().State(0)
		if err != nil {
			t.Fatal(err)
		}
		c.Await("c has flushed the number of shards", func() bool {
			index, err := meta.DurableApplied()
			return err == nil && index > 0
		})
		c.Crash("c", 0, 1)

		for _, shards = range []uint32{2, 6} {
			if err := c.TryUp("c"); !errors.Is(err, waypoint.ErrShards) {
				t.Fatalf("with %d shards, the start returned %v; want %v", shards, err, waypoint.ErrShards)
			}
		}
		shards = 3
		c.Up("c")
		c.Await("c is ready again", isReady)
	})
}
