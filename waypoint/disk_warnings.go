package waypoint

import (
	"slices"
	"strings"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

const remedyOneFullDisk = "free space or enlarge it, for which you may restart this node but no other"

// diskConditions returns the conditions for disks that are low on space, and for the shards whose publishes are therefore stopped
// or throttled.
func diskConditions(roster raft.Roster, groups []Group) []admin.Condition {
	stopped := pressureConditions(groups, rpc.LevelFull, admin.CannotStore, "stopped")
	conditions := slices.Concat(stopped, pressureConditions(groups, rpc.LevelLow, admin.DiskLow, "throttled"))
	for _, p := range roster.Nodes {
		if !p.Leaving {
			warnings := memberDiskWarnings(roster, groups, p.Name, len(stopped) == 0)
			conditions = append(conditions, admin.AboutNode(p.Name, warnings...)...)
		}
	}
	return conditions
}

// pressureConditions returns a condition that names the shards whose disk pressure (the severity of the disk shortage) equals
// level, and the voters that cause the pressure. It returns nil if there are no such shards.
func pressureConditions(groups []Group, level rpc.Level, kind admin.ConditionKind, effect string) []admin.Condition {
	var shards []uint32
	var nodes []string
	for _, g := range groups {
		reports := slices.Clone(g.Reports)
		for i, r := range reports {
			// diskPressure expects the reports as the leader sees them, with Self set on the leader's report.
			reports[i].Self = r.Node == g.Status.LeaderNode
		}
		if g.ID == MetaGroup || diskPressure(reports).Level != level {
			continue
		}
		shards = append(shards, g.ID)
		for _, r := range reports {
			if r.Live && r.Voter && diskLevel(r.DiskLevel) >= level {
				nodes = append(nodes, r.Node)
			}
		}
	}
	if shards == nil {
		return nil
	}
	slices.Sort(nodes)
	return []admin.Condition{kind.Newf("publishes to %s are %s for lack of disk space on %s",
		groupNames(shards), effect, strings.Join(slices.Compact(nodes), ", "))}
}

// memberDiskWarnings returns a condition if a member has no room for the data that its replicas have yet to copy, or if the
// member's disk is low on space. A replica that is moving to the member does not count, because the move itself reports why it is
// blocked. canStore is false if full disks have stopped the publishes to some shard.
func memberDiskWarnings(roster raft.Roster, groups []Group, node string, canStore bool) []admin.Condition {
	var disk raft.Report
	var incomplete []uint32
	var missing int64
	for _, g := range groups {
		i := slices.IndexFunc(g.Reports, func(r raft.Report) bool { return r.Node == node && r.Live })
		if i < 0 {
			continue
		}
		disk = g.Reports[i]
		if bytes := bytesToCopy(g, g.Reports[i]); bytes > 0 && dependsOn(roster, g.ID, node) {
			incomplete = append(incomplete, g.ID)
			missing += bytes
		}
	}
	needed := missing + disk.DiskLow
	lacksRoom := disk.DiskTotal > 0 && disk.DiskFree < needed
	switch {
	case missing > 0 && lacksRoom:
		const mib = 1 << 20
		c := admin.DiskLow.Newf("node %s has too little disk space to catch up in %s, and needs about %dMiB free",
			node, groupNames(incomplete), (needed+mib-1)/mib)
		return []admin.Condition{c.WithRemedy("enlarge its volume, or run `posthouse cluster replace %s NEW=HOST`", node)}
	case disk.DiskLevel == storage.SpaceFull && canStore:
		// Publishing still works, but could stop if another member stopped. NotReady marks the cluster as degraded, which tells
		// operators not to stop one. Once publishing has stopped anyway, the next case gives only a warning, so that operators
		// can restart nodes to enlarge the volumes.
		c := admin.NotReady.Newf("the disk of node %s is full, so it cannot take over from a member that fails", node)
		return []admin.Condition{c.WithRemedy("%s", remedyOneFullDisk)}
	case disk.DiskLevel == storage.SpaceFull:
		c := admin.DiskLow.Newf("the disk of node %s is full, so its replicas may fall behind", node)
		return []admin.Condition{c.WithRemedy("free some space, or enlarge its volume")}
	case disk.DiskLevel > storage.SpaceOK:
		return []admin.Condition{admin.DiskLow.Newf("the disk of node %s is running out of space", node)}
	}
	return nil
}

// bytesToCopy estimates how much a replica has to grow to catch up with the group's other replicas.
func bytesToCopy(g Group, replica raft.Report) (bytes int64) {
	if replica.CaughtUp {
		return 0
	}
	for _, other := range g.Reports {
		if other.Live && other.Applied > replica.Applied {
			bytes = max(bytes, other.Size-replica.Size-replica.Transfer.Received)
		}
	}
	return bytes
}
