package inspect

import (
	"cmp"
	"iter"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/replay"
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
	replayFrom := replay.Hint(r.machine, cur)
	type key struct {
		cause      model.Cause
		period     int64
		totalsOnly bool
	}
	byKey := map[key]*pb.DropGroup{}
	var groups []*pb.DropGroup
	for cause, part := range selectDrops(drops, drops.Extents, drops.Folded) {
		hasErased := part.Messages > part.Recoverable+part.Redelivered+part.Moved
		// A seek does not replay messages whose TTL has expired.
		if hasErased && cause != model.CauseExpired {
			part.ReplayFrom = replayFrom(part.From, part.Through)
		}
		k := key{cause, part.First / groupPeriod.Milliseconds(), part.TotalsOnly}
		if byKey[k] == nil {
			byKey[k] = &pb.DropGroup{Cause: cause.String(), TotalsOnly: part.TotalsOnly}
			groups = append(groups, byKey[k])
		}
		byKey[k].Add(part)
	}
	slices.SortFunc(groups, func(a, b *pb.DropGroup) int {
		return cmp.Or(cmp.Compare(a.First, b.First), cmp.Compare(a.From, b.From))
	})
	total := new(pb.DropGroup)
	for _, g := range groups {
		g.First = r.clock.Timeline().Wall(g.First)
		g.Last = r.clock.Timeline().Wall(g.Last)
		total.Add(g)
	}
	omitted := max(len(groups)-rpc.MaxDropGroups, 0)
	return &pb.ListDropsResponse{Groups: groups[omitted:], Omitted: uint64(omitted), Total: total}
}

// selectDrops yields the extents and the sums of removed extents that the filter of drops selects. Each group is valid only until
// the next one is yielded. Its times are on the Raft group's clock (elapsed time), and the caller converts them to wall-clock
// times.
func selectDrops(drops *message.Drops, extents iter.Seq[shard.DropExtent], folded []shard.FoldedDrops) iter.Seq2[model.Cause, *pb.DropGroup] {
	return func(yield func(model.Cause, *pb.DropGroup) bool) {
		var part pb.DropGroup
		for extent := range extents {
			size := extent.Totals()
			part = pb.DropGroup{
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
			if drops.Selects(extent.Cause, extent.First, extent.Last) && !yield(extent.Cause, &part) {
				return
			}
		}
		for _, f := range folded {
			part = pb.DropGroup{
				First: f.First, Last: f.Last, From: f.From, Through: f.Through,
				Messages: f.Totals.Messages, Bytes: f.Totals.Bytes, Redelivered: f.Redelivered, Moved: f.Moved, TotalsOnly: !f.IsReplayed(),
			}
			part.UpperBound = !drops.Selects(f.Cause, f.First, f.First) || !drops.Selects(f.Cause, f.Last, f.Last)
			if part.Messages > 0 && drops.Selects(f.Cause, f.First, f.Last) && !yield(f.Cause, &part) {
				return
			}
		}
	}
}
