package ingest

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/disk"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// This file keeps fast publishers from filling a disk that is already low on space.
//
// While disk space is low, a large backlog gets a cap on its size, the disk limit, and may then drop an old message for each new
// message. The backlog does not grow, but this turnover (churn) still takes space: every message passes through the Raft log, and
// its space is freed only after a second or two. So all feeds (message logs) whose backlogs have a disk limit share one rate
// limit. Beyond that rate, publishes to these feeds wait for the leader's next tick, which comes every 200 ms.
//
// The rate is a sixteenth of the disk volume's size per second, within the bounds below. With the default settings, filling the
// space between the thresholds disk.warn and disk.low then takes four seconds. For example, a volume of 2 GiB has a rate of 128
// MiB/s, and 512 MiB between the thresholds.
const (
	// The rate has a minimum because a router sends all its publishes to a shard in one ordered stream, so a waiting publish also
	// holds up the router's other publishers. If the stream is full (16 MiB by default), working through it at minChurnRate
	// delays those publishers by a second.
	minChurnRate = 16 << 20
	maxChurnRate = 256 << 20
)

// churnPacer paces the publishes to feeds with a disk limit.
type churnPacer struct {
	limits    *disk.Limits
	volume    func() uint64
	used      uint64 // bytes since the last tick
	exhausted bool
}

func (c *churnPacer) tick() {
	c.used = 0
	c.exhausted = false
}

func (c *churnPacer) paces(t *batchFeed) bool { return c.limits.Affects(t.ID) }

// charge counts the bytes that a batch stores in paced feeds toward the rate limit.
func (c *churnPacer) charge(b *batch.Batch, feeds []*batchFeed) {
	var bytes, records uint64
	for _, t := range feeds {
		if c.paces(t) {
			bytes += t.Added.Bytes
			records += t.recordBytes
		}
	}
	if bytes == 0 {
		return
	}
	// bytes is too high if a message goes to several feeds, because the feeds share one copy of the payload. b.Size counts each
	// payload once, and records adds the metadata that each feed stores separately. But b.Size also includes the publishes to
	// feeds that are not paced. Both figures can be too high, so charge the smaller one.
	c.used += min(bytes, uint64(b.Size)+records)
	rate := min(max(c.volume()/16, minChurnRate), maxChurnRate)
	c.exhausted = c.used >= rate/uint64(time.Second/loop.TickInterval)
}

// waitsForChurn reports whether a stream's next item has to wait for the next tick.
func (in *Ingest) waitsForChurn(item *rpc.PublishItem, feeds batchFeeds) bool {
	if !in.churn.exhausted {
		return false
	}
	if item.Transaction {
		return true // A transaction's addresses are not decoded yet, so assume that one of them has a disk limit.
	}
	t := in.feedsOn(feeds, item.Address)
	return in.churn.paces(t) || slices.ContainsFunc(t.selected, in.churn.paces)
}
