package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
)

// rosterGroups are the groups of the membership tests. Group 0 commits the member list.
var rosterGroups = []uint32{0, 1}

func startRoster(t *testing.T, nodes string) (*Cluster, []*Load) {
	c := Start(t, Options{Nodes: letters(nodes), Groups: rosterGroups, Think: 50 * time.Millisecond, Tune: func(node string, c *raft.Config) {
		shortLog(node, c)
		c.NoBalance = false
	}})
	var loads []*Load
	for _, id := range rosterGroups {
		loads = append(loads, c.StartLoad(id, "l", 300))
	}
	awaitMore(loads, 10)
	c.awaitMembers(nodes)
	return c, loads
}

func letters(s string) []string { return strings.Split(s, "") }

func peersOf(nodes string) (peers []raft.Peer) {
	for _, name := range letters(nodes) {
		peers = append(peers, raft.Peer{Name: name, Address: name})
	}
	return peers
}

func awaitMore(loads []*Load, n int) {
	for _, l := range loads {
		l.AwaitMore(n)
	}
}

// upEmpty starts nodes with empty directories.
func (c *Cluster) upEmpty(nodes string) {
	for _, name := range letters(nodes) {
		if c.Node(name) == nil {
			c.Add(name)
		}
	}
	for _, name := range letters(nodes) {
		c.Down(name)
		c.Wipe(name)
		c.Up(name)
	}
}

// tryChange sends a change to the leader of group 0, once.
func (c *Cluster) tryChange(change raft.RosterChange) error {
	leader := c.currentLeader(0)
	if leader == "" {
		return raft.ErrNotLeader
	}
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	_, err := c.Node(leader).Raft().ChangeRoster(ctx, change)
	return err
}

// decide repeats a change until it is committed or refused.
func (c *Cluster) decide(change raft.RosterChange) (err error) {
	c.T.Helper()
	c.Await(fmt.Sprintf("a decision on %+v", change), func() bool {
		err = c.tryChange(change)
		return err == nil || errors.Is(err, raft.ErrRefused)
	})
	return err
}

func (c *Cluster) change(change raft.RosterChange) {
	c.T.Helper()
	if err := c.decide(change); err != nil {
		c.T.Fatalf("%+v: %v\n%s", change, err, c.describe())
	}
}

// awaitMembers waits until the given nodes are the members and the only replicas, and those that are up have caught up.
func (c *Cluster) awaitMembers(nodes string) {
	c.T.Helper()
	c.Await("the members are "+nodes, func() bool {
		return !slices.ContainsFunc(letters(nodes), func(name string) bool { return !c.Node(name).sees(nodes) })
	})
}

func (n *Node) sees(nodes string) bool {
	if n.Raft() == nil {
		return true
	}
	roster, _ := n.Raft().Roster()
	if !slices.EqualFunc(roster.Nodes, letters(nodes), func(p raft.Peer, name string) bool { return p.Name == name && !p.Leaving }) {
		return false
	}
	return !slices.ContainsFunc(rosterGroups, func(id uint32) bool {
		g := n.Group(id)
		return !g.CaughtUp() || len(g.Members()) != len(nodes) || strings.Join(g.CommittedVoters(), "") != nodes
	})
}

func (c *Cluster) awaitExcluded(nodes string) {
	c.T.Helper()
	for _, name := range letters(nodes) {
		excluded := c.Node(name).Raft().Excluded()
		await(c.T, name+" is excluded", excluded.Done())
		if err := context.Cause(excluded); !errors.Is(err, raft.ErrRemoved) || !strings.Contains(err.Error(), "cluster add") {
			c.T.Errorf("%s was excluded with %q, want ErrRemoved and the remedy", name, err)
		}
	}
}

// finish checks that the loads still make progress, and that every replica has every accepted command.
func (c *Cluster) finish(loads []*Load) {
	c.T.Helper()
	awaitMore(loads, 5)
	for _, l := range loads {
		l.Stop()
	}
	for _, id := range rosterGroups {
		c.Settle(id)
		c.Check(id)
	}
}

func TestG12GrowAndShrink(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, loads := startRoster(t, "a")
		c.upEmpty("bc")
		c.Await("b knows that it must be added", func() bool { return c.Node("b").Raft().JoinStatus().Unlisted })
		if r, _ := c.Node("b").Raft().Roster(); r.Version != 0 {
			t.Fatalf("b has joined without being added: %+v", r)
		}
		c.change(raft.RosterChange{Add: peersOf("bc")})
		c.awaitMembers("abc")
		c.upEmpty("de")
		c.change(raft.RosterChange{Add: peersOf("de")})
		c.awaitMembers("abcde")
		awaitMore(loads, 5)
		c.change(raft.RosterChange{Remove: letters("ab")}) // the leaders of both groups
		c.awaitMembers("cde")
		c.awaitExcluded("ab")
		awaitMore(loads, 5)
		c.change(raft.RosterChange{Remove: letters("cd")})
		c.awaitMembers("e")
		c.awaitExcluded("cd")
		c.finish(loads)
	})
}
