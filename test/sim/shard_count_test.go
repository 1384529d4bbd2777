package sim

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
)

// newShardedCluster returns the nodes a, b and c, all down, and a function that starts one with a number of shards.
func newShardedCluster(t *testing.T) (c *Cluster, up func(name string, shards uint32)) {
	c = New(t, Options{})
	return c, func(name string, shards uint32) {
		c.opts.Tune = func(_ string, rc *raft.Config) { rc.Shards = shards }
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

func TestEmptiedNodeJoinsOnlyWithTheClustersShards(t *testing.T) {
	for _, wrong := range []uint32{2, 6} {
		t.Run(fmt.Sprint(wrong), func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				c, up := newShardedCluster(t)
				for _, name := range c.Names() {
					up(name, 3)
				}
				c.awaitMembers("abc")

				c.Down("c")
				c.Wipe("c")
				up("c", wrong)
				time.Sleep(5 * time.Second) // the peers observe c's groups
				c.awaitJoinProblem("c", fmt.Sprintf("cluster.shards is %d, but the cluster has 3", wrong))

				c.Down("c")
				up("c", 3)
				c.Await("c has caught up", c.Node("c").Group(3).CaughtUp)
				c.awaitMembers("abc")
			})
		})
	}
}

func TestFoundersMustAgreeOnShards(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, up := newShardedCluster(t)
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
