package leader

import (
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// While the shard has live traffic, all replays together get one small read per replayInterval.
const (
	replayInterval        = 2 * time.Millisecond
	pacedReadMessages     = 32
	pacedBackfillMessages = 128
	// liveFor is how long after its last live message a shard counts as having live traffic.
	liveFor = time.Second
)

// replayPacer keeps replays from delaying live subscribers. An unpaced replay saturates the leader, the subscriber's
// router and the connection between them, and live messages then wait behind it at each.
//
// Only the messages that were stored before a seek are paced. They are finite, so a replay always ends, and a subscriber
// that has merely fallen behind catches up at full speed.
type replayPacer struct {
	epoch  *loop.Epoch
	reader *reader

	liveUntil time.Time
	nextRead  time.Time
}

// newReplayPacer returns a pacer whose reads run on r.
func newReplayPacer(epoch *loop.Epoch, r *reader) *replayPacer {
	return &replayPacer{epoch: epoch, reader: r}
}

// sawLive records that a new message has woken a subscriber that had received everything.
func (p *replayPacer) sawLive() { p.liveUntil = p.epoch.Now().Add(liveFor) }

// active reports whether replays are paced now.
func (p *replayPacer) active() bool { return p.epoch.Now().Before(p.liveUntil) }

// read runs f off the loop: at once, or in its turn if paced is set.
func (p *replayPacer) read(paced bool, f func(*shard.Machine)) {
	if !paced {
		p.reader.do(f)
		return
	}
	wait := max(p.nextRead.Sub(p.epoch.Now()), 0)
	p.nextRead = p.epoch.Now().Add(wait + replayInterval)
	time.AfterFunc(wait, func() { p.epoch.Post(func() { p.reader.do(f) }) })
}
