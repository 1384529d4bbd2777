package ingest

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/disk"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A backlog that drops messages at its disk limit does not grow, but its messages still pass through the log, and their
// space returns only after a second or two. A fast publisher could fill the disk with this churn alone. So the topics
// with a disk limit share a rate, beyond which their publishes wait for the next tick.
//
// The rate is a sixteenth of the volume per second, within these bounds. With the default thresholds, the space between
// disk.warn and disk.low then lasts four seconds.
const (
	minChurnRate = 16 << 20 // a full publish stream delays its router's other publishers by a second for each such stream
	maxChurnRate = 256 << 20
)

// churnPacer paces the publishes to topics with a disk limit.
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

// charge counts what a batch stores in the paced ones among its topics.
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
	// Topics may share payloads, but each has its own records.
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
		return true // its addresses are not decoded yet
	}
	t := in.feedsOn(feeds, item.Address)
	return in.churn.paces(t) || slices.ContainsFunc(t.selected, in.churn.paces)
}
