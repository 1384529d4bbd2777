package inspect

import (
	"cmp"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// groupPeriod is the period within which drops with the same cause are listed as one group. Listing each drop extent (a run of
// consecutive drops) separately would give an operator too many lines to read.
const groupPeriod = 10 * time.Minute

// ListDrops summarizes a subscription's drop log, which records the messages that the subscription has dropped. The result has
// the latest rpc.MaxDropGroups groups, oldest first, and the total of all groups.
func (r *Reader) ListDrops(cur *shard.Cursor, filter *pb.DropFilter) *pb.ListDropsResponse {
	drops := message.NewDrops(r.machine, r.clock, cur, filter)
	groups := groupExtents(drops)
	// Extents that were removed to shrink the drop log remain only as one sum per cause. List each sum as a group.
	for _, f := range drops.Folded {
		if drops.Selects(f.Cause, f.First, f.Last) {
			groups = append(groups, &pb.DropGroup{
				Cause: f.Cause.String(), First: f.First, Last: f.Last, From: f.From, Through: f.Through,
				Messages: f.Totals.Messages, Bytes: f.Totals.Bytes, Redelivered: f.Redelivered, Moved: f.Moved, TotalsOnly: true,
			})
		}
	}
	slices.SortFunc(groups, func(a, b *pb.DropGroup) int {
		return cmp.Or(cmp.Compare(a.First, b.First), cmp.Compare(a.From, b.From))
	})
	total := new(pb.DropGroup)
	for _, g := range groups {
		g.First = r.clock.Timeline().Wall(g.First)
		g.Last = r.clock.Timeline().Wall(g.Last)
		addGroup(total, g)
	}
	omitted := max(len(groups)-rpc.MaxDropGroups, 0)
	return &pb.ListDropsResponse{Groups: groups[omitted:], Omitted: uint64(omitted), Total: total}
}

// groupExtents sums up the extents that match the filter, by cause and period. The times in the result are on the Raft group's
// clock (elapsed time), and the caller converts them to wall-clock times.
func groupExtents(drops *message.Drops) (groups []*pb.DropGroup) {
	type key struct {
		cause  model.Cause
		period int64
	}
	byKey := map[key]*pb.DropGroup{}
	for extent := range drops.Extents {
		if !drops.Selects(extent.Cause, extent.First, extent.Last) {
			continue
		}
		size := extent.Totals()
		part := pb.DropGroup{
			First: extent.First, Last: extent.Last, From: extent.From, Through: extent.Through,
			Messages: size.Messages, Bytes: size.Bytes,
		}
		switch {
		case drops.IsRetained(&extent):
			part.Recoverable = size.Messages
			part.RecoverableBytes = size.Bytes
		case extent.State == shard.DropRedelivered:
			part.Redelivered = size.Messages
		case extent.State == shard.DropMoved:
			part.Moved = size.Messages
		}
		k := key{extent.Cause, extent.First / groupPeriod.Milliseconds()}
		if byKey[k] == nil {
			byKey[k] = &pb.DropGroup{Cause: extent.Cause.String()}
			groups = append(groups, byKey[k])
		}
		addGroup(byKey[k], &part)
	}
	return groups
}

func addGroup(sum, part *pb.DropGroup) {
	if sum.Messages == 0 {
		sum.First = part.First
		sum.From = part.From
	}
	sum.First = min(sum.First, part.First)
	sum.Last = max(sum.Last, part.Last)
	sum.From = min(sum.From, part.From)
	sum.Through = max(sum.Through, part.Through)
	sum.Messages += part.Messages
	sum.Bytes += part.Bytes
	sum.Recoverable += part.Recoverable
	sum.RecoverableBytes += part.RecoverableBytes
	sum.Redelivered += part.Redelivered
	sum.Moved += part.Moved
}
