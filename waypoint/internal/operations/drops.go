package operations

import (
	"cmp"
	"context"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Drops summarizes a subscription's drop log, the record of which messages the subscription has dropped, when and why. A caller
// without the role monitor needs the receive permission on the subscription's address.
func (a *Admin) Drops(ctx context.Context, caller *auth.Permissions, req admin.DropsRequest) (drops admin.Drops, err error) {
	defer a.translate(ctx, &err)
	filter, err := dropFilter(req.DropFilter)
	if err != nil {
		return drops, err
	}
	s, err := a.find(ctx, metaRef(req.SubscriptionRef))
	if err != nil {
		return drops, err
	}
	if denial := caller.Check(auth.Receive, s.Address); denial != nil && caller.Level < auth.Monitor {
		return drops, admin.Errorf(admin.ErrForbidden, "%v", denial)
	}
	resp, err := rpc.Call[*pb.ListDropsResponse](ctx, a.cfg.Leaders, s.Shard, &pb.ListDropsRequest{Sub: s.ID, Filter: filter})
	if err != nil {
		return drops, err
	}
	total := dropGroupView(cmp.Or(resp.Total, new(pb.DropGroup)))
	drops = admin.Drops{Groups: []admin.DropGroup{}, Omitted: resp.Omitted, Total: total, Shortage: resp.Shortage}
	for _, g := range resp.Groups {
		drops.Groups = append(drops.Groups, dropGroupView(g))
	}
	return drops, nil
}

func dropGroupView(g *pb.DropGroup) admin.DropGroup {
	return admin.DropGroup{
		Cause: g.Cause, First: optionalTime(g.First), Last: optionalTime(g.Last), From: g.From, Through: g.Through,
		Amount:      admin.Amount{Messages: g.Messages, Bytes: g.Bytes},
		Recoverable: admin.Amount{Messages: g.Recoverable, Bytes: g.RecoverableBytes},
		Redelivered: g.Redelivered, Moved: g.Moved, TotalsOnly: g.TotalsOnly, UpperBound: g.UpperBound, ReplayFrom: g.ReplayFrom,
	}
}

func dropInfo(m *pb.PeekedMessage) admin.DropInfo {
	info := admin.DropInfo{Cause: m.Cause, CopyOf: m.CopyOf}
	if m.State == rpc.MessageDropped {
		info.Dropped = optionalTime(m.Since)
	}
	return info
}

// Redeliver appends copies of dropped messages that are still recoverable to the subscription's backlog, one page per call. The
// caller needs the receive permission on the subscription's address, and also the send permission unless the caller owns the
// subscription.
func (a *Admin) Redeliver(ctx context.Context, caller *auth.Permissions, req admin.RedeliverRequest) (page admin.RedeliverPage, err error) {
	defer a.translate(ctx, &err)
	filter, err := dropFilter(req.DropFilter)
	if err = cmp.Or(err, checkSelector(req.Selector)); err != nil {
		return page, err
	}
	if req.Through != 0 && req.From > req.Through {
		return page, invalidf("from: %d is after through (%d); swap them", req.From, req.Through)
	}
	s, err := a.findWithLastSeq(ctx, req.SubscriptionRef)
	if err != nil {
		return page, err
	}
	denial := caller.Check(auth.Receive, s.Address)
	if denial == nil && s.Owner != caller.User {
		// Other users consume from a queue or from another user's subscription, so adding copies there amounts to publishing.
		denial = caller.Check(auth.Send, s.Address)
	}
	if denial != nil {
		return page, admin.Errorf(admin.ErrForbidden, "%v", denial)
	}
	if err := a.checkRemovedAddresses(ctx, caller, &s); err != nil {
		return page, err
	}
	// Stop at the message that was the newest when the request began. The copies are appended after it, and may be dropped again.
	// If the range included the copies, they could be redelivered forever.
	through := min(cmp.Or(req.Through, s.LastSeq), s.LastSeq)
	if through == 0 {
		return admin.RedeliverPage{ID: s.ID}, nil // nothing was ever stored
	}
	resp, err := rpc.Call[*pb.RedeliverResponse](ctx, a.cfg.Leaders, s.Shard, &pb.RedeliverRequest{
		Sub: s.ID, From: req.From, Through: through, Filter: filter, Selector: req.Selector, LeaveRoom: req.LeaveRoom, DryRun: req.DryRun,
		CountedMessages: req.CountedMessages, CountedBytes: req.CountedBytes,
	})
	if err != nil {
		return page, err
	}
	if !req.DryRun && resp.Messages > 0 {
		a.log.Info("redelivered dropped messages", "user", caller.User, "subscription", s.Name, "address", s.Address, "messages", resp.Messages)
	}
	return admin.RedeliverPage{
		Amount: admin.Amount{Messages: resp.Messages, Bytes: resp.Bytes}, Next: resp.Next, Full: resp.Full, TooLarge: resp.TooLarge,
		Fitting: resp.Fitting, Total: resp.Total, ID: s.ID, Through: through,
		Since: formatDropTime(filter.Since), Until: formatDropTime(filter.Until),
	}, nil
}

// unrecoverable estimates how many dropped messages s cannot keep once it has dropped the given amount. That includes earlier
// drops, which are erased to make room. The estimate assumes that all these messages have the same size.
func unrecoverable(s *admin.Subscription, dropped admin.Amount) admin.Amount {
	if dropped.Messages == 0 || !s.Limits.KeepsDropped() {
		return dropped
	}
	messages, bytes := s.Recoverable.Messages+dropped.Messages, s.Recoverable.Bytes+dropped.Bytes
	excess := bytes - min(bytes, cmp.Or(s.RecoverableLimit, s.Limits.KeepDroppedBytes))
	share := float64(excess) / float64(max(bytes, 1))
	return admin.Amount{Messages: uint64(math.Ceil(share * float64(messages))), Bytes: excess}
}

// peekFilter returns the filter with which a peek selects dropped messages, or nil for a peek at the backlog.
func peekFilter(dropped bool, f admin.DropFilter) (filter *pb.DropFilter, err error) {
	if dropped {
		return dropFilter(f)
	}
	if f != (admin.DropFilter{}) {
		err = invalidf("since, until and cause select dropped messages; also pass --dropped (API: dropped=true)")
	}
	return nil, err
}

func dropFilter(f admin.DropFilter) (*pb.DropFilter, error) {
	since, sinceErr := parseDropTime("since", f.Since)
	until, untilErr := parseDropTime("until", f.Until)
	causes, causeErr := parseCauses(f.Cause)
	if until != 0 && since > until {
		return nil, invalidf("since: %.100q is after until (%.100q); swap them", f.Since, f.Until)
	}
	return &pb.DropFilter{Since: since, Until: until, Causes: causes}, cmp.Or(sinceErr, untilErr, causeErr)
}

// parseDropTime returns Unix milliseconds, or 0 for empty text.
func parseDropTime(field, text string) (int64, error) {
	if text == "" {
		return 0, nil
	}
	at, err := time.Parse(time.RFC3339, text)
	if err != nil {
		ago, err := model.ParseDuration(strings.TrimPrefix(text, "-"))
		if err != nil {
			return 0, invalidf("%s: %.100q is not a time; use one such as 2030-01-31T08:00:00Z, or a duration ago such as 2h", field, text)
		}
		at = time.Now().Add(-ago)
	}
	return max(at.UnixMilli(), 1), nil
}

// formatDropTime is the inverse of parseDropTime.
func formatDropTime(ms int64) string {
	if ms == 0 {
		return ""
	}
	return optionalTime(ms).Format(time.RFC3339Nano)
}

// parseCauses parses a comma-separated list of drop causes.
func parseCauses(text string) (causes []uint32, err error) {
	if text == "" {
		return nil, nil
	}
	var names []string
	for cause := range model.Cause(model.NumCauses) {
		names = append(names, cause.String())
	}
	for name := range strings.SplitSeq(text, ",") {
		cause := slices.Index(names, strings.TrimSpace(name))
		if cause <= 0 { // cause 0 means acknowledged, not dropped
			return nil, invalidf("cause: %.100q is not known; use %s", name, strings.Join(names[1:], ", "))
		}
		causes = append(causes, uint32(cause))
	}
	// Remove duplicates. The leader compares every drop with this list, so a caller must not be able to make the list long.
	slices.Sort(causes)
	return slices.Compact(causes), nil
}
