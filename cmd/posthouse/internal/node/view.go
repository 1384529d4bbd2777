package node

import (
	"fmt"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/config"
	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/meta"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// What the API shows of the waypoint's own types.

func groupView(g waypoint.Group) admin.Group {
	out := admin.Group{ID: g.ID, Name: groupName(g.ID), Leader: g.Status.LeaderNode, Term: g.Status.Term, Applied: g.Status.Applied, Commit: g.Status.CommitIndex, LogBytes: g.Status.LogBytes}
	last := g.Status.CommitIndex
	for _, r := range g.Reports {
		if r.Node == g.Status.LeaderNode && r.Live {
			last = max(last, r.LastIndex)
		}
	}
	for _, r := range g.Reports {
		out.Replicas = append(out.Replicas, admin.Replica{Node: r.Node, Voter: r.Voter, Live: r.Live, Applied: r.Applied, Lag: last - min(last, r.LastIndex)})
	}
	return out
}

func groupName(id uint32) string {
	if id == rpc.MetaGroup {
		return "meta"
	}
	return fmt.Sprintf("shard %d", id)
}

// liveReport is the newest that a node has told about itself.
func liveReport(groups []waypoint.Group, node string) (raft.Report, bool) {
	for _, g := range groups {
		for _, r := range g.Reports {
			if r.Node == node && (r.Live || r.Self) {
				return r, true
			}
		}
	}
	return raft.Report{}, false
}

func subscriptionView(i *meta.Info) admin.Subscription {
	s := admin.Subscription{
		ID: i.ID, Name: i.Name, Owner: i.Owner, Address: i.Address, Selector: i.Selector, State: i.State, Shard: i.Shard, Generation: i.Generation,
		Created: time.UnixMilli(i.Created).UTC(), Limits: limitsView(i.Limits), AttachedNode: i.Router, Error: i.StatsError, BlockedReasons: whyView(i),
		AutoCreated: i.AutoCreated, Reason: i.Reason, Deleted: timeOf(i.Deleted), DeletedUntil: timeOf(i.DeletedUntil),
	}
	if i.Missed != (rpc.PartitionLoss{}) {
		s.PartitionLoss = &admin.PartitionLoss{AtMost: i.Missed.AtMost, Unreported: i.Missed.AtMost - min(i.Missed.AtMost, i.Heard.AtMost), PendingNodes: i.Missed.Unknown}
	}
	if i.Router == "" && !i.Kept && i.State == meta.Active.String() {
		s.DetachedSince = timeOf(i.Left)
	}
	if x := i.Stats; x != nil {
		s.Messages, s.Bytes, s.InFlight, s.Enqueued, s.Acknowledged, s.Dropped = x.Messages, x.Bytes, x.InFlight, x.Stored, x.Acked, x.Dropped
		s.Causes, s.Unreported, s.PinnedBytes, s.Head = x.Causes, x.Unreported, x.Pinned, x.Head
		if i.Kept {
			s.Queue, s.Consumers = true, x.Links
		}
		if x.SuspendCause != "" {
			s.Overflowing = &admin.OverflowState{Cause: x.SuspendCause, Since: time.UnixMilli(x.SuspendedAt).UTC(), Dropped: x.Skipped}
		}
		addOutlook(&s, x)
		if x.Messages > 0 {
			s.OldestAge = (time.Duration(x.OldestMs) * time.Millisecond).String()
		}
	}
	return s
}

func limitsView(l model.Limits) admin.Limits {
	out := admin.Limits{MaxMessages: bounded(l.MaxMessages), MaxBytes: bounded(l.MaxBytes), MaxAge: durationView(l.MaxAgeMS), MaxInFlight: bounded(l.MaxInFlight),
		MaxDeliveries: bounded(l.MaxDeliveries), AckTimeout: durationView(l.AckTimeoutMS), ExpiresAfter: durationView(l.ExpiresAfterMS)}
	if l.Overflow != model.OverflowUnset {
		out.Overflow = l.Overflow.String()
	}
	return out
}

// durationView is a limit in milliseconds as text, empty for none.
func durationView(limit uint64) string {
	if ms := bounded(limit); ms != 0 {
		return config.FormatDuration(time.Duration(ms) * time.Millisecond)
	}
	return ""
}

// bounded is a limit, 0 for none.
func bounded(n uint64) int64 {
	if n == model.Unlimited {
		return 0
	}
	return int64(n)
}

// limitsOf reads the limits of a request.
func limitsOf(l admin.Limits) (model.Limits, error) {
	var out model.Limits
	for _, f := range []struct {
		name string
		n    int64
		to   *uint64
	}{{"maxMessages", l.MaxMessages, &out.MaxMessages}, {"maxBytes", l.MaxBytes, &out.MaxBytes}, {"maxInFlight", l.MaxInFlight, &out.MaxInFlight}, {"maxDeliveries", l.MaxDeliveries, &out.MaxDeliveries}} {
		if f.n < 0 && f.n != admin.NoLimit {
			return out, badRequest("limits.%s: %d is no limit; it is 1 or more", f.name, f.n)
		}
		*f.to = uint64(f.n) // NoLimit is peer.Unlimited
	}
	for _, f := range []struct {
		name, text string
		to         *uint64
	}{{"maxAge", l.MaxAge, &out.MaxAgeMS}, {"ackTimeout", l.AckTimeout, &out.AckTimeoutMS}, {"expiresAfter", l.ExpiresAfter, &out.ExpiresAfterMS}} {
		switch f.text {
		case "":
			continue
		case admin.NoLimitText:
			*f.to = model.Unlimited
			continue
		}
		d, err := model.ParseDuration(f.text)
		if err != nil {
			return out, badRequest("limits.%s: %v", f.name, err)
		}
		if d < time.Millisecond {
			return out, badRequest("limits.%s: %s is no limit; it is 1ms or more", f.name, f.text)
		}
		*f.to = uint64(d.Milliseconds())
	}
	if l.Overflow != "" {
		overflow, err := model.ParseOverflow(l.Overflow)
		if err != nil {
			return out, badRequest("limits.overflow: %v", err)
		}
		out.Overflow = overflow
	}
	return out, nil
}
