package replay

import (
	"time"

	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// These constants set how fast old messages are replayed while the Pacer throttles replays to protect live messages. The Pacer
// allows one small read, called a turn, per replayInterval. All replays of the shard share these turns with the Backfill, which
// copies retained messages' records to a subscription that seeks back. For example, a single replay reads 64 messages every 8 ms,
// or 8,000 per second. If two users replay, each gets 4,000.
//
// Smaller, more frequent reads would delay live messages more, because each read has a fixed cost: it wakes the router and the
// subscriber, or commits a command. "go run ./test/bench replay" measures that delay.
const (
	replayInterval        = 8 * time.Millisecond
	PacedReadMessages     = 64
	pacedBackfillMessages = 96 // Records per turn. They all go into one command, and a larger command delays live publishes.
	// LiveTrafficWindow is how long pacing continues after the last live message.
	LiveTrafficWindow = time.Second
)

// Pacer slows down replays so that they do not delay live messages. A replay rereads old messages after a seek. A live message is
// a new message for a subscriber that is caught up. At full speed, a replay saturates the leader, the subscriber's router and
// their connection, and live messages queue behind it.
//
// Pacing applies only while live messages arrive, and only to messages that were stored before the seek. So a replay always ends,
// and a subscriber that has merely fallen behind catches up at full speed.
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

// A waiter is a callback that is offered a turn, on the leader's loop. It returns false to pass the turn to the next waiter. It
// must not call the Pacer.
type waiter func() (taken bool)

// NewPacer returns a pacer whose reads run on r.
func NewPacer(epoch *loop.Epoch, r *message.Reader) *Pacer {
	return &Pacer{epoch: epoch, reader: r}
}

// RecordLiveTraffic records the arrival of a live message, which turns pacing on for LiveTrafficWindow.
func (p *Pacer) RecordLiveTraffic() { p.liveUntil = p.epoch.Now().Add(LiveTrafficWindow) }

// Active reports whether replays are paced now.
func (p *Pacer) Active() bool { return p.epoch.Now().Before(p.liveUntil) }

// Turn tracks whether one replay is waiting for a turn, or has been given one. The zero value means neither.
type Turn struct {
	queued bool
	due    bool
}

// IsDue reports whether the user's replay may read now. If not, the replay joins the queue, and the Pacer calls wake on the loop
// when its turn comes. wake returns false to decline the turn.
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

// readForBackfill runs f, a read of the Backfill, on the message.Reader and so outside the leader's loop goroutine. If paced is
// true, the read first waits for a turn.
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

// giveTurn offers a turn to the waiters in order, until one takes it. If pacing has ended because no live messages arrive, every
// waiter is offered a turn at once.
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
