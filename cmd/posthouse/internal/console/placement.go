package console

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// placementRow is one Raft group in the overview's placement table.
type placementRow struct {
	admin.Group
	Cells []placementCell // one for each member
}

// placementCell describes a member's replica of a Raft group. The zero value means that the member has no replica.
type placementCell struct {
	Text string
	Tone string // a CSS class
}

// moveRow is a replica that is moving to another member. Copied and Total give the progress of the snapshot transfer, in bytes.
// Total is 0 unless a snapshot is being copied.
type moveRow struct {
	admin.ReplicaMove
	Copied, Total int64
}

// placementRows returns the placement table, or nil if every member stores every shard.
func placementRows(c admin.Cluster) (rows []placementRow) {
	if !c.HasPlacement() {
		return nil
	}
	for _, g := range c.Groups {
		row := placementRow{Group: g}
		for _, m := range c.Nodes {
			row.Cells = append(row.Cells, cellOf(g, m.Name))
		}
		rows = append(rows, row)
	}
	return rows
}

func cellOf(g admin.Group, node string) placementCell {
	r, live := g.LiveReplica(node)
	votes := slices.Contains(g.Voters, node)
	switch {
	case !votes && !g.PlacedOn(node):
		return placementCell{}
	case r.Problem != "":
		return placementCell{"damaged", "bad"}
	case g.Leader == node:
		return placementCell{"leader", "good"}
	case !g.PlacedOn(node):
		return placementCell{"leaving", "warn"}
	case votes && !live:
		return placementCell{"down", "bad"}
	case !r.Voter:
		return placementCell{"joining", "warn"}
	case r.CatchingUp:
		return placementCell{"behind", "warn"}
	}
	return placementCell{"voter", "quiet"}
}

func moveRows(c admin.Cluster) (rows []moveRow) {
	for _, m := range c.Moves {
		g, _ := c.Group(m.Shard)
		r, _ := g.LiveReplica(m.To)
		rows = append(rows, moveRow{m, r.CopiedBytes, r.TotalBytes})
	}
	return rows
}
