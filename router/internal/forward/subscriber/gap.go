package subscriber

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// gap counts the messages that the router has dropped for this subscriber, and has not reported to the client yet. The report is
// an annotation that is attached to the next message that is sent (G6), so the report usually arrives before the point where
// messages are missing. For example, if messages 1 to 1,000 fill the buffer and the next 5 are dropped, message 1 carries the
// report. A report that waited behind the buffer would need a later message, which may never be published.
type gap struct {
	messages uint64
	causes   map[delivery.Cause]uint64
	// knownLost is how many of the dropped messages are certain to be lost: the publisher was told "accepted", and this client
	// should have received them. If knownLost is less than gap.messages, the report is marked as an upper bound.
	knownLost uint64
}

func (s *Subscriber) addToGapLocked(cause delivery.Cause, copies uint64) {
	if copies == 0 {
		return
	}
	if s.gap.causes == nil {
		s.gap.causes = map[delivery.Cause]uint64{}
	}
	s.gap.causes[cause] += copies
	s.gap.messages += copies
	s.dropped += copies
}

// hasGapLocked reports whether there are drops to report.
func (s *Subscriber) hasGapLocked() bool {
	s.countGroupDropsLocked()
	return s.gap.messages > 0
}

// countGroupDropsLocked adds to the gap the messages that were dropped for the subscriber's whole Group (one user's subscribers
// to one address or pattern). Each user has a worker that passes messages to the user's subscribers in the background
// (worker.go), and that drops messages when overloaded. The worker only increments Group.dropped, because updating each
// subscriber would take too long.
func (s *Subscriber) countGroupDropsLocked() {
	if s.group == nil {
		return
	}
	dropped := s.group.dropped.Load()
	s.addToGapLocked(delivery.DropWork, dropped-s.groupDropped)
	s.groupDropped = dropped
}

// annotateLocked attaches the gap report to out, a copy of d. If it returns false, the report waits for a later message.
func (s *Subscriber) annotateLocked(out *endpoint.Outgoing, d *delivery.Delivery) bool {
	if d.IsStream() {
		return false // A stream (a message that is still arriving) may be aborted, which would lose the report.
	}
	if s.Link.Credit() == 0 {
		return false // without credit, encoding the report would be wasted work
	}
	head, tail := d.Content.WithGap(out.Prefix, s.gap.annotation(s.opts.Source.Address, s.dropped))
	return s.replaceHead(out, head, tail)
}

// annotation encodes the gap report. The format is that of store.GapReport.Annotation, without the shard and the sequence
// numbers, which direct messages do not have. total counts all drops on the link so far.
func (g *gap) annotation(address string, total uint64) amqp.Map {
	var causes amqp.Map
	for _, cause := range slices.Sorted(maps.Keys(g.causes)) {
		causes = append(causes, amqp.MapEntry{Key: string(cause), Value: g.causes[cause]})
	}
	m := amqp.Map{
		{Key: "messages", Value: g.messages}, {Key: "total", Value: total},
		{Key: "address", Value: address}, {Key: "causes", Value: causes},
	}
	if g.knownLost < g.messages {
		m = append(m, amqp.MapEntry{Key: "upper-bound", Value: true})
	}
	return m
}
