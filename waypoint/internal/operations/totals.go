package operations

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// This file has the accounts of disk use and of losses. Each shard returns its totals and its first rows, so a response does not
// grow with the number of subscriptions.

const defaultRows, maxRows = 20, 500

func rowLimit(requested uint64) int { return int(min(cmp.Or(requested, defaultRows), maxRows)) }

// DiskUse lists who keeps the most bytes on disk. The result has no Volumes.
func (a *Admin) DiskUse(ctx context.Context, req admin.DiskUseRequest) (use admin.DiskUse, err error) {
	defer a.translate(ctx, &err)
	limit := rowLimit(req.Limit)
	use = admin.DiskUse{Backlogs: []admin.BacklogSize{}, Users: []admin.UserSize{}}
	users := map[string]uint64{}
	use.Incomplete, err = callShards(ctx, a, &pb.DiskUseRequest{Limit: uint32(limit)}, func(part *pb.DiskUseResponse) {
		use.BacklogCount += part.Count
		use.BacklogBytes += part.Bytes
		for _, b := range part.Backlogs {
			use.Backlogs = append(use.Backlogs, admin.BacklogSize{
				BacklogName: backlogNameView(b.Name), Bytes: b.Bytes, RecoverableBytes: b.RecoverableBytes,
			})
		}
		for name, bytes := range part.Users {
			users[name] += bytes
		}
	})
	for _, name := range slices.Sorted(maps.Keys(users)) {
		use.Users = append(use.Users, admin.UserSize{Name: name, Bytes: users[name]})
	}
	use.Backlogs = highest(use.Backlogs, limit, func(b admin.BacklogSize) uint64 { return b.Bytes })
	use.Users = highest(use.Users, limit, func(u admin.UserSize) uint64 { return u.Bytes })
	return use, err
}

// Losses sums up the drops of all subscriptions.
func (a *Admin) Losses(ctx context.Context, req admin.LossesRequest) (admin.Losses, error) {
	return a.losses(ctx, req, new(pb.LossesRequest))
}

// Losses sums up the drops of the visible subscriptions. As for Admin.Drops, the user needs the receive permission.
func (v OwnerView) Losses(ctx context.Context, req admin.LossesRequest) (admin.Losses, error) {
	return v.admin.losses(ctx, req, &pb.LossesRequest{Viewer: &v.user.User, ViewerPatterns: v.user.Patterns(auth.Receive)})
}

// losses completes query from req, and sends it to the shards.
func (a *Admin) losses(ctx context.Context, req admin.LossesRequest, query *pb.LossesRequest) (losses admin.Losses, err error) {
	defer a.translate(ctx, &err)
	if query.Filter, err = dropFilter(req.DropFilter); err != nil {
		return losses, err
	}
	if !utf8.ValidString(req.Owner) {
		return losses, invalidf("owner: %.200q is not a user name; see `posthouse user ls`", req.Owner)
	}
	limit := rowLimit(req.Limit)
	query.Owner, query.Limit = req.Owner, uint32(limit)
	losses = admin.Losses{Causes: []admin.DropGroup{}, Rows: []admin.Loss{}}
	causes := map[string]*pb.DropGroup{}
	var count uint64
	losses.Incomplete, err = callShards(ctx, a, query, func(part *pb.LossesResponse) {
		count += part.Count
		for _, row := range part.Rows {
			losses.Rows = append(losses.Rows, admin.Loss{BacklogName: backlogNameView(row.Name), DropGroup: dropGroupView(row.Drops)})
		}
		for _, sum := range part.Causes {
			causes[sum.Cause] = cmp.Or(causes[sum.Cause], &pb.DropGroup{Cause: sum.Cause})
			causes[sum.Cause].Add(sum)
		}
	})
	for _, cause := range slices.Sorted(maps.Keys(causes)) {
		sum := dropGroupView(causes[cause])
		sum.From, sum.Through = 0, 0 // each shard has its own sequence numbers
		losses.Causes = append(losses.Causes, sum)
	}
	missing := func(g admin.DropGroup) uint64 { return g.Recoverable.Messages + g.Erased() }
	losses.Causes = highest(losses.Causes, len(causes), missing)
	losses.Rows = highest(losses.Rows, limit, func(row admin.Loss) uint64 { return missing(row.DropGroup) })
	losses.Omitted = count - uint64(len(losses.Rows))
	return losses, err
}

// highest sorts rows by descending score, and returns at most limit of them.
func highest[Row any](rows []Row, limit int, score func(Row) uint64) []Row {
	slices.SortStableFunc(rows, func(x, y Row) int { return cmp.Compare(score(y), score(x)) })
	return rows[:min(len(rows), limit)]
}

func backlogNameView(n *pb.BacklogName) admin.BacklogName {
	view := admin.BacklogName{ID: n.Sub, Name: n.Name, Owner: n.Owner, Type: "subscription", Deleted: n.Removed}
	switch n.Owner {
	case model.QueueOwner:
		view.Type = "queue"
	case model.RetentionOwner:
		view.Type = "history"
	}
	return view
}

// callShards sends req to the leaders of all shards at once, and passes their responses to add, in the order of the shards. It
// returns a description of each shard that did not answer.
func callShards[Resp proto.Message](ctx context.Context, a *Admin, req proto.Message, add func(Resp)) (failures []string, err error) {
	ctx, cancel := context.WithTimeout(ctx, electionWait)
	defer cancel()
	_, slots, err := a.policyAndSlots(ctx)
	if err != nil {
		return nil, err
	}
	responses := make([]Resp, slices.Max(slots[:]))
	errs := make([]error, len(responses))
	var calls sync.WaitGroup
	for i := range responses {
		calls.Go(func() { responses[i], errs[i] = rpc.Call[Resp](ctx, a.cfg.Leaders, uint32(i+1), req) })
	}
	calls.Wait()
	for i, response := range responses {
		if errs[i] != nil {
			failures = append(failures, fmt.Sprintf("shard %d is missing from the figures: %v; see `posthouse cluster status`", i+1, errs[i]))
		} else {
			add(response)
		}
	}
	return failures, nil
}
