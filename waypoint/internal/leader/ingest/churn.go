package ingest

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/disk"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A backlog that drops messages at its disk limit does not grow. The messages still pass through the log, however, and their
// space is freed only after a second or two. A fast publisher could fill the disk with this churn alone. The feeds with a disk
// limit therefore share a rate limit, beyond which publishes to these feeds wait for the next tick.
//
// The rate is a sixteenth of the volume per second, within the bounds below. With the default thresholds, the space between
// disk.warn and disk.low then lasts four seconds. For example, a volume of 2 GiB has a rate of 128 MiB/s, and 512 MiB between the
// thresholds.
const (
	// At this rate, each full publish stream (16 MiB by default) delays its router's other publishers by a second.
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
	// Feeds may share payloads, but each feed has its own records.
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
		return true // the part's addresses are not decoded yet
	}
	t := in.feedsOn(feeds, item.Address)
	return in.churn.paces(t) || slices.ContainsFunc(t.selected, in.churn.paces)
}
