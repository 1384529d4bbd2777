package inspect

import (
	"cmp"
	"maps"
	"slices"
	"sort"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// maxUsers bounds the users in a DiskUseResponse, so that it fits into a packet. A user's bytes are added up over the shards, so
// the response cannot end after the request's limit.
const maxUsers = 10_000

// DiskUse returns the backlogs and histories that keep the most bytes on disk, and the bytes of each user.
func (r *Reader) DiskUse(req *pb.DiskUseRequest) *pb.DiskUseResponse {
	response := new(pb.DiskUseResponse)
	largest := ranking[shard.DiskUse]{limit: int(req.Limit)}
	users := r.machine.EachDiskUse(func(use shard.DiskUse) {
		response.Count++
		response.Bytes += use.Bytes()
		largest.add(use, use.Bytes())
	})
	for _, entry := range largest.entries {
		use := &entry.value
		response.Backlogs = append(response.Backlogs, &pb.DiskUseResponse_Backlog{
			Name: backlogName(use.Identity), Bytes: use.Bytes(), RecoverableBytes: use.Recoverable,
		})
	}
	if len(users) > maxUsers {
		names := slices.SortedFunc(maps.Keys(users), func(a, b string) int { return cmp.Compare(users[b], users[a]) })
		for _, name := range names[maxUsers:] {
			delete(users, name)
		}
	}
	response.Users = users
	return response
}

// Losses sums up the drop logs of all subscriptions by cause, and returns the subscriptions that miss the most messages.
func (r *Reader) Losses(req *pb.LossesRequest) *pb.LossesResponse {
	type row struct {
		shard.Identity
		cause model.Cause
	}
	response := new(pb.LossesResponse)
	worst := ranking[row]{limit: int(req.Limit)}
	var totals [model.NumCauses]pb.DropGroup
	var sums [model.NumCauses]struct{ dropped, missing uint64 } // of one subscription
	// A full snapshot of each cursor would be too slow. drops reads only the limits, so one cursor can stand in for all.
	var standIn shard.Cursor
	drops := message.NewDrops(r.machine, r.clock, &standIn, req.Filter)
	r.machine.EachDropLog(func(log *shard.LoggedDrops) {
		if !isRequested(log, req) {
			return
		}
		standIn.Limits = log.Limits
		clear(sums[:])
		for cause, part := range selectDrops(drops, log.Extents, log.Folded) {
			if cause == model.CauseRequeued && len(req.Filter.GetCauses()) == 0 {
				continue // the letter has returned to its source, whose log already has it as dead-lettered
			}
			totals[cause].Add(part)
			sums[cause].dropped += part.Messages
			sums[cause].missing += part.Messages - part.Redelivered - part.Moved
		}
		for cause, sum := range &sums {
			if sum.dropped > 0 {
				response.Count++
				worst.add(row{log.Identity, model.Cause(cause)}, sum.missing)
			}
		}
	})
	for cause := range totals {
		if total := &totals[cause]; total.Messages > 0 {
			total.Cause = model.Cause(cause).String()
			total.First = r.clock.Timeline().Wall(total.First)
			total.Last = r.clock.Timeline().Wall(total.Last)
			response.Causes = append(response.Causes, total)
		}
	}
	filter := proto.CloneOf(cmp.Or(req.Filter, new(pb.DropFilter)))
	for _, entry := range worst.entries {
		if cur, ok := r.machine.Cursor(entry.value.Sub); ok {
			filter.Causes = []uint32{uint32(entry.value.cause)}
			sum := r.ListDrops(&cur, filter).Total
			sum.Cause = entry.value.cause.String()
			response.Rows = append(response.Rows, &pb.LossesResponse_Row{Name: backlogName(entry.value.Identity), Drops: sum})
		}
	}
	return response
}

// isRequested reports whether req selects a subscription, and its viewer may see that subscription.
func isRequested(log *shard.LoggedDrops, req *pb.LossesRequest) bool {
	switch {
	case req.Owner != "" && log.Owner != req.Owner:
		return false
	case req.Viewer == nil:
		return true
	case log.Owner != model.QueueOwner && log.Owner != *req.Viewer:
		return false
	}
	// This is the test of auth.Permissions.Check.
	return model.EveryElement(log.Address, func(address string) bool {
		matches := func(pattern string) bool { return model.Match(pattern, address) }
		return model.IsUnbound(address) || slices.ContainsFunc(req.ViewerPatterns, matches)
	})
}

func backlogName(id shard.Identity) *pb.BacklogName {
	return &pb.BacklogName{Sub: id.Sub, Name: id.Name, Owner: id.Owner, Removed: id.Removed}
}

// ranking keeps the values with the highest scores, in memory proportional to limit. On a tie, the earlier value wins.
type ranking[T any] struct {
	limit   int
	entries []ranked[T] // highest first
}

type ranked[T any] struct {
	value T
	score uint64
}

func (r *ranking[T]) add(value T, score uint64) {
	at := sort.Search(len(r.entries), func(i int) bool { return r.entries[i].score < score })
	if at < r.limit {
		r.entries = slices.Insert(r.entries[:min(len(r.entries), r.limit-1)], at, ranked[T]{value, score})
	}
}
