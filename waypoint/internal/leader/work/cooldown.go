package work

import (
	"maps"
	"time"

	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Cooldowns keep one publisher's expensive work from stalling the other users of a shard (guarantee G15, isolation).
//
// The leader commits one batch of operations at a time, as a Raft command. A command normally holds at most MaxBatch of work
// (estimated processor time). But some work cannot be split: a very large transaction, or one message for thousands of
// subscriptions at their limits. The round-robin among publishers (Turns) does not prevent a publisher from putting such work
// into every command. Other users need several consecutive commands to subscribe or to receive a message, and would be delayed by
// each of those commands.
//
// So after such a long command, its publisher is in cooldown for twice as long as the command took, up to maxCooldown. During the
// cooldown, the leader defers the publisher's items (publishes and transactions) from all routers: it tells the router to resend
// them later.
//
// For example, a transaction writes 25,000 records. At 4 µs per Record, the estimated work is 100 ms, which exceeds LongCommand
// (40 ms). If the command then takes 300 ms, the cooldown is 600 ms, so the publisher gets 300 of every 900 ms. If a slow disk
// stretches the command to 1.5 s, the cooldown is capped at 2 s.
const (
	// A command is long if a single item has at least LongCommand of work. A command is also long if one publisher makes the
	// leader check the limits of at least LongCommandVisits nearly full backlogs (see Ingest.chargeLimits).
	LongCommand       = MaxBatch
	LongCommandVisits = 2500

	// cooldownFactor is the ratio of the cooldown to the command's duration. The value 2 limits a publisher to a third of a
	// shard's time. Half of the time would be too much, because each node also holds replicas of the shards that two other nodes
	// lead, and must apply their long commands too.
	cooldownFactor = 2
	maxCooldown    = 2 * time.Second // capped, because a slow disk may have prolonged the command
)

// Cooldowns tracks the publishers that are in cooldown, and when each cooldown ends. The zero value is ready for use.
type Cooldowns struct {
	until map[rpc.Publisher]time.Time

	started  time.Time       // when the leader began to build the current batch
	proposed []rpc.Publisher // the publishers that make the current batch a long command
}

// StartBatch must be called when the leader begins to build a batch.
func (r *Cooldowns) StartBatch(now time.Time) { r.started = now }

// Remaining returns the remaining cooldown of the item's publisher, as of the start of the batch.
func (r *Cooldowns) Remaining(item *rpc.PublishItem) time.Duration {
	if len(r.until) == 0 {
		return 0
	}
	return max(r.until[item.Publisher()].Sub(r.started), 0)
}

// Add records that a publisher makes the current batch a long command. Applied starts the cooldown, because its length depends on
// how long the command takes.
func (r *Cooldowns) Add(publisher rpc.Publisher) { r.proposed = append(r.proposed, publisher) }

// Begin starts a cooldown at once, without a long command. The cooldown has the given length, measured from the start of the
// batch. The leader uses Begin to make a publisher retry a deferred transaction part after WideRetryDelay.
func (r *Cooldowns) Begin(publisher rpc.Publisher, length time.Duration) {
	if r.until == nil {
		r.until = map[rpc.Publisher]time.Time{}
	}
	r.until[publisher] = r.started.Add(length)
}

// Applied starts the cooldowns that Add has scheduled, and removes the cooldowns that have ended.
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
