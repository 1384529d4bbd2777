package ingest

import (
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// overflowSampleTime is the minimum duration of a sample, a period over which overflowWatch counts a backlog's drops.
	overflowSampleTime = time.Second
	// maxOverflowSampleTime is the maximum duration of a valid sample, because a longer sample says little about the present.
	// While a forwarding rule waits, only its retries end samples, so the value must exceed a rule's longest backoff.
	maxOverflowSampleTime = 5 * time.Second
	// overflowSamples is how many consecutive samples must show an overflow before forwarding rules stop waiting for room. With
	// only one sample, a brief burst of local publishes could let another cluster forward its whole backlog into a full
	// subscription.
	overflowSamples = 2
)

// overflowWatch decides when a forwarding rule, which brings in messages from another cluster, stops waiting for a full backlog.
//
// Normally the leader refuses a forwarded message while the backlog is full, and the rule retries until the consumer has made
// room (Ingest.admitForwarded). But this cluster's own (local) publishers do not wait. If they publish faster than the consumer
// consumes, they take all room that becomes free, and the rule would wait forever (guarantee G14). Such a backlog is called
// overflowing. The leader then stores forwarded messages too, although that causes drops.
//
// A backlog counts as overflowing only if it drops more messages than the rules store, because only that excess would have been
// dropped without the rules. For example, if the rules store 1,000 messages during a sample, 900 drops do not count as
// overflowing, but 1,400 do.
//
// Counting every drop would be wrong in two ways. A waiting rule keeps the backlog full, so even a rare local message causes a
// drop. And a rule that has stopped waiting causes drops itself, so that rule would never wait again.
type overflowWatch struct {
	forwarded map[uint64]uint64         // how many forwarded messages have been stored, by the feed (log) that holds them
	samples   map[uint64]overflowSample // by subscription
}

type overflowSample struct {
	began       int64 // in milliseconds, on the Raft group's clock
	excess      int64 // total drops minus total forwarded messages when the sample began; an increase means an overflow
	overflowing int   // how many consecutive earlier samples have overflowed
}

func newOverflowWatch() overflowWatch {
	return overflowWatch{forwarded: map[uint64]uint64{}, samples: map[uint64]overflowSample{}}
}

// isOverflowing updates a subscription's sample, and reports whether local publishers are overflowing the backlog. Call
// isOverflowing whenever a rule finds the subscription full.
func (w *overflowWatch) isOverflowing(cur *shard.Cursor, now int64) bool {
	sample, exists := w.samples[cur.Sub]
	age := time.Duration(now-sample.began) * time.Millisecond
	if exists && age < overflowSampleTime {
		return sample.overflowing >= overflowSamples
	}
	drops := cur.Causes[model.CauseMaxMessages].Add(cur.Causes[model.CauseMaxBytes]).Add(cur.Causes[model.CauseDisk])
	next := overflowSample{began: now, excess: int64(drops.Messages) - int64(w.forwarded[cur.Feed])}
	if exists && age <= maxOverflowSampleTime && next.excess > sample.excess {
		next.overflowing = sample.overflowing + 1
	}
	w.samples[cur.Sub] = next
	return next.overflowing >= overflowSamples
}
