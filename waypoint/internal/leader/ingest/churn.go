package ingest

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/disk"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// While disk space is low, a large backlog gets a disk limit, and may then drop an old message for each new message. Such a
// backlog does not grow. The messages still pass through the Raft log, however, and their space is freed only after a second or
// two. A fast publisher could fill the disk with this churn alone. The feeds with a disk limit therefore share a rate limit,
// beyond which publishes to these feeds wait for the next tick.
//
// The rate is a sixteenth of the disk volume's size per second, within the bounds below. With the default settings, filling the
// space between the thresholds disk.warn and disk.low then takes four seconds. For example, a volume of 2 GiB has a rate of 128
// MiB/s, and 512 MiB between the thresholds.
const (
	// The rate has a minimum because a waiting publish also holds up the publishes behind it in the router's publish stream. At
	// minChurnRate, a full stream (16 MiB by default) delays the router's other publishers by a second.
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
	// The sum over the feeds counts a payload once per feed, although the feeds share one copy. So charge at most the command's
	// size plus the records, which each feed stores separately.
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
