package ingest

import (
	"cmp"
	"math"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/lastvalue"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// quota tracks the size of a subscription's backlog while the leader adds publishes to a batch (one Raft command), so that each
// publish can be checked against the backlog's limits before the batch is applied. A quota is needed where a full backlog stops a
// publish instead of dropping messages:
//   - The subscription has the overflow mode reject, so the publish is refused.
//   - The publish comes from a broker rule or forwarding rule, which must then wait for room (see hasRoom).
type quota struct {
	cur     *shard.Cursor
	backlog shard.Totals
	reached bool // The quota has refused a publish, or has no room left in messages or bytes; see reportQuotas.

	// counted is used only by hasRoom, whose quotas are not updated as publishes are admitted. Instead, hasRoom adds the batch's
	// newer messages to backlog when it needs the quota. counted is the number of batchFeed.Messages added so far.
	counted int

	// updates predicts which older messages a publish replaces. It is nil unless the subscription has last-value.
	updates *lastvalue.Forecast
}

// mayReplace reports whether a publish may use the room of the older message that it replaces. In a last-value subscription, a
// message replaces the older message with the same key. Only an ordinary publish from a router (p.stream is set) may use that
// room, which excludes two cases:
//   - A publish in a transaction, because the older message may be in flight by the time of the commit, and then cannot be
//     dropped.
//   - The first part of a large message's upload, which has no last-value key.
func (q *quota) mayReplace(p *publish) bool { return q.updates != nil && p.stream != nil }

// checkQuota returns a refusal if a publish of the given size does not fit, and otherwise nil.
func (in *Ingest) checkQuota(q *quota, p *publish, size shard.Totals) *pb.Refusal {
	refusal := checkFit(q.cur, q.backlog, size)
	if refusal == nil || !q.mayReplace(p) {
		return refusal
	}
	freed := q.updates.Frees(in.parseValueKey(p))
	if freed.Messages > 0 && size.Bytes-min(size.Bytes, freed.Bytes) <= q.bytesLeft() {
		return nil
	}
	return refusal
}

// admitted returns what the quota counts beyond the stored backlog: the room reserved for prepared transactions, and the
// publishes of this batch.
func (q *quota) admitted() shard.Totals {
	stored := q.cur.Backlog
	return shard.Totals{
		Messages: q.backlog.Messages - min(q.backlog.Messages, stored.Messages),
		Bytes:    q.backlog.Bytes - min(q.backlog.Bytes, stored.Bytes),
	}
}

// admit adds an admitted publish to q.backlog. If the publish replaces an older message with the same last-value key, and may use
// that message's room (mayReplace), admit also subtracts the older message.
func (q *quota) admit(p *publish, key model.Digest, size shard.Totals) {
	if q.mayReplace(p) {
		q.backlog = q.backlog.Sub(q.updates.Add(key, size))
	}
	q.add(size)
}

// add counts messages that were admitted.
func (q *quota) add(size shard.Totals) {
	q.backlog = q.backlog.Add(size)
	if q.messagesLeft() == 0 || q.bytesLeft() == 0 {
		q.reached = true
	}
}

func (q quota) maxMessages() uint64 { return cmp.Or(q.cur.Limits.MaxMessages, math.MaxUint64) }
func (q quota) maxBytes() uint64    { return cmp.Or(q.cur.SizeLimits().MaxBytes, math.MaxUint64) }
func (q quota) messagesLeft() uint64 {
	return q.maxMessages() - min(q.backlog.Messages, q.maxMessages())
}
func (q quota) bytesLeft() uint64 { return q.maxBytes() - min(q.backlog.Bytes, q.maxBytes()) }

// splitQuotas divides the quotas of one feed (a message log that subscriptions share) into the tight ones, against which every
// publish must be checked, and the slack ones, which need no check. A publish adds the same amount to every backlog of the feed.
// So the quota with the least room left refuses first, and the quota with the lowest limit decides whether a transaction can ever
// fit. Picking those two by messages, and again by bytes, gives at most 4 tight quotas.
func splitQuotas(all []quota) (tight, slack []quota) {
	measures := [...]func(quota) uint64{quota.messagesLeft, quota.bytesLeft, quota.maxMessages, quota.maxBytes}
	if len(all) <= len(measures) {
		return all, nil
	}
	for _, measure := range measures {
		least := slices.MinFunc(all, func(a, b quota) int { return cmp.Compare(measure(a), measure(b)) })
		if !slices.Contains(tight, least) {
			tight = append(tight, least)
		}
	}
	return tight, slices.DeleteFunc(all, func(q quota) bool { return slices.Contains(tight, q) })
}

// reportQuotas tells pressure.Backpressure which subscriptions of the feed t have reached their limit in this batch.
// Backpressure.LimitReached then decides whether the feed refuses later publishes.
func (in *Ingest) reportQuotas(t *batchFeed) {
	for i := range t.slackQuotas {
		// Ingest.project counts admitted messages only in the tight quotas, so bring the slack quotas up to date.
		t.slackQuotas[i].add(t.Added)
	}
	for _, q := range slices.Concat(t.quotas, t.slackQuotas) {
		if q.reached {
			in.backpressure.LimitReached(q.cur.Sub)
		}
	}
}
