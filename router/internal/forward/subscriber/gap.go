package subscriber

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// gap is the dropped copies that the client has not been told about. The next message that is sent reports them (G6), although
// it is usually older than they are: if the report waited behind the buffer, it would need a message that may never be published.
type gap struct {
	messages uint64
	causes   map[delivery.Cause]uint64
	// knownLost is how many of the messages are known to be accepted and not received. The others make the gap an upper bound.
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

// countGroupDropsLocked adds what the worker has dropped for the whole group. The worker has no time to tell each member.
func (s *Subscriber) countGroupDropsLocked() {
	if s.group == nil {
		return
	}
	dropped := s.group.dropped.Load()
	s.addToGapLocked(delivery.DropWork, dropped-s.groupDropped)
	s.groupDropped = dropped
}

// annotateLocked adds the gap to a copy of d, and reports whether it could. Otherwise the gap waits for a later message.
func (s *Subscriber) annotateLocked(out *endpoint.Outgoing, d *delivery.Delivery) bool {
	if d.IsStream() {
		return false // it may be aborted, and the report would be lost with it
	}
	if s.Link.Credit() == 0 {
		return false // the head would be encoded in vain
	}
	head, tail := d.Content.WithGap(out.Prefix, s.gap.annotation(s.opts.Source.Address, s.dropped))
	return s.replaceHead(out, head, tail)
}

// annotation is like store.GapReport.Annotation. Direct messages have neither a shard nor sequence numbers.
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
