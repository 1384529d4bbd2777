package sim

import (
	"fmt"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func (c *Cluster) viewAt(name string) (view admin.Cluster) {
	c.Node(name).Waypoint().DescribeCluster(&view)
	return view
}

func (c *Cluster) awaitOneFailureTolerated() {
	for _, name := range c.Names() {
		c.Await(name+" reports a healthy cluster", func() bool {
			view := c.viewAt(name)
			return !view.Degraded && view.FailuresTolerated == 1
		})
	}
}

func TestG18EveryMemberReportsABrokenLink(t *testing.T) {
	for _, tc := range []struct {
		name, want string
		inject     func(*Cluster)
	}{
		// TCP needs both directions, so each end reports that it cannot reach the other.
		{"Raft port", "node [bc] cannot reach the Raft port of node [bc]", func(c *Cluster) { c.Net.Block("b", "c") }},
		{"router port", "node b cannot reach the router port of node c", func(c *Cluster) { c.Peers.Partition("b", "c") }},
		{"silent router port", "node b cannot reach the router port of node c", func(c *Cluster) { c.Peers.BlackholeOneWay("b", "c") }},
	} {
		t.Run(tc.name, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				c := Start(t, Options{Waypoint: true})
				c.awaitOneFailureTolerated()

				tc.inject(c)
				want := regexp.MustCompile(tc.want)
				for _, name := range c.Names() {
					c.Await(name+" reports the link", func() bool {
						view := c.viewAt(name)
						return view.Degraded && view.FailuresTolerated == 0 && want.MatchString(fmt.Sprint(view.Problems()))
					})
				}

				c.Net.Unblock("b", "c")
				c.Peers.Heal("b", "c")
				c.awaitOneFailureTolerated()
			})
		})
	}
}

func TestG18RestartIsNotABrokenLink(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Waypoint: true})
		watch := func(members ...string) {
			for end := time.Now().Add(20 * time.Second); time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
				for _, name := range members {
					problems := c.viewAt(name).Problems()
					if slices.ContainsFunc(problems, func(p admin.Condition) bool { return p.Kind == admin.LinkBroken }) {
						t.Fatalf("%s reports %q", name, problems)
					}
				}
			}
		}
		watch("a", "b", "c")
		c.PowerLoss(100, 1, "c")
		watch("a", "b")
		c.Up("c")
		watch("a", "b", "c")
		c.awaitOneFailureTolerated()
	})
}
