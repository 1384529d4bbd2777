package storeclient

import (
	"context"
	"math"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// This file builds gap reports, which tell a subscriber how many messages it has missed, for example because a full backlog
// dropped them. The shard's leader attaches a report to a delivery, and the subscriber acknowledges the report by accepting that
// delivery.
//
// The subscriber should hear of each drop once. But the leader repeats a report whose delivery was not accepted, and a new leader
// may repeat any unacknowledged report. The link therefore remembers which drops it has reported, and removes these drops from
// later reports. From the leader's point of view, the delivery still carries the full report.
//
// For example, a delivery reports 10 drops and is released. After 5 more drops, the leader reports 15 with the next delivery. The
// subscriber sees only the 5 new drops, but accepting that delivery acknowledges all 15.
//
// A gap also includes the partition loss: the messages that partitioned routers did not store, because they did not know of the
// subscription. These messages never reached a shard, so meta counts them. Routers that have not reported their counts to meta
// yet are called pending nodes. This file merges meta's count with the shard's gap, in link properties and in the annotation of a
// delivery.

// linkGaps decides what the deliveries of one link report. It is guarded by subscription.mu.
type linkGaps struct {
	// The subscription's partition loss, and the part that the subscriber has acknowledged.
	loss, ackedLoss rpc.PartitionLoss

	reported store.ReportedGaps
	// highest is the highest total that the shard has reported to this link, except in deliveries that the subscriber did not see.
	// It is nil if there is none.
	highest *gapTotal

	// reportedPendingNodes is the highest number of pending nodes that the link has reported to the subscriber.
	reportedPendingNodes uint64

	// carriedLoss is the partition loss that is already attached to a delivery that is in flight or was accepted, so that no
	// other delivery needs to carry it.
	carriedLoss rpc.PartitionLoss
}

// carriedGap is the gap information that a delivery carries.
type carriedGap struct {
	span     store.GapSpan     // the drops that the leader attached to the delivery
	loss     rpc.PartitionLoss // the partition loss that accepting the delivery acknowledges
	reported *store.GapMark    // what the subscriber's report covers; nil if the subscriber gets no report
	fresh    []store.GapSpan   // the parts of span that no earlier delivery has reported
	total    *gapTotal         // nil unless the delivery has raised linkGaps.highest
}

// gapTotal is the subscription's running total of drops, as the shard has reported it with a delivery. It does not include the
// partition loss. The totals of a link form a stack, so that the link can go back if deliveries turn out to be unseen, in any order.
type gapTotal struct {
	drops    uint64
	isUnseen bool
	previous *gapTotal // the next lower total; nil once the delivery is settled, because the link then never goes back further
}

// total returns the number of drops in g.highest.
func (g *linkGaps) total() uint64 {
	if g.highest == nil {
		return 0
	}
	return g.highest.drops
}

// report returns the gap report for a delivery that the consumer is about to get, or nil if there is nothing new. sub is the
// subscription's ID. gapAcknowledged is the number of the shard's drops that the subscriber has already acknowledged.
func (g *linkGaps) report(d *delivery, sub, gapAcknowledged uint64) *store.GapReport {
	// Attach the partition loss only if it exceeds both what the subscriber has acknowledged and what an earlier delivery already
	// carries.
	carriesLoss := g.loss.Exceeds(g.ackedLoss.Max(g.carriedLoss))
	if d.msg.Gap == nil && !carriesLoss {
		return nil
	}
	if g.reported.Subscription != sub {
		// g.reported is either still empty, or describes another subscription, so start a new record. The second case occurs when
		// an edge router reattaches its client's link and passes on what the link has reported, but that subscription is gone.
		g.reported = store.ReportedGaps{Subscription: sub}
	}
	if d.gap == nil {
		d.gap = &carriedGap{}
	}
	r := &store.GapReport{Mark: store.GapMark{Subscription: sub, GapSpan: d.gap.span}}
	if d.msg.Gap != nil {
		// Leave out the drops that this link has reported before.
		r.Gap = d.msg.Gap.Keep(g.reported.Unreported)
		if r.Total > g.total() {
			d.gap.total = &gapTotal{drops: r.Total, previous: g.highest}
			g.highest = d.gap.total
		}
	}
	if r.Messages == 0 || carriesLoss {
		// New partition loss must raise the total, or the subscriber would take the report for a repeat. So start from all of the
		// shard's drops so far. The delivery's own total can be lower: the delivery may have no new drops, or only earlier drops
		// that another consumer of a shared subscription has left unacknowledged.
		r.Total = max(g.total(), gapAcknowledged)
	}
	if carriesLoss {
		d.gap.loss = g.loss
		g.carriedLoss = g.carriedLoss.Max(g.loss)
		g.addLoss(r)
	}
	// The shard's total does not include the partition loss.
	r.Total += g.loss.UpperBound
	// If nothing new remains, the subscriber gets no report. d.gap stays set, so accepting the delivery still acknowledges the
	// drops that the leader attached.
	if r.Messages == 0 && r.UnknownCause == 0 && r.PendingNodes == 0 {
		return nil
	}
	d.gap.fresh = g.reported.UnreportedParts(d.gap.span)
	g.reported.Add(r.Mark)
	g.reportedPendingNodes = max(g.reportedPendingNodes, r.PendingNodes)
	d.gap.reported = &r.Mark
	return r
}

// addLoss adds to r the part of the partition loss that the subscriber has not acknowledged and that this link has not reported
// yet.
func (g *linkGaps) addLoss(r *store.GapReport) {
	known := max(g.ackedLoss.UpperBound, g.reported.Partitioned)
	grown := g.loss.UpperBound > known
	if grown {
		r.Messages += g.loss.UpperBound - known
		r.Causes[model.CausePartitioned] += g.loss.UpperBound - known
		r.Mark.Partitioned = g.loss.UpperBound
	}
	// A report of new partition loss always includes the number of pending nodes. Without new loss, report that number only if it
	// has increased.
	if grown || g.loss.PendingNodes > g.reportedPendingNodes {
		r.PendingNodes = g.loss.PendingNodes
	}
}

// unseen undoes linkGaps.report for a delivery that the subscriber did not see, so that the drops are reported again.
func (g *linkGaps) unseen(d *delivery) {
	if d.gap == nil || d.gap.reported == nil {
		return
	}
	if d.gap.reported.Partitioned > 0 {
		g.reported.Partitioned = 0 // all unacknowledged partition loss is reported again
	}
	for _, span := range d.gap.fresh {
		g.reported.Remove(span)
	}
	// A later report of partition loss must not include these drops in its total before they are reported again. Otherwise the
	// subscriber would take their report for a repeat.
	if d.gap.total != nil {
		d.gap.total.isUnseen = true
	}
	for g.highest != nil && g.highest.isUnseen {
		g.highest = g.highest.previous
	}
	// The value that reportedPendingNodes had before this delivery's report was not kept. Resetting it to 0 may repeat a report,
	// but never omits one.
	g.reportedPendingNodes = 0
	d.gap.reported = nil
}

// settled records that d has an outcome, and so can no longer turn out to be unseen.
func (g *linkGaps) settled(d *delivery) {
	if d.gap == nil {
		return
	}
	subscriberSawTotal := d.gap.total != nil && !d.gap.total.isUnseen
	if subscriberSawTotal {
		d.gap.total.previous = nil
	}
}

// returned records that d was not accepted. If d carried partition loss, the next delivery must carry that loss again.
func (g *linkGaps) returned(d *delivery) {
	if d.carriesLoss() {
		g.carriedLoss = rpc.PartitionLoss{}
	}
}

func (d *delivery) carriesLoss() bool { return d.gap != nil && d.gap.loss != rpc.PartitionLoss{} }

// Unseen implements store.Subscription.
func (s *subscription) Unseen(h store.Handle) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if d := s.deliveries.unsettled(h); d != nil {
		s.gaps.unseen(d)
	}
}

// OmitGap implements store.Subscription. It queues a separate notice for the leader. A flag on the delivery's outcome would not be
// enough: if a transaction accepts the delivery, the transaction's commit acknowledges the report.
func (s *subscription) OmitGap(h store.Handle) {
	s.mu.Lock()
	defer s.mu.Unlock()
	d := s.deliveries.unsettled(h)
	if d == nil {
		return
	}
	s.gaps.unseen(d)
	s.gaps.returned(d)
	d.gap = nil
	notice := rpc.OutcomeItem{Seq: h.Seq, Attempts: h.Count, State: rpc.Released, Flags: rpc.FlagsGapOmitted}
	s.leader.omittedGaps = append(s.leader.omittedGaps, notice)
	s.shard.markDirty(s)
}

// maxEarlyLoss bounds Client.earlyLoss, which is emptied when it is full. Losing an update is safe, because meta sends the
// current partition loss again when a link next attaches.
const maxEarlyLoss = 1024

// updateLoss handles meta's update of a subscription's partition loss. The update can overtake meta's response to a link's
// attach, which travels separately, so the link may not be registered yet. The update is therefore first recorded in
// Client.earlyLoss, where such a link finds it later, and then applied to the registered links.
func (c *Client) updateLoss(n *pb.PartitionLossUpdate) {
	c.mu.Lock()
	if c.earlyLoss == nil || len(c.earlyLoss) >= maxEarlyLoss {
		c.earlyLoss = map[uint64]*pb.PartitionLossUpdate{}
	}
	c.earlyLoss[n.Sub] = n
	c.mu.Unlock()
	for _, s := range c.shardList() {
		for _, sub := range s.linksOf(n.Sub, math.MaxUint64) {
			c.applyEarlyLoss(sub)
		}
	}
}

// applyEarlyLoss gives a link the latest recorded update for the link's subscription. Applying a repeated or outdated update is
// harmless.
func (c *Client) applyEarlyLoss(s *subscription) {
	c.mu.Lock()
	n := c.earlyLoss[s.link.sub]
	c.mu.Unlock()
	if n != nil {
		s.mergeLoss(rpc.PartitionLossFromProto(n.Loss), rpc.PartitionLossFromProto(n.AckedLoss))
	}
}

// mergeLoss merges the total and the acknowledged partition loss into s.gaps. The result does not depend on the order in which
// updates arrive.
func (s *subscription) mergeLoss(total, acked rpc.PartitionLoss) {
	s.mu.Lock()
	defer s.mu.Unlock()
	total = s.gaps.loss.Latest(total)
	acked = s.gaps.ackedLoss.Max(acked)
	if total == s.gaps.loss && acked == s.gaps.ackedLoss {
		return
	}
	s.gaps.loss = total
	s.gaps.ackedLoss = acked
	if s.phase == attached {
		s.pending.state = true
		s.shard.markReady(s)
	}
}

// currentState combines the shard's state of the subscription with the partition loss.
func (s *subscription) currentState() subscriptionState {
	st := s.state
	st.GapMessages += s.unackedLoss()
	st.GapTotal += s.gaps.loss.UpperBound
	st.PartitionLoss = s.gaps.loss.UpperBound
	st.PendingNodes = s.gaps.loss.PendingNodes
	if st.Notice != nil {
		st.Notice = new(*st.Notice)
		s.addPartitionLoss(st.Notice)
	}
	return st
}

func (s *subscription) unackedLoss() uint64 {
	return s.gaps.loss.UpperBound - min(s.gaps.loss.UpperBound, s.gaps.ackedLoss.UpperBound)
}

// ackLoss is called when the outcome of d is committed. If d carried partition loss and the subscriber accepted d, ackLoss
// records that loss as acknowledged, and tells meta in the background.
func (s *subscription) ackLoss(d *delivery) {
	if !d.carriesLoss() || d.outcome.State != rpc.Accepted {
		return
	}
	reported := d.gap.loss
	s.gaps.ackedLoss = s.gaps.ackedLoss.Max(reported)
	s.pending.state = true
	s.client.spawn(func() {
		ctx, cancel := context.WithTimeout(s.client.ctx, s.client.cfg.OpenTimeout)
		defer cancel()
		// An error is ignored, because it only means that the subscription's next link reports the same loss again.
		_ = s.client.callMeta(ctx, &pb.AckLossRequest{Sub: s.link.sub, Loss: reported.Proto()})
	})
}
