package ingest

import (
	"cmp"
	"math"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/disk"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/pressure"
	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// decide admits or refuses one publish, and returns the operation for the command. If the publish is to be stored, decide also
// predicts the message's position in each feed, which is a message log that subscriptions read (see project). nodeRefusal is set
// if the node's disk or memory is full.
//
// A publish gets the first result that applies, so the order of the checks matters. In particular, a duplicate is acknowledged
// before any limit can refuse it, and a publish of a committed transaction (p.decided) is never refused for lack of space.
func (in *Ingest) decide(b *batch.Batch, p *publish, lastSeq *uint64, nodeRefusal *pb.Refusal) shard.StreamPublish {
	item := &p.item
	op := shard.StreamPublish{Address: item.Address, Payload: item.Payload, Upload: item.Upload, TailSize: item.TailSize}
	if p.stream != nil {
		op.Stream = p.stream.id
		op.Number = item.StreamSeq
	}
	if item.Canceled {
		// The router has withdrawn the publish. An operation is still needed, because the state machine accepts only consecutive
		// stream numbers.
		op.Decision = shard.DecisionVoid
		op.Payload = nil
		return op
	}
	if p.deferred || p.followsDeferredBrokerMessage() {
		// Defer the publish: refuse it for now, so that the router resends it later. Once a publish is deferred, the publisher's
		// later publishes are deferred too, because they must not overtake it (G3).
		p.refuse(&op, work.DeferredRefusal(in.cooldowns.Remaining(item)))
		return op
	}
	if p.denied {
		op.Decision = shard.DecisionRefuse
		op.Payload = nil
		op.Refusal = unauthorizedRefusal()
		return op
	}
	if p.isForwarded() && isNotice(item) {
		return in.decideNotice(p, lastSeq, nodeRefusal)
	}
	targetSub, refusal := in.resolveTarget(b, p)
	if refusal == nil && rpc.IsMoved(item.User) {
		// A moved message is a dead letter or a requeued message.
		refusal = in.checkMovedSize(p, targetSub)
	}
	op.FilteredFeeds = p.filteredFeeds()
	duplicate := item.Key != nil && in.checkDuplicate(b, p, &op)
	if p.isForwarded() && refusal == nil {
		duplicate, refusal = in.checkOrigin(p, &op)
	}
	var tooLarge *pb.Refusal
	if !duplicate && !p.decided {
		tooLarge = in.checkSize(p, p.into, targetSub)
	}
	switch {
	case !p.decided && ((item.ToQueue && in.queueOn(p.feed) == 0) || (item.NoLease && !p.feed.hasSubscription())):
		// Refuse the message, because answering "no subscribers" could lose it (G1). There are two cases:
		//   - The router has sent the message to a queue that no longer exists.
		//   - The router has no lease from the meta group, so its policy may be outdated, and it may have chosen the wrong shard.
		//     This shard has no subscription on the address, but another shard may have one.
		refusal = removedRefusal()
	case refusal != nil && len(p.into) == 0:
		// Keep the refusal. Without this case, the next case would answer "no subscribers" for a message whose target
		// subscription is gone.
	case len(p.into) == 0 && !duplicate:
		op.Decision = shard.DecisionNoSubscribers
	case duplicate:
		// The message is stored already, so acknowledge it even if the node or the target subscription has become full since.
		op.Decision = shard.DecisionDuplicate
		refusal = nil
	case p.decided:
		// The transaction has committed, so the message is stored whatever the limits are now.
	case op.Key != nil && in.hasLaterMessage(p.into, op.Key):
		// A later message of the producer is stored, so this message would be out of order.
		refusal = &pb.Refusal{Condition: rpc.OverLimit, Reason: uint32(model.ReasonOutOfOrder)}
	case refusal != nil:
		// Keep the refusal from resolveTarget, checkMovedSize or checkOrigin. This case follows the duplicate case, so that a
		// dead letter or requeued message that is sent twice is acknowledged instead of refused.
	case !p.complete:
		in.cfg.Log.Error("a publish refers to an incomplete upload", "router", p.stream.Router, "address", op.Address, "upload", op.Upload)
		refusal = &pb.Refusal{Condition: rpc.OverLimit, Reason: uint32(model.ReasonCanceled)}
	case tooLarge != nil:
		// A large message that was uploaded in parts can be refused here too, because its size was unknown when the first part
		// was admitted.
		refusal = tooLarge
	case p.exceedsShare(in.diskShare):
		refusal = in.diskShare.Refusal()
	case op.Upload != 0 && p.stream != nil:
		// This is a large message whose tail was uploaded earlier, and admitPart checked the limits of the unfiltered feed then.
		// That leaves the filtered feeds (those with a selector or pattern), which come last in p.into.
		//
		// A large message in a transaction has no p.stream, and gets the full check below, because the transaction's uploads were
		// admitted without counting each other.
		refusal = in.checkLimits(p, p.into[len(p.into)-len(op.FilteredFeeds):], targetSub)
	case nodeRefusal != nil:
		refusal = nodeRefusal
	default:
		refusal = in.checkLimits(p, p.into, targetSub)
	}
	if refusal == nil && op.Decision == shard.DecisionStore {
		refusal = in.setHeadFields(&op, p)
	}
	// Messages from external brokers and other clusters can wait at their source, so further checks decide whether they should.
	// The checks run even if no subscription takes the message, because such a message may have to stay at its broker.
	switch {
	case refusal != nil || op.Decision == shard.DecisionDuplicate:
	case p.isFromBroker():
		refusal = in.admitFromBroker(b, p, &op)
	case p.isForwarded():
		refusal = in.admitForwarded(b, p)
	}
	if refusal != nil {
		p.refuse(&op, refusal)
	}
	in.noteOrigin(&op, lastSeq)
	if op.Decision != shard.DecisionStore {
		op.Payload = nil
		op.FilteredFeeds = nil
		p.into = nil
		if !duplicate {
			// Do not record the deduplication key of a refused or unmatched message, so that the producer can send the message
			// again. A duplicate keeps its key, which the state machine uses to verify that the original was stored.
			op.Key = nil
		}
		return op
	}
	in.project(p, &op, targetSub, lastSeq)
	return op
}

// refuse turns the operation of a publish into a refusal.
func (p *publish) refuse(op *shard.StreamPublish, refusal *pb.Refusal) {
	op.Decision = shard.DecisionRefuse
	op.Refusal = refusal
	op.Payload = nil
	p.into = nil
	if model.Reason(refusal.Reason) == model.ReasonDeferred {
		// A refusal that names an upload also deletes the upload. A deferred publish will be resent, so omit the upload to keep
		// it stored.
		op.Upload = 0
		op.TailSize = 0
	}
}

// project completes the operation of an admitted publish, and predicts the message's position in each feed. The prediction lets
// the same command evict the older messages that the new message pushes over a limit. project increments *lastSeq and gives the
// message that seq, as the state machine will.
func (in *Ingest) project(p *publish, op *shard.StreamPublish, targetSub uint64, lastSeq *uint64) {
	if p.into[0] != p.feed {
		// Only filtered feeds store this message. If the unfiltered feed (p.feed) stored it too, that feed would be first in
		// p.into.
		op.Decision = shard.DecisionStoreSelected
	}
	*lastSeq++
	for _, t := range p.into {
		size := p.sizeIn(t)
		if op.Key != nil {
			t.keys.add(op.Key)
		}
		if p.isForwarded() {
			in.overflows.forwarded[t.ID]++
		}
		t.Added = t.Added.Add(size)
		t.recordBytes += size.Bytes - uint64(len(op.Payload)) - op.TailSize
		after := t.Head.Totals.Add(t.Added)
		if t.Messages == nil {
			t.Messages = make([]message.Message, 0, t.offered.Messages)
		}
		// The message's time comes from the Raft entry, which does not exist yet. Until then, MaxInt64 keeps the message from
		// looking older than any max-age.
		m := message.Message{Seq: *lastSeq, Time: math.MaxInt64, Before: after.Sub(size), After: after, ValueKey: op.ValueKey, Priority: op.Priority}
		t.Messages = append(t.Messages, m)
		target := in.recipients(p, t, targetSub)
		target.At = m.Range()
		if target.Sub != 0 || len(target.Except) > 0 || len(target.NoRoom) > 0 {
			t.Targeted = append(t.Targeted, target)
		}
		for i := range t.quotas {
			if q := &t.quotas[i]; target.IsFor(q.cur.Sub) {
				q.admit(p, op.ValueKey, size)
			}
		}
	}
}

// exceedsShare reports whether storing p would take a backlog above s.BacklogBytes. While disk space is low, s limits the user
// who stores the most, and applies only to the publishes that are charged to that user. s may be nil.
func (p *publish) exceedsShare(s *disk.Share) bool {
	if s == nil || p.payer != s.User {
		return false
	}
	return slices.ContainsFunc(p.into, func(t *batchFeed) bool {
		return t.hasShare && t.shareUsed+t.Added.Bytes+p.sizeIn(t).Bytes > s.BacklogBytes
	})
}

// checkSize returns a refusal if p alone exceeds the max-bytes of a recipient whose overflow mode is reject, and otherwise nil.
// Such a message would not fit even into an empty backlog. So unlike a refusal from checkLimits, this refusal is final, and does
// not mark the subscription as full, which would make the feed refuse other messages too.
func (in *Ingest) checkSize(p *publish, feeds []*batchFeed, targetSub uint64) *pb.Refusal {
	for _, t := range feeds {
		size := p.sizeIn(t).Bytes
		for _, q := range t.quotas {
			if q.cur.Limits.MaxBytes == 0 || size <= q.cur.Limits.MaxBytes {
				continue
			}
			if target := in.recipients(p, t, targetSub); target.IsFor(q.cur.Sub) {
				in.backpressure.Rejected(q.cur.Sub, p.sizeIn(t))
				return sizeRefusal(q.cur, size)
			}
		}
	}
	return nil
}

// checkLimits returns the refusal of the first feed that has no room for p, or nil. A feed has no room if p does not fit into one
// of its quotas. A quota is a subscription's backlog, including the batch's earlier publishes. If targetSub is not 0, only that
// subscription's quota applies.
func (in *Ingest) checkLimits(p *publish, feeds []*batchFeed, targetSub uint64) *pb.Refusal {
	for _, t := range feeds {
		// t.refusal is set while some subscription of the feed is full, and refuses any message that is meant for all
		// subscriptions. A message with a target, or a dead letter in a pattern's feed, might not go to the full subscription.
		// For such a message, ignore t.refusal and check only the quotas of the actual recipients.
		isForAll := targetSub == 0 && !p.isDeadLetterCopy(t)
		if t.refusal != nil && isForAll {
			return t.refusal
		}
		target := in.recipients(p, t, targetSub)
		for i := range t.quotas {
			q := &t.quotas[i]
			if !target.IsFor(q.cur.Sub) {
				continue
			}
			if refusal := in.checkQuota(q, p, p.sizeIn(t)); refusal != nil {
				q.reached = true
				needed := p.sizeIn(t)
				if isTransactional := p.stream == nil; isTransactional {
					// The whole transaction is refused, including its earlier messages, which the quota has already counted. So
					// report the room that all of these messages need together.
					needed = needed.Add(q.admitted())
					refusal = cmp.Or(checkFit(q.cur, q.cur.Backlog, needed), refusal)
				}
				in.backpressure.Rejected(q.cur.Sub, needed)
				return refusal
			}
		}
	}
	return nil
}

// checkFit returns a refusal if adding size to backlog would exceed cur's max-messages or max-bytes, and otherwise nil.
func checkFit(cur *shard.Cursor, backlog, size shard.Totals) *pb.Refusal {
	switch over := shard.Excess(cur.SizeLimits(), backlog.Add(size)); {
	case over.Messages > 0:
		return pressure.LimitRefusal(cur, cur.Limits.MaxMessages, backlog.Messages)
	case over.Bytes > 0:
		return pressure.BytesRefusal(cur, backlog.Bytes)
	}
	return nil
}

// checkMovedSize refuses a dead letter or a requeued message that alone exceeds the max-bytes of its destination. The destination
// would drop such a message immediately, whereas a refused message stays at its source until an operator raises the limit.
func (in *Ingest) checkMovedSize(p *publish, targetSub uint64) *pb.Refusal {
	if targetSub == 0 {
		targetSub = in.queueOn(p.feed)
	}
	cur, ok := in.cfg.Machine.Cursor(targetSub)
	if !ok || cur.Limits.MaxBytes == 0 {
		return nil
	}
	size := p.sizeIn(p.feed.find(cur.Feed)).Bytes
	if size <= cur.Limits.MaxBytes {
		return nil
	}
	return sizeRefusal(&cur, size)
}

// removedRefusal returns the refusal for a message whose queue or last subscription was removed after the router admitted the
// message.
func removedRefusal() *pb.Refusal {
	return &pb.Refusal{Condition: string(amqp.ErrCondInternalError), Reason: uint32(model.ReasonRemoved), RetryAfterMs: rpc.RetryAfterMs}
}

// sizeRefusal refuses a message of size bytes, which alone exceeds the max-bytes of a subscription.
func sizeRefusal(cur *shard.Cursor, size uint64) *pb.Refusal {
	return &pb.Refusal{
		Condition: rpc.OverLimit, Reason: uint32(model.ReasonSize), Subscription: cur.Name, Limit: cur.Limits.MaxBytes, Used: size,
	}
}

// resolveTarget returns the single subscription that a publish is meant for (the target), as for a requeued dead letter. The
// result is 0 if the publish is for all subscriptions. If there is a target, resolveTarget narrows p.into to the target's feed.
// If the target is gone, the address's queue becomes the target.
func (in *Ingest) resolveTarget(b *batch.Batch, p *publish) (sub uint64, refusal *pb.Refusal) {
	if p.item.TargetSub == 0 {
		return 0, nil
	}
	cur, ok := in.cfg.Machine.Cursor(p.item.TargetSub)
	if ok && cur.BindingVersion != 0 && !model.Subscribes(cur.Address, p.item.Address) {
		// An operator has removed the message's address from the subscription. Refuse the message instead of falling back to the
		// queue, because the operator must choose a new destination.
		ok = false
	} else if !ok || !model.Subscribes(cur.Address, p.item.Address) {
		cur, ok = in.cfg.Machine.Cursor(in.queueOn(p.feed))
	}
	if !ok || cur.Status.Removed {
		return 0, &pb.Refusal{Condition: string(amqp.ErrCondNotFound), Reason: uint32(model.ReasonRemoved)}
	}
	t := p.feed.find(cur.Feed)
	p.into = []*batchFeed{t} // whether or not the feed's selector matches
	if !shard.SuspendsAtLimit(cur.Limits) {
		return cur.Sub, nil
	}
	// The target drops new messages while it is full, so refuse a message that does not fit. If the message were accepted, the
	// sender would delete the original, and the message would be lost.
	backlog := b.Remaining(cur.Sub, cur.Backlog)
	if b.Suspended(&cur) {
		return cur.Sub, pressure.LimitRefusal(&cur, cur.Limits.MaxMessages, backlog.Messages)
	}
	return cur.Sub, checkFit(&cur, backlog.Add(t.Added).Sub(t.ForOthers(cur.Sub, math.MaxUint64)), p.sizeIn(t))
}

func unauthorizedRefusal() *pb.Refusal {
	return &pb.Refusal{Condition: string(amqp.ErrCondUnauthorizedAccess), Reason: uint32(model.ReasonUnauthorized)}
}
