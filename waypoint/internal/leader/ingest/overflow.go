package ingest

import (
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// overflowSampleTime is the shortest time over which drops are compared.
	overflowSampleTime = time.Second
	// maxOverflowSampleTime exceeds the longest pause of a waiting rule. A longer sample says little about the present.
	maxOverflowSampleTime = 5 * time.Second
	// overflowSamples is how many samples in a row must overflow, so that a single burst does not let a site's backlog
	// in.
	overflowSamples = 2
)

// overflowWatch finds the full backlogs that local publishers are overflowing anyway. A rule does not wait for those,
// because the publishers would take every place that becomes free (G14).
//
// Drops alone do not show that. A rule keeps a backlog full, so even a rare local message causes a drop. And a rule
// that has stopped waiting causes drops itself, so it would never wait again. Only drops beyond the number of forwarded
// messages would have happened without the rules.
type overflowWatch struct {
	forwarded map[uint64]uint64         // by topic, the stored messages of all rules
	samples   map[uint64]overflowSample // by subscription
}

type overflowSample struct {
	began       int64 // in elapsed milliseconds
	excess      int64 // the drops minus the forwarded messages, at that time
	overflowing int   // how many samples in a row before this one have overflowed
}

func newOverflowWatch() overflowWatch {
	return overflowWatch{forwarded: map[uint64]uint64{}, samples: map[uint64]overflowSample{}}
}

// isOverflowing is called whenever a rule finds a subscription full.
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
