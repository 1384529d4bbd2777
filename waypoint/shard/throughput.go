package shard

import "github.com/posthouse/posthouse/waypoint/model"

// Throughput is what has come to a subscription since it was made, and what its subscriber has done with: messages that were lost to a limit, or that an operator
// took out, are not in Out. Through is up to where nothing is left: while that stands still, so does the oldest message.
type Throughput struct {
	In, Out Totals
	Through uint64
}

func (c *cursor) throughput() Throughput {
	f := Throughput{In: c.topic.head.Totals.Sub(c.start.Totals).Sub(c.dropped[model.CauseElsewhere]), Out: c.acked, Through: c.floor.Seq}
	for _, cause := range [...]model.Cause{model.CauseRejected, model.CauseMaxDeliveries, model.CauseExpired, model.CauseRequeued} {
		f.Out = f.Out.Add(c.dropped[cause])
	}
	return f
}

// EachThroughput calls fn for each cursor, with the machine's lock held for some of them at a time.
func (m *Machine) EachThroughput(fn func(sub uint64, f Throughput)) {
	subs := m.Subs()
	m.inChunks(len(subs), func(i int) {
		if c := m.cursors[subs[i]]; c != nil {
			fn(c.sub, c.throughput())
		}
	}, nil)
}
