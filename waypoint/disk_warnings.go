package waypoint

import (
	"fmt"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// diskWarnings describes the disks that are short of space, and what that does to the shards. They do not make the
// cluster degraded, because enlarging the volumes may take a rolling restart.
func diskWarnings(roster raft.Roster, groups []Group) []string {
	warnings := slices.Concat(
		pressureWarnings(groups, rpc.LevelFull, "stopped"),
		pressureWarnings(groups, rpc.LevelLow, "throttled"),
	)
	for _, p := range roster.Nodes {
		if warning := memberDiskWarning(roster, groups, p.Name); warning != "" && !p.Leaving {
			warnings = append(warnings, warning)
		}
	}
	return warnings
}

// pressureWarnings names the shards whose disk pressure is at a level, and the voters that cause it.
func pressureWarnings(groups []Group, level rpc.Level, effect string) []string {
	var shards []uint32
	var nodes []string
	for _, g := range groups {
		reports := slices.Clone(g.Reports)
		for i, r := range reports {
			reports[i].Self = r.Node == g.Status.LeaderNode // diskPressure takes the leader's view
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
	return []string{fmt.Sprintf("publishes to %s are %s for lack of disk space on %s; enlarge the volumes, or consume or purge backlogs",
		groupNames(shards), effect, strings.Join(slices.Compact(nodes), ", "))}
}

// memberDiskWarning describes a member that has no room for what it has yet to copy, or whose disk is full. Otherwise it
// returns "". A replica that is moving there does not count, because the move reports its own obstacle.
func memberDiskWarning(roster raft.Roster, groups []Group, node string) string {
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
		return fmt.Sprintf("node %s has too little disk space to catch up in %s, and needs about %dMiB free; enlarge its volume, or run "+
			"`posthouse cluster replace %[1]s NEW=HOST`", node, groupNames(incomplete), (needed+mib-1)/mib)
	case disk.DiskLevel == storage.SpaceFull:
		return fmt.Sprintf("the disk of node %s is full, so its replicas may fall behind; free some space, or enlarge its volume", node)
	}
	return ""
}

// bytesToCopy estimates how much a replica has to grow to catch up with the others.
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
