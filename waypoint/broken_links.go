package waypoint

import (
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A cluster can be unable to survive a failure even though all members are up. For example, if members b and c can reach only
// member a, stopping a stops the cluster. Each member therefore reports the state of its connections to the other members
// (raft.Link), and only voters that all reach each other count toward the number of tolerated failures.

// connectTime is how long a member that has just started or returned may take to connect to all other members.
const connectTime = 15 * time.Second

// brokenLink records that a running member cannot reach a port of another running member.
type brokenLink struct {
	from, to   string
	port       string // "Raft" or "router"
	connecting bool   // one of the two members has been up for less than connectTime
}

// brokenLinks returns the broken links that the live members report. It omits links to members that are down.
func brokenLinks(reports []raft.Report) (broken []brokenLink) {
	// The report of a member that is not live is out of date.
	reports = slices.DeleteFunc(slices.Clone(reports), func(r raft.Report) bool { return !r.Live })
	// Estimate the uptimes. Link.Contact is how long the peer has responded without interruption, so both ends of the link have
	// been up for at least that long.
	upFor := map[string]time.Duration{}
	for _, r := range reports {
		for peer, link := range r.Links {
			upFor[r.Node] = max(upFor[r.Node], link.Contact)
			upFor[peer] = max(upFor[peer], link.Contact)
		}
	}
	for _, r := range reports {
		for _, peer := range slices.Sorted(maps.Keys(r.Links)) {
			if upFor[peer] == 0 {
				continue // No member is in contact with the peer, so the peer is down.
			}
			connecting := min(upFor[r.Node], upFor[peer]) < connectTime
			if r.Links[peer].RaftLost {
				broken = append(broken, brokenLink{r.Node, peer, "Raft", connecting})
			}
			if r.Links[peer].RouterLost {
				broken = append(broken, brokenLink{r.Node, peer, "router", connecting})
			}
		}
	}
	return broken
}

// condition describes the link for operators. A link that is still connecting also degrades the cluster, so that a rolling
// restart does not stop the next member before the restarted member has connected to all other members.
func (l brokenLink) condition() admin.Condition {
	if l.connecting {
		return admin.NotReady.Newf("node %s has not connected to the %s port of node %s yet", l.from, l.port, l.to)
	}
	return admin.LinkBroken.Newf("node %s cannot reach the %s port of node %s", l.from, l.port, l.to)
}

// largestConnected returns the size of the largest subset of nodes that all reach each other. The search takes exponential time,
// which is acceptable because a cluster has at most seven members, not counting members that are leaving.
func largestConnected(nodes []string, broken []brokenLink) int {
	without := func(node string) []string {
		return slices.DeleteFunc(slices.Clone(nodes), func(n string) bool { return n == node })
	}
	for _, l := range broken {
		if slices.Contains(nodes, l.from) && slices.Contains(nodes, l.to) {
			// The subset can contain only one end of a broken link, so try leaving out each end.
			return max(largestConnected(without(l.from), broken), largestConnected(without(l.to), broken))
		}
	}
	return len(nodes)
}
