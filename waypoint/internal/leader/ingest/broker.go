package ingest

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/work"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// This file admits messages from external brokers.
//
// A broker rule with the mode "in" moves the broker's whole backlog into Posthouse as fast as possible. A message that the leader
// does not take stays safely at the broker. The leader therefore takes a message only if there is a real recipient: a queue, a
// durable subscription or a non-durable receiver. A history (the messages retained for replay), a reader of a history and a
// removed subscription are not real recipients, because they lose their messages automatically. They only get a copy of each
// message that is taken. With model.BrokerRule.DiscardUnmatched, the leader also takes a message that has no real recipient, as
// long as the address has a durable subscription or a history.
//
// A message waits while every durable subscription that selects it is full. If any of these subscriptions has room, the message
// is stored and the full subscriptions apply their overflow mode, because a full backlog must not affect other subscribers (G6).
// For example, with two drop-oldest backlogs whose max-messages are 100 and 1,000, the leader takes 1,000 messages, and the
// smaller backlog drops 900. Message 1,001 is retried every 200 ms until a consumer makes room.
//
// To make a message wait, the leader defers it: the router holds the message and the rule's later messages, and resends them in
// order (see package work). Each rule is a separate rpc.Publisher, so other rules continue. The leader does not simply refuse the
// message, because the rule's later messages could then overtake it, and non-durable receivers would get a copy of every attempt.
//
// A message that has no recipient at all is refused instead of deferred. The broker then resends the message through the router,
// where it can reach a receiver that has attached in the meantime.

// roomRetryDelay is how long a message from a broker waits before the leader looks for room again.
const roomRetryDelay = 200 * time.Millisecond

func (p *publish) isFromBroker() bool {
	return p.stream != nil && p.item.User == model.BridgeUser && !p.isForwarded()
}

// followsDeferredBrokerMessage reports whether admitFromBroker has deferred an earlier message of the same rule in this batch.
func (p *publish) followsDeferredBrokerMessage() bool {
	return p.isFromBroker() && p.stream.turns.IsDeferring(p.item.Publisher())
}

// admitFromBroker returns nil if op, the operation for a message from a broker, may proceed. Otherwise the result either refuses
// the message, or defers the message and the rule's later messages.
func (in *Ingest) admitFromBroker(b *batch.Batch, p *publish, op *shard.StreamPublish) *pb.Refusal {
	var tooLarge *pb.Refusal
	var full *shard.Cursor // a full subscription, which may have room later
	removed := ""          // the name of a removed subscription that selects the message
	for _, t := range p.into {
		size := p.sizeIn(t)
		// The subscription that had room for the previous message probably still has room, which saves the search.
		if t.withRoom != nil && in.hasRoom(b, t, t.withRoom, p) {
			return nil
		}
		for _, sub := range in.cfg.Machine.Subscribers(t.ID) {
			switch cur, ok := in.cfg.Machine.Cursor(sub); {
			case !ok || cur.IsHistory() || model.IsReaderName(cur.Name):
				// A history and its readers lose their messages automatically, so they do not count as recipients.
			case cur.Status.Removed:
				removed = cur.Name
			case in.hasRoom(b, t, &cur, p):
				t.withRoom = &cur
				return nil
			case cur.Limits.MaxBytes != 0 && size.Bytes > cur.Limits.MaxBytes:
				// The message would not fit into an empty backlog, so waiting for this subscription cannot help.
				tooLarge = sizeRefusal(&cur, size.Bytes)
			default:
				full = &cur
			}
		}
	}
	// No durable subscription can take the message at the moment.
	switch {
	case full != nil:
		p.stream.turns.StartDeferring(p.item.Publisher())
		return work.DeferredRefusal(roomRetryDelay)
	case tooLarge != nil:
		return tooLarge
	case p.item.DiscardUnmatched && in.hasDurableOrHistory(p.feed):
		// No durable subscription selects the message, and the rule is set to take such messages anyway.
		return nil
	case p.item.HasReceiver:
		// Only a non-durable receiver wants the message, and that receiver may still decline the message, or detach. The broker
		// then resends the message. Clear the deduplication key, so that the resent message is not taken for a duplicate.
		p.receiversDecide = true
		op.Key = nil
		return nil
	}
	return &pb.Refusal{Condition: string(amqp.ErrCondNotFound), Reason: uint32(model.ReasonUnwanted), Subscription: removed}
}

// hasDurableOrHistory reports whether an address has a history or a durable subscription, even one whose selector does not match
// the message. t is the address's unfiltered feed.
func (in *Ingest) hasDurableOrHistory(t *batchFeed) bool {
	hasDurable := func(t *batchFeed) bool {
		for _, sub := range in.cfg.Machine.Subscribers(t.ID) {
			if cur, ok := in.cfg.Machine.Cursor(sub); ok && !cur.Status.Removed && !model.IsReaderName(cur.Name) {
				return true
			}
		}
		return false
	}
	return slices.ContainsFunc(t.asSlice(), hasDurable) || slices.ContainsFunc(t.selected, hasDurable)
}

// isUnmatched reports whether the router must leave the outcome of an admitted publish to the non-durable receivers. Normally
// that is so if the message was not stored. A message from a broker can be stored only for a history and still be unmatched, or
// be discarded and still count as taken (DiscardUnmatched), so admitFromBroker decides for such a message.
func (p *publish) isUnmatched(stored bool) bool {
	if p.isFromBroker() {
		return p.receiversDecide
	}
	return !stored
}

// hasRoom reports whether the subscription cur can store p after the batch's earlier messages without dropping a message. t is
// the feed (the sequence of stored messages) that cur reads.
func (in *Ingest) hasRoom(b *batch.Batch, t *batchFeed, cur *shard.Cursor, p *publish) bool {
	if cur.Limits.Overflow == model.OverflowReject {
		return true // With overflow reject, checkLimits would already have refused a message that does not fit.
	}
	if b.Suspended(cur) {
		return false
	}
	before := b.Remaining(cur.Sub, cur.Backlog).Add(in.transactions.reserved[t.ID])
	fits := shard.Excess(cur.SizeLimits(), before.Add(t.Added).Add(p.sizeIn(t))) == shard.Totals{}
	if fits || cur.Limits.LastValue != model.On {
		return fits
	}
	// By the plain count, p does not fit. But with last-value, p and the batch's earlier messages may replace older messages, and
	// then need no extra room. Count again with these replacements. The quota q keeps that count for the rest of the batch, so
	// the loop adds only the messages that were admitted since the previous call.
	if t.ruleQuotas == nil {
		t.ruleQuotas = map[uint64]*quota{}
	}
	q := t.ruleQuotas[cur.Sub]
	if q == nil {
		q = &quota{cur: cur, backlog: before, updates: in.cfg.LastValues.Forecast(b, cur)}
		t.ruleQuotas[cur.Sub] = q
	}
	for ; q.counted < len(t.Messages); q.counted++ {
		m := &t.Messages[q.counted]
		size := m.Range().Totals()
		q.backlog = q.backlog.Add(size).Sub(q.updates.Add(m.ValueKey, size))
	}
	return in.checkQuota(q, p, p.sizeIn(t)) == nil
}
