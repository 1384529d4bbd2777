package sim

import (
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
)

// Raft's connections work throughout, but the routers' do not. At first a, b and c each lead one group.
func TestG08IsolatedNodeTransfersLeadership(t *testing.T) {
	for _, x := range []struct {
		name    string
		noRoute string // "ab" means that a has no route to b
		leaders string // the groups' leaders during the fault
	}{
		{"deaf", "ab ac", "bbc"},
		{"mute", "ab cb", "aac"},
		{"two disconnected", "ab ba", "abc"},
		{"all disconnected", "ab ac ba bc ca cb", "abc"},
	} {
		t.Run(x.name, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				groups := []uint32{0, 1, 2}
				c := Start(t, Options{Groups: groups, Tune: func(_ string, rc *raft.Config) {
					rc.NoBalance, rc.BalanceInterval, rc.BalanceStable = false, 0, 0 // the defaults
				}})
				setFault := func(on bool) {
					for _, node := range c.Names() {
						var stalls []raft.Stall
						for pair := range strings.FieldsSeq(x.noRoute) {
							if on && pair[:1] == node {
								stalls = append(stalls, raft.Stall{Node: pair[1:], Group: raft.AllGroups, NoRoute: true})
							}
						}
						c.Node(node).Raft().ReportStalls(stalls)
					}
				}
				leaders := func() (all string) {
					for _, g := range groups {
						all += c.currentLeader(g)
					}
					return all
				}
				stay := func(when string, d time.Duration) {
					for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
						if got := leaders(); got != x.leaders {
							t.Fatalf("%s: the leaders are %q, want %q", when, got, x.leaders)
						}
					}
				}
				c.Await("leaders are spread", func() bool { return leaders() == "abc" })
				// Start halfway between two balancer runs, so that every node has the reports by the next one.
				time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(1500 * time.Millisecond)))
				setFault(true)
				time.Sleep(2 * time.Second) // publishers wait 5 s for a leader
				stay("during the fault", 25*time.Second)
				for range 2 {
					setFault(false)
					stay("healed for a moment", 6*time.Second)
					setFault(true)
					stay("during the second fault", 2*time.Second)
				}
				setFault(false)
				c.Await("leaders are spread again", func() bool { return leaders() == "abc" })
			})
		})
	}
}
