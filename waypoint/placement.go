package waypoint

import (
	"maps"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// This file reports the placement of the shards (which members store each shard) to operators, and warns about weak layouts.
// Package raft decides the placement.

// dependsOn reports whether the node is expected to have a healthy replica of the group. A replica that is still moving to the
// node does not count, because that replica is incomplete even on a healthy node.
func dependsOn(roster raft.Roster, group uint32, node string) bool {
	isOnAllMembers := roster.Placement[group] == nil
	return (isOnAllMembers || roster.Hosts(group, node)) && !roster.IsMoveTarget(group, node)
}

func moveViews(moves []raft.Move) (views []admin.ReplicaMove) {
	for _, m := range moves {
		views = append(views, admin.ReplicaMove{Shard: m.Group, From: m.From, To: m.To, Started: m.Started, Bytes: m.Size, Blocked: m.Obstacle})
	}
	return views
}

// nodesByZone returns the names of the members that are not leaving, by zone. Members without a zone have the key "".
func nodesByZone(roster raft.Roster) map[string][]string {
	zones := map[string][]string{}
	for _, p := range roster.Nodes {
		if !p.Leaving {
			zones[p.Zone] = append(zones[p.Zone], p.Name)
		}
	}
	return zones
}

// zoneViews returns the zones. Each zone lists the groups that would have no quorum if the zone failed now.
func zoneViews(roster raft.Roster, c *admin.Cluster, broken []brokenLink) (views []admin.Zone) {
	zones := map[string][]string{}
	for _, p := range roster.Nodes {
		if p.Zone != "" {
			zones[p.Zone] = append(zones[p.Zone], p.Name)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(zones)) {
		zone := admin.Zone{Name: name, Nodes: zones[name]}
		for _, g := range c.Groups {
			var survivors []string
			for _, r := range g.Replicas {
				member, _ := c.Member(r.Node)
				isHealthyVoter := r.Voter && r.Live && !r.CatchingUp && r.Problem == "" && !r.Differs && !hasFullDisk(member)
				if isHealthyVoter && !slices.Contains(zone.Nodes, r.Node) {
					survivors = append(survivors, r.Node)
				}
			}
			if g.Leader == "" || largestConnected(survivors, broken) <= len(g.Voters)/2 {
				zone.NeededBy = append(zone.NeededBy, g.ID)
			}
		}
		views = append(views, zone)
	}
	return views
}

func hasFullDisk(m admin.Member) bool { return m.Disk == storage.SpaceFull.String() }

// zoneWarnings describes why the cluster would not survive the loss of a zone, even with all members healthy and all
// moves finished. It returns nothing if no member has a zone.
func zoneWarnings(roster raft.Roster) (warnings []admin.Condition) {
	zones := nodesByZone(roster)
	if unzoned := zones[""]; unzoned != nil {
		if len(zones) == 1 {
			return nil
		}
		c := admin.Layout.Newf("the setting zone is missing on %s", strings.Join(unzoned, ", "))
		return []admin.Condition{c.WithRemedy("set it on all members, and run `posthouse cluster rebalance`")}
	}
	names := slices.Sorted(maps.Keys(zones))
	if len(names) < 3 {
		c := admin.Layout.Newf("the members are in fewer than three zones (%s), so the loss of one zone can stop the cluster",
			strings.Join(names, ", "))
		return []admin.Condition{c.WithRemedy("move a member to another zone")}
	}
	final := roster.Final()
	for _, zone := range names {
		if hasHalf(final, MetaGroup, zone) {
			c := admin.Layout.Newf("zone %s has at least half of the members, so its loss would stop the cluster", zone)
			warnings = append(warnings, c.WithRemedy("add a member in another zone"))
			continue
		}
		shards := slices.DeleteFunc(slices.Sorted(maps.Keys(final.Placement)), func(id uint32) bool { return !hasHalf(final, id, zone) })
		if len(shards) > 0 {
			c := admin.Layout.Newf("the loss of zone %s would stop %s", zone, groupNames(shards))
			warnings = append(warnings, c.WithRemedy("`posthouse cluster rebalance` spreads the replicas over the zones"))
		}
	}
	return warnings
}

// surplusWarnings reports the shards that have more voters than their placement lists, although no replica is moving. This
// happens because a new cluster starts with every shard on every member, and then removes the surplus replicas.
func surplusWarnings(roster raft.Roster, groups []admin.Group) []admin.Condition {
	var shards []uint32
	for _, g := range groups {
		isMoving := slices.ContainsFunc(roster.Moving, func(m raft.RosterMove) bool { return m.Group == g.ID })
		if g.Placement != nil && len(g.Voters) > len(g.Placement) && !isMoving {
			shards = append(shards, g.ID)
		}
	}
	if shards == nil {
		return nil
	}
	c := admin.Layout.Newf("the cluster is still removing surplus replicas of %s", groupNames(shards))
	return []admin.Condition{c.WithRemedy("it finishes by itself")}
}

// hasHalf reports whether at least half of the nodes that host a group are in the zone.
func hasHalf(roster raft.Roster, group uint32, zone string) bool {
	hosts, inZone := countHosts(roster, group, func(p raft.Peer) bool { return p.Zone == zone })
	return 2*len(inZone) >= hosts
}

// countHosts returns the number of nodes that host a group, and the names of the hosts for which match is true.
func countHosts(roster raft.Roster, group uint32, match func(raft.Peer) bool) (hosts int, matching []string) {
	for _, p := range roster.Nodes {
		if !roster.Hosts(group, p.Name) {
			continue
		}
		hosts++
		if match(p) {
			matching = append(matching, p.Name)
		}
	}
	return hosts, matching
}

// toleratedAfterMoves returns how many more members can fail once all moves and removals have finished.
func toleratedAfterMoves(roster raft.Roster, broken []brokenLink, isHealthy func(raft.Peer) bool) int {
	final := roster.Final()
	tolerated := len(final.Nodes)
	for _, group := range append(slices.Collect(maps.Keys(final.Placement)), MetaGroup) {
		voters, healthy := countHosts(final, group, isHealthy)
		tolerated = min(tolerated, failuresTolerated(largestConnected(healthy, broken), voters))
	}
	return tolerated
}

// replicasWarnings warns if a node's setting cluster.replicas differs from the cluster's value. Changing the setting has no
// effect on an existing cluster.
func replicasWarnings(roster raft.Roster, configured map[string]int) []admin.Condition {
	for _, p := range roster.Nodes {
		if n := configured[p.Name]; n != 0 && n != roster.Replicas {
			c := admin.Configuration.Newf("node %s has cluster.replicas %d, which applies only to a new cluster", p.Name, n)
			c.Node = p.Name
			return []admin.Condition{
				c.WithRemedy("run `posthouse cluster rebalance --replicas %d` to apply it, or set it to the cluster's %d", n, roster.Replicas),
			}
		}
	}
	return nil
}
