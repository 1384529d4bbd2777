package leader

import (
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// When a link attaches, its report is reconciled with the cursor's deliveries in two steps. Deliveries that this leader
// knows are corrected at once. For messages that it does not know, because an earlier leader dispatched them, it reads
// the positions from disk and adds deliveries. The link is then activated.

// attachReport is what a router reports about a link's earlier deliveries in an Attach.
type attachReport struct {
	unacked []*pb.UnackedDelivery
	parked  []uint64 // undeliverable to this link

	active  bool // the link was not standing by
	buckets []*pb.BucketClaim
}

func (r *attachReport) unackedBySeq() map[uint64]*pb.UnackedDelivery {
	bySeq := make(map[uint64]*pb.UnackedDelivery, len(r.unacked))
	for _, u := range r.unacked {
		bySeq[u.Seq] = u
	}
	return bySeq
}

func (r *attachReport) parkedSet() map[uint64]bool {
	set := make(map[uint64]bool, len(r.parked))
	for _, seq := range r.parked {
		set[seq] = true
	}
	return set
}

// reconcileExclusive corrects the known deliveries of an exclusive cursor, and returns the seqs of the unknown ones.
func (lm *linkManager) reconcileExclusive(c *cursor, l *link) (unknown []uint64) {
	if l.implicit {
		return nil
	}
	unacked, parked := l.report.unackedBySeq(), l.report.parkedSet()
	c.deliveries.each(func(dl *delivery) {
		if dl.stage != stageSent && dl.stage != stageWaiting && dl.stage != stageParked {
			return
		}
		switch u, ok := unacked[dl.seq]; {
		case ok && u.Attempts == dl.attempts:
			c.deliveries.setStage(dl, stageSent)
		case parked[dl.seq]:
			c.gaps.returned(&dl.gapTicket)
			c.deliveries.setStage(dl, stageParked)
		case dl.stage == stageSent:
			c.gaps.returned(&dl.gapTicket)
			c.deliveries.setStage(dl, stageWaiting) // lost in transit, so no client has seen it
		}
	})
	for _, u := range l.report.unacked {
		unknown = lm.appendIfUnknown(unknown, c, u.Seq)
	}
	for _, seq := range l.report.parked {
		if _, ok := unacked[seq]; !ok {
			unknown = lm.appendIfUnknown(unknown, c, seq)
		}
	}
	return unknown
}

// reconcileShared is like reconcileExclusive for one member of a consumer group.
func (lm *linkManager) reconcileShared(c *cursor, l *link) (unknown []uint64) {
	unacked := l.report.unackedBySeq()
	c.deliveries.each(func(dl *delivery) {
		if u, ok := unacked[dl.seq]; dl.member == l.member.id && dl.stage == stageSent && (!ok || u.Attempts != dl.attempts) {
			lm.dispatcher.putBack(c, dl, false) // lost in transit
		}
	})
	for _, u := range l.report.unacked {
		dl := c.deliveries.find(u.Seq)
		if dl != nil && (dl.stage == stageWaiting || dl.stage == stageParked) && dl.attempts == u.Attempts {
			// The router was taken for dead, but is back before another link has got the message.
			c.deliveries.setStage(dl, stageSent)
			c.group.assign(dl, l.member)
			dl.gapTicket = c.gaps.adopt(u.GapAfter, u.GapVersion)
			continue
		}
		unknown = lm.appendIfUnknown(unknown, c, u.Seq)
	}
	for _, seq := range l.report.parked {
		if c.deliveries.find(seq) != nil {
			c.group.exclude(seq, l.member)
		} else if _, ok := unacked[seq]; !ok {
			unknown = lm.appendIfUnknown(unknown, c, seq)
		}
	}
	return unknown
}

// appendIfUnknown appends seq if it is in the backlog and may have been dispatched, but has no delivery.
func (lm *linkManager) appendIfUnknown(unknown []uint64, c *cursor, seq uint64) []uint64 {
	if seq <= max(c.maybeSeen, c.maxSent) && c.deliveries.find(seq) == nil && !lm.machine.IsSettled(c.sub, seq) {
		return append(unknown, seq)
	}
	return unknown
}

// appendEarlyUnknown appends the unknown messages of the early outcomes that have arrived since the last call.
func (lm *linkManager) appendEarlyUnknown(unknown []uint64, l *link) []uint64 {
	for _, m := range l.earlyOutcomes[l.earlyChecked:] {
		for i := range m.Items {
			unknown = lm.appendIfUnknown(unknown, l.cursor, m.Items[i].Seq)
		}
	}
	l.earlyChecked = len(l.earlyOutcomes)
	return unknown
}

// load reads the positions of a link's unknown messages and the age of the backlog, and then calls loaded.
func (lm *linkManager) load(l *link, unknown []uint64) {
	c := l.cursor
	unknown = lm.appendEarlyUnknown(unknown, l)
	if backlog, ok := lm.machine.Backlog(c.sub); len(unknown) == 0 && (!ok || backlog.Messages == 0) {
		lm.loaded(l, nil, oldest{})
		return
	}
	sub, topic := c.sub, c.topic.id
	lm.reader.do(func(m *shard.Machine) {
		messages, err := readPositions(m, topic, unknown)
		var old oldest
		if err == nil {
			old, err = readOldest(m, sub)
		}
		lm.epoch.Post(func() {
			if err != nil {
				lm.log.Error("cannot read a link's unacknowledged messages", "subscription", c.name, "error", err)
				l.session.reset("storage failed")
				return
			}
			lm.loaded(l, messages, old)
		})
	})
}

// loaded adds deliveries for the messages that load has read, and activates the link.
func (lm *linkManager) loaded(l *link, messages []message, old oldest) {
	c, report := l.cursor, &l.report
	if l.state != linkLoading || c.link != l && l.member == nil {
		return
	}
	unacked, parked := report.unackedBySeq(), report.parkedSet()
	for _, m := range messages {
		// A read for dispatch may begin before this message's outcome is committed and end after it.
		c.settledAhead(m.seq)
		if c.deliveries.find(m.seq) != nil || lm.machine.IsSettled(c.sub, m.seq) {
			continue
		}
		u, held := unacked[m.seq]
		dl := delivery{
			seq: m.seq, before: m.before, after: m.after, time: m.time, expiry: m.expiry,
			sentAt: lm.epoch.Now().UnixMilli(), attempts: lm.machine.Attempts(c.sub, m.seq), redelivered: true,
		}
		switch {
		case parked[m.seq] && (!held || u.Attempts != dl.attempts):
			dl.stage = stageParked // its outcome is committed, even if the router has no acknowledgement
		case held && u.Attempts != dl.attempts:
			continue // the router holds an earlier attempt, so the message is redelivered
		default:
			dl.stage = stageSent
			dl.gapTicket = c.gaps.adopt(u.GetGapAfter(), u.GetGapVersion())
		}
		if l.member != nil {
			dl.bucket = validBucket(u.GetBucket())
			c.group.adopt(c, dl, l.member)
		} else {
			c.deliveries.add(dl)
		}
	}
	// An outcome that arrived during the read may be for another unknown message. Without a delivery it would be
	// acknowledged but not committed.
	if unknown := lm.appendEarlyUnknown(nil, l); len(unknown) > 0 {
		lm.load(l, unknown)
		return
	}
	lm.activate(l, old)
}
