package leader

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A consumer's link attaches again when its router has lost the session with the leader, or when the leader has changed. The
// leader then does not know which messages the consumer holds, so the router reports the link's unsettled deliveries.
//
// The leader reconciles that report with the subscription's dispatch state, called the core (dispatch.Cursor), which has an entry
// for each message that it tracks. That takes two steps, after which the link is activated and can get deliveries:
//
//  1. The existing entries are corrected at once.
//  2. The reported messages without an entry ("unknown" messages) were sent by an earlier leader. Their records (metadata) are
//     read from disk, and entries are created.
//
// For example, the leader has sent 11 and 12 to a link, which loses its session, reattaches and reports only 11. In step 1,
// message 11 stays in flight, and message 12, which was lost with the session, becomes available again. If the link reattaches to
// a new leader instead, 11 has no entry. In step 2, that leader reads the record of 11, and the link adopts the delivery: the new
// entry is in flight on that link.

// attachReport is what a router reports about a link's earlier deliveries in an Attach.
type attachReport struct {
	unacked map[uint64]*pb.UnackedDelivery // by seq
	refused map[uint64]bool                // the seqs that the consumer has marked as undeliverable to this link

	forwarder uint64 // nonzero if the link forwards messages to another cluster; identifies the site that runs the rule
	active    bool   // the link was an active consumer, not a standby
	buckets   []*pb.BucketClaim
}

func newAttachReport(m *pb.Attach) attachReport {
	r := attachReport{active: m.Active, forwarder: m.Forwarder, buckets: m.Buckets}
	if len(m.Unacked)+len(m.Parked) == 0 {
		return r
	}
	r.unacked = make(map[uint64]*pb.UnackedDelivery, len(m.Unacked))
	for _, u := range m.Unacked {
		r.unacked[u.Seq] = u
	}
	r.refused = make(map[uint64]bool, len(m.Parked))
	for _, seq := range m.Parked {
		r.refused[seq] = true
	}
	return r
}

// holds reports whether the report lists e as unsettled, with the same attempt count as e. A reported delivery with another count
// is not the current delivery of the message.
func (r *attachReport) holds(e *dispatch.Entry) bool {
	u := r.unacked[e.Seq]
	return u != nil && u.Attempts == e.Attempts
}

// seqs returns the sorted seqs of all messages in the report.
func (r *attachReport) seqs() []uint64 {
	seqs := slices.AppendSeq(slices.Collect(maps.Keys(r.unacked)), maps.Keys(r.refused))
	slices.Sort(seqs)
	return slices.Compact(seqs)
}

// reconcile applies the report of a link that linkManager.bind has just connected to its cursor, and then activates the link.
func (lm *linkManager) reconcile(l *link) {
	c := l.cursor
	core := lm.dispatcher.coreOf(c)
	if !l.implicit { // An implicit link is a stand-in for a link that has ended, and so has sent no Attach and no report.
		for e := range l.member.consumer.Deliveries {
			switch {
			case e.State != dispatch.Sent:
				// The leader already has the outcome of this delivery, so the report says nothing new about it.
			case !l.report.holds(e):
				// This leader sent the message in an earlier session, but the router does not have the delivery.
				lm.dispatcher.returned(c, e)
				core.Lost(e)
			case l.report.unacked[e.Seq].GetGapVersion() == 0:
				// If this leader attached a gap report to the delivery, the router has left it off; see rpc.FlagsGapOmitted.
				c.gaps.Returned(&e.GapTicket)
			}
		}
	}
	for _, claim := range l.report.buckets {
		core.Claim(l.member.consumer, claim.Bucket, claim.Seq)
	}
	var unknown []uint64
	for _, seq := range l.report.seqs() {
		if e := core.Find(seq); e != nil {
			lm.applyReport(l, e)
		} else {
			unknown = lm.appendIfUnknown(unknown, c, seq)
		}
	}
	lm.load(l, unknown)
}

// applyReport passes the router's report about one message to the core.
func (lm *linkManager) applyReport(l *link, e *dispatch.Entry) {
	switch {
	case l.report.holds(e):
		// If the entry is waiting, the core does not know yet that l has the message, so record that. Otherwise there is nothing
		// to adopt: for example, the core already has the message in flight on l, or l's router was presumed dead and another
		// link got the message.
		if e.State == dispatch.Waiting {
			lm.adopt(l, e)
		}
	case l.report.refused[e.Seq]:
		l.cursor.core.Refuse(l.member.consumer, e)
	}
}

func (lm *linkManager) adopt(l *link, e *dispatch.Entry) {
	l.cursor.core.Adopt(l.member.consumer, e)
	e.SentAt = lm.epoch.Now().UnixMilli()
	u := l.report.unacked[e.Seq]
	e.GapTicket = l.cursor.gaps.Adopt(u.GetGapAfter(), u.GetGapVersion())
}

// appendIfUnknown appends seq if the message is in the backlog and may have been dispatched, but has no entry.
func (lm *linkManager) appendIfUnknown(unknown []uint64, c *cursor, seq uint64) []uint64 {
	if seq <= c.maxDispatchedSeq() && c.find(seq) == nil && !lm.machine.IsSettled(c.sub, seq) {
		return append(unknown, seq)
	}
	return unknown
}

// appendEarlyUnknown appends the messages that have no entry and are not in the link's report, but for which the link has sent an
// early outcome. An outcome is early if it arrives before the link is activated. Each call examines only the outcomes that have
// arrived since the previous call.
func (lm *linkManager) appendEarlyUnknown(unknown []uint64, l *link) []uint64 {
	for _, m := range l.earlyOutcomes[l.earlyChecked:] {
		for i := range m.Items {
			if m.Items[i].Flags&rpc.FlagLate != 0 {
				// The ack-timeout had revoked this delivery, so the link does not hold the message and must not adopt it.
				continue
			}
			if seq := m.Items[i].Seq; l.report.unacked[seq] == nil && !l.report.refused[seq] {
				unknown = lm.appendIfUnknown(unknown, l.cursor, seq)
			}
		}
	}
	l.earlyChecked = len(l.earlyOutcomes)
	return unknown
}

// load reads, on another goroutine, the records of a link's unknown messages, and the time of the backlog's oldest message for
// the attach response. It then calls linkManager.loaded.
func (lm *linkManager) load(l *link, unknown []uint64) {
	c := l.cursor
	unknown = lm.appendEarlyUnknown(unknown, l)
	// An empty backlog has no oldest message, so there may be nothing to read.
	if backlog, _ := lm.machine.Backlog(c.sub); len(unknown) == 0 && backlog.Messages == 0 {
		lm.loaded(l, nil, message.Oldest{})
		return
	}
	sub, feed := c.sub, c.feed.id
	lm.reader.Do(c.payer, func(m *shard.Machine) {
		messages, err := message.ReadPositions(m, feed, unknown)
		var old message.Oldest
		if err == nil {
			old, err = message.ReadOldest(m, sub)
		}
		lm.epoch.Post(func() {
			if err != nil {
				lm.log.Error("cannot read a link's unacknowledged messages", "subscription", c.name, "error", err)
				l.session.Reset("storage failed")
				return
			}
			if l.state == linkLoading && c.feed.id != feed {
				// During the read, a change of the subscription's address or selector has moved the cursor to another feed (log
				// of stored messages). The old feed may have deleted the messages, so read again from the new feed.
				lm.load(l, unknown)
				return
			}
			lm.loaded(l, messages, old)
		})
	})
}

// loaded adds entries for the messages that load has read, and activates the link.
func (lm *linkManager) loaded(l *link, messages []message.Message, old message.Oldest) {
	if l.state != linkLoading {
		return // the link was closed during the read
	}
	c := l.cursor
	for i := range messages {
		m := &messages[i]
		if c.find(m.Seq) == nil && lm.machine.IsSettled(c.sub, m.Seq) {
			continue // the message left the backlog during the read
		}
		e := lm.dispatcher.track(c, m)
		isReported := l.report.unacked[m.Seq] != nil || l.report.refused[m.Seq]
		if isReported {
			lm.applyReport(l, e)
		} else if e.State == dispatch.Waiting {
			lm.adopt(l, e) // The message is not in the report, but the link has sent an early outcome for it, and so held it.
		}
	}
	// An outcome that arrived during the read may be for another unknown message, so load that message too. If the message had no
	// entry, the leader would confirm the outcome to the router without committing it.
	if unknown := lm.appendEarlyUnknown(nil, l); len(unknown) > 0 {
		lm.load(l, unknown)
		return
	}
	lm.activate(l, old)
}
