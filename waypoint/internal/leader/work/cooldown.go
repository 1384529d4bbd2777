package work

import (
	"maps"
	"time"

	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Some work cannot be split to fit MaxBatch: a wide transaction, or one message for thousands of subscriptions at their
// limits. Turns alone would let a publisher put such work into every command. Other users need several commands in a row to
// subscribe or to receive a message, and would wait for each. So after a long command its publisher rests: the leader defers
// it, in all sessions, for twice as long as the command took (G15).
const (
	LongCommand       = MaxBatch // of one item
	LongCommandVisits = 2500     // of subscriptions at their limits

	// cooldownFactor leaves a publisher a third of a shard's time. Half is too much, because a node also applies the long
	// commands of the leaders on two other nodes.
	cooldownFactor = 2
	maxCooldown    = 2 * time.Second // a slow disk may have prolonged the command
)

// Cooldowns holds the publishers that have caused a long command. The zero value is ready for use.
type Cooldowns struct {
	until map[rpc.Publisher]time.Time

	started  time.Time       // when the batch was begun
	proposed []rpc.Publisher // that make it long
}

// StartBatch must be called when a batch is begun.
func (r *Cooldowns) StartBatch(now time.Time) { r.started = now }

// Remaining returns how long a publisher still rests, as of the start of the batch.
func (r *Cooldowns) Remaining(item *rpc.PublishItem) time.Duration {
	if len(r.until) == 0 {
		return 0
	}
	return max(r.until[item.Publisher()].Sub(r.started), 0)
}

// Add makes a publisher rest after the batch.
func (r *Cooldowns) Add(publisher rpc.Publisher) { r.proposed = append(r.proposed, publisher) }

// Begin makes a publisher rest from the start of the batch on.
func (r *Cooldowns) Begin(publisher rpc.Publisher, length time.Duration) {
	if r.until == nil {
		r.until = map[rpc.Publisher]time.Time{}
	}
	r.until[publisher] = r.started.Add(length)
}

// Applied starts the rests that the batch has caused, and forgets those that are over.
func (r *Cooldowns) Applied(now time.Time) {
	maps.DeleteFunc(r.until, func(_ rpc.Publisher, until time.Time) bool { return !until.After(now) })
	if r.until == nil {
		r.until = map[rpc.Publisher]time.Time{}
	}
	for _, publisher := range r.proposed {
		r.until[publisher] = now.Add(min(cooldownFactor*now.Sub(r.started), maxCooldown))
	}
	r.proposed = queue.Emptied(r.proposed)
}
