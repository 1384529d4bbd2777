package leader

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Selectors of a queue's consumers.
//
// A queue stores every message, so its consumers' selectors are evaluated on dispatch. A message that a link does not
// select is treated as undeliverable to it, without having been sent: it waits for the other links, and is parked when
// none is left. Nothing is replicated; a new leader evaluates the selectors again.

// maxUnselected is how many unselected messages a cursor passes over before they count against maxTracked.
const maxUnselected = 10_000

// selects reports whether the link's selector, if it has one, matches a message. A malformed message matches, as on ingest.
func (d *dispatcher) selects(l *link, m *message) bool {
	if l.selector == nil {
		return true
	}
	var head amqp.Sections
	if _, err := head.ScanHead(m.payload); err != nil {
		return true
	}
	scanned := selector.NewMessage(&head)
	selected := l.selector.Selects(&scanned)
	d.work += scanned.Work()
	return selected
}

// passUnselected leaves a message that pick has returned to the links other than l. dl is nil if it has no delivery yet,
// and bucket is 0 unless the message has a group that dl does not record.
func (d *dispatcher) passUnselected(c *cursor, l *link, m *message, dl *delivery, bucket uint16) {
	if dl == nil {
		c.deliveries.add(d.newDelivery(c, m, stageWaiting))
		dl, c.next = c.deliveries.find(m.seq), m.seq
	}
	if bucket != 0 {
		dl.bucket = bucket
	}
	c.group.unselected[m.seq] = struct{}{}
	if c.group.exclude(m.seq, l.member) {
		c.deliveries.setStage(dl, stageParked)
		d.reads.forgetAside(c, m.seq)
	} else {
		d.reads.setAside(c, m)
	}
}

// unselectedStall describes the messages that no attached consumer selects, if there are any. c may be nil.
func (c *cursor) unselectedStall() (*pb.Stall, bool) {
	if c == nil || c.group == nil || c.group.links == 0 {
		return nil, false
	}
	s := &pb.Stall{Reason: rpc.StallUnselected}
	for seq := range c.group.unselected {
		if dl := c.deliveries.find(seq); dl != nil && dl.stage == stageParked {
			if s.Count++; s.Seq == 0 || seq < s.Seq {
				s.Seq = seq
			}
		}
	}
	if s.Count >= maxUnselected {
		s.Limit = maxUnselected
	}
	return s, s.Count > 0
}
