package replay

import (
	"time"

	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// While the shard has live traffic (new messages for subscribers that are caught up), reads of old messages are paced. All
// replays (cursors that have been moved back by a seek) and the Backfill together get one small read, a turn, per replayInterval.
// For example, a single replay reads 64 messages every 8 ms, or 8,000 per second. If two users replay, each gets 4,000 per
// second.
//
// The reads are not made smaller still, because each read has a fixed cost: it wakes the router and the subscriber, or commits a
// command. At the same message rate, more frequent reads would delay live messages more. "go run ./test/bench replay" measures
// that delay.
const (
	replayInterval        = 8 * time.Millisecond
	PacedReadMessages     = 64
	pacedBackfillMessages = 96 // The records per backfill read. They also enlarge a command, which delays live publishes.
	// LiveTrafficWindow is how long after its last live message a shard counts as having live traffic.
	LiveTrafficWindow = time.Second
)

// Pacer throttles replays to keep the latency of live subscribers low. An unpaced replay saturates the leader, the subscriber's
// router and the connection between the two, and live messages queue behind the replay at each point.
//
// Only the messages that were stored before a seek are paced. That set is finite, so a replay always ends, and a subscriber that
// has merely fallen behind catches up at full speed.
type Pacer struct {
	epoch  *loop.Epoch
	reader *message.Reader

	liveUntil time.Time
	nextRead  time.Time
	waiters   queue.Fair[fairnessKey, waiter] // a timer is set whenever waiters is not empty
}

// fairnessKey identifies a user, or the backfill. The Pacer serves the keys round-robin, so that a user with many replays does
// not stall other users (G15).
type fairnessKey struct {
	user     string
	backfill bool
}

// A waiter is called on the leader's loop when its turn to read comes. It returns false if it no longer needs the turn, which
// then goes to the next waiter. A waiter must not call the Pacer.
type waiter func() (taken bool)

// NewPacer returns a pacer whose reads run on r.
func NewPacer(epoch *loop.Epoch, r *message.Reader) *Pacer {
	return &Pacer{epoch: epoch, reader: r}
}

// RecordLiveTraffic records that a new message has arrived for a subscriber that was caught up. Replays are then paced for
// LiveTrafficWindow.
func (p *Pacer) RecordLiveTraffic() { p.liveUntil = p.epoch.Now().Add(LiveTrafficWindow) }

// Active reports whether replays are paced now.
func (p *Pacer) Active() bool { return p.epoch.Now().Before(p.liveUntil) }

// Turn is one replay's place in the pacer's queue. The zero value is not queued.
type Turn struct {
	queued bool
	due    bool
}

// IsDue reports whether a replay of user may read now. If not, the Pacer queues t, and calls wake on the loop when the turn
// comes. wake returns false if the replay has ended, so that the next waiter gets the turn.
func (p *Pacer) IsDue(t *Turn, user string, wake func() bool) bool {
	if !t.due && !t.queued {
		t.queued = true
		p.enqueue(fairnessKey{user: user}, func() bool {
			*t = Turn{due: wake()}
			return t.due
		})
	}
	return t.due
}

// Use spends the turn when the replay starts a read. The replay's next read must wait for a new turn.
func (t *Turn) Use() { t.due = false }

// readForBackfill runs f off the loop: immediately, or in the backfill's next turn if paced is set.
func (p *Pacer) readForBackfill(paced bool, f func(*shard.Machine)) {
	if !paced {
		p.reader.Do(message.NoUser, f)
		return
	}
	p.enqueue(fairnessKey{backfill: true}, func() bool {
		p.reader.Do(message.NoUser, f)
		return true
	})
}

func (p *Pacer) enqueue(key fairnessKey, w waiter) {
	if p.waiters.IsEmpty() {
		p.setTimer()
	}
	p.waiters.Push(key, w)
}

func (p *Pacer) setTimer() {
	wait := max(p.nextRead.Sub(p.epoch.Now()), 0)
	p.nextRead = p.epoch.Now().Add(wait + replayInterval)
	time.AfterFunc(wait, func() { p.epoch.Post(p.giveTurn) })
}

// giveTurn lets one waiter read, or all waiters if the live traffic has ended.
func (p *Pacer) giveTurn() {
	for !p.waiters.IsEmpty() {
		offer := p.waiters.Pop()
		if taken := offer(); taken && p.Active() {
			break
		}
	}
	if !p.waiters.IsEmpty() {
		p.setTimer()
	}
}
