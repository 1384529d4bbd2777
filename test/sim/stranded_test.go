package sim

import (
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
)

// Raft's connections work all the time; those by which leaders are used do not. Each of a, b and c leads one group at first.
func TestG08StrandedNodeTransfersLeadership(t *testing.T) {
	for _, x := range []struct {
		name    string
		missed  string // "ab": a does not reach b
		leaders string // of the groups, meanwhile
	}{
		{"deaf", "ab ac", "bbc"},
		{"mute", "ab cb", "aac"},
		{"two apart", "ab ba", "abc"},
		{"all apart", "ab ac ba bc ca cb", "abc"},
	} {
		t.Run(x.name, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				groups := []uint32{0, 1, 2}
				c := Start(t, Options{Groups: groups, Tune: func(_ string, rc *raft.Config) {
					rc.NoBalance, rc.BalanceInterval, rc.BalanceStable = false, 0, 0 // as it is shipped
				}})
				cut := func(on bool) {
					for _, node := range c.Names() {
						var stalls []raft.Stall
						for _, pair := range strings.Fields(x.missed) {
							if on && pair[:1] == node {
								stalls = append(stalls, raft.Stall{Node: pair[1:], Group: raft.AllGroups, NoRoute: true})
							}
						}
						c.Node(node).Raft().ReportStalls(stalls)
					}
				}
				leaders := func() (all string) {
					for _, g := range groups {
						all += c.leaderNow(g)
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
				// Half-way between two looks, so that all have heard of the cut by the next.
				time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(1500 * time.Millisecond)))
				cut(true)
				time.Sleep(2 * time.Second) // simulated; publishers wait 5 for a leader
				stay("during the cut", 25*time.Second)
				for range 2 {
					cut(false)
					stay("healed for a moment", 6*time.Second)
					cut(true)
					stay("cut again", 2*time.Second)
				}
				cut(false)
				c.Await("leaders are spread again", func() bool { return leaders() == "abc" })
			})
		})
	}
}
