package store

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/model"
)

// GapReport tells a subscriber about messages that its subscription has dropped. The count for model.CausePartitioned is an
// upper bound.
type GapReport struct {
	model.Gap
	Address string
	Shard   uint32
	// Unknown is the number of partitioned routers that have not yet reported how many publishes bypassed the subscription.
	Unknown uint64
}

// Annotation returns the value of the delivery's gap annotation.
func (g *GapReport) Annotation() amqp.Map {
	causes := amqp.Map{}
	for cause, n := range g.Causes {
		if n > 0 {
			causes = append(causes, amqp.MapEntry{Key: model.Cause(cause).String(), Value: n})
		}
	}
	slices.SortFunc(causes, func(a, b amqp.MapEntry) int { return cmp.Compare(a.Key.(string), b.Key.(string)) })
	var ranges []any
	for _, r := range g.Ranges {
		ranges = append(ranges, amqp.Map{
			{Key: "from", Value: r.From}, {Key: "through", Value: r.Through},
			{Key: "messages", Value: r.Messages}, {Key: "cause", Value: r.Cause.String()},
		})
	}
	m := amqp.Map{
		{Key: "messages", Value: g.Messages}, {Key: "address", Value: g.Address}, {Key: "shard", Value: g.Shard},
		{Key: "causes", Value: causes}, {Key: "ranges", Value: ranges},
	}
	if g.Unknown > 0 {
		m = append(m, amqp.MapEntry{Key: "partitioned-unknown", Value: g.Unknown})
	}
	if g.UnknownCause != 0 {
		m = append(m, amqp.MapEntry{Key: "unknown-cause", Value: g.UnknownCause.String()})
	}
	return m
}
