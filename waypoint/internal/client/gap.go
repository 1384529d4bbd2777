package client

import (
	"context"
	"math"

	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/model"
)

// Partition loss is the part of a subscription's gap that partitioned routers published past it. Those messages never
// reached a shard, so meta counts them. This file merges that count with the shard's gap, in link properties and in the
// annotation of a delivery.

// maxEarlyLoss bounds Client.earlyLoss. Dropping an update is safe, because the next attach response repeats it.
const maxEarlyLoss = 1024

// updateLoss handles meta's update of a subscription's partition loss. The update can overtake the attach response,
// which takes another path, so it is recorded before the links are looked up.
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

// applyEarlyLoss gives a link the latest recorded update for its subscription. Applying an update again, or an outdated
// one, is harmless.
func (c *Client) applyEarlyLoss(s *subscription) {
	c.mu.Lock()
	n := c.earlyLoss[s.link.sub]
	c.mu.Unlock()
	if n != nil {
		s.mergeLoss(rpc.PartitionLossFromProto(n.Loss), rpc.PartitionLossFromProto(n.AckedLoss))
	}
}

// mergeLoss merges the total and the acknowledged loss into the link's, regardless of arrival order.
func (s *subscription) mergeLoss(total, acked rpc.PartitionLoss) {
	s.mu.Lock()
	defer s.mu.Unlock()
	total, acked = s.loss.Latest(total), s.ackedLoss.Max(acked)
	if total == s.loss && acked == s.ackedLoss {
		return
	}
	s.loss, s.ackedLoss = total, acked
	if s.phase == attached {
		s.pending.state = true
		s.shard.markReady(s)
	}
}

// currentState combines the shard's state of the subscription with the partition loss.
func (s *subscription) currentState() subscriptionState {
	st := s.state
	st.GapMessages += s.unackedLoss()
	st.GapTotal += s.loss.AtMost
	st.PartitionLoss, st.PartitionUnknown = s.loss.AtMost, s.loss.Unknown
	return st
}

func (s *subscription) unackedLoss() uint64 {
	return s.loss.AtMost - min(s.loss.AtMost, s.ackedLoss.AtMost)
}

// reportLoss adds the partition loss to a delivery's gap, unless the subscriber has acknowledged it or an earlier
// delivery on this link carries it.
func (s *subscription) reportLoss(st *store.Delivery) {
	if !s.loss.Exceeds(s.ackedLoss) || !s.loss.Exceeds(s.reportedLoss) {
		return
	}
	s.reportedLoss = s.loss
	if s.lossReports == nil {
		s.lossReports = map[uint64]rpc.PartitionLoss{}
	}
	s.lossReports[st.Handle.Seq] = s.loss
	if st.Gap == nil {
		st.Gap = &store.GapReport{Address: s.info.Source.Address, Shard: st.Handle.Shard}
	}
	st.Gap.Unknown = s.loss.Unknown
	if n := s.unackedLoss(); n > 0 {
		st.Gap.Messages += n
		st.Gap.Causes[model.CausePartitioned] += n
	}
}

// settleLossReport handles a committed outcome. If the delivery carried a loss report, accepting it acknowledges the
// loss, and any other outcome has the loss reported again.
func (s *subscription) settleLossReport(d *delivery) {
	reported, ok := s.lossReports[d.seq]
	if !ok {
		return
	}
	delete(s.lossReports, d.seq)
	if d.outcome.State != rpc.Accepted {
		s.reportedLoss = s.ackedLoss
		return
	}
	s.ackedLoss = s.ackedLoss.Max(reported)
	s.pending.state = true
	s.client.spawn(func() {
		ctx, cancel := context.WithTimeout(s.client.ctx, s.client.cfg.OpenTimeout)
		defer cancel()
		// If this fails, the next link gets the report again.
		_ = s.client.callMeta(ctx, &pb.AckLossRequest{Sub: s.link.sub, Loss: reported.Proto()})
	})
}
