package shard

import "github.com/posthouse/posthouse/router/common/model"

// Throughput holds a subscription's cumulative counters:
//   - In counts the messages that the subscription has received.
//   - Out counts the messages that were acknowledged, rejected, dead-lettered, expired, requeued or superseded. It excludes the
//     messages that a limit or an operator has dropped.
//   - Through is the seq up to which every message is settled. While Through is unchanged, the backlog has the same oldest
//     message.
type Throughput struct {
	In, Out Totals
	Through uint64
}

func (c *cursor) throughput() Throughput {
	elsewhere := c.dropped[model.CauseElsewhere].Add(c.suspension.elsewhere)
	tp := Throughput{In: c.feed.head.Totals.Sub(c.start.Totals).Sub(elsewhere), Out: c.acknowledged, Through: c.floor.Seq}
	causes := [...]model.Cause{model.CauseRejected, model.CauseMaxDeliveries, model.CauseExpired, model.CauseRequeued, model.CauseSuperseded}
	for _, cause := range causes {
		tp.Out = tp.Out.Add(c.dropped[cause])
	}
	return tp
}

// EachThroughput calls fn with the Throughput of each subscription in subs. fn runs with the Machine's lock held, and must not
// call the Machine.
func (m *Machine) EachThroughput(subs []uint64, fn func(sub uint64, tp Throughput)) {
	m.eachCursor(subs, func(c *cursor) { fn(c.sub, c.throughput()) })
}

// EachBacklog is like EachThroughput, but passes the size of each backlog to fn (Cursor.ListedBacklog).
func (m *Machine) EachBacklog(subs []uint64, fn func(sub uint64, backlog Totals)) {
	m.eachCursor(subs, func(c *cursor) { fn(c.sub, listedBacklog(c.limits, c.backlog(), c.isAbsent())) })
}
