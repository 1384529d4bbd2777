package disk

import (
	"log/slog"
	"math"
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// TrimDelay is the usual time between two sweeps of a feed. Waiting lets a sweep trim fewer and longer ranges.
	TrimDelay = 2 * time.Second
	// The delay is longer if sweeping would be expensive. It is at least trimDelayPerFeed for each watched feed, which limits a
	// shard to 5,000 timed sweeps per second. It is also at least trimDelayPerStep for each step (a lookup by Machine.Unneeded)
	// of the feed's last sweep, so that a feed with long sweeps takes only a few percent of the leader's time.
	trimDelayPerFeed = 200 * time.Microsecond
	trimDelayPerStep = 10 * time.Microsecond

	// minSweepSteps is the basic budget of steps that all sweeps share in each batch (one Raft command). That many steps take 1
	// to 2 ms.
	minSweepSteps = 8192
	// sweepStepsPerRange is added to minSweepSteps for each range that the batch settles, so that sweeps keep up with any
	// traffic.
	sweepStepsPerRange = 4
	// sweepTurn is how many steps the sweep of one feed takes before the next feed gets a turn.
	sweepTurn = 1024
)

// TrimConfig configures the Trimmer of one period of leadership. All fields are required.
type TrimConfig struct {
	Machine      *shard.Machine
	CommandBytes int                    // the usual bound on the size of a command
	TrimBytes    int64                  // how much a feed must grow to be swept before the usual delay
	HasDiskLimit func(feed uint64) bool // reports whether a subscription of the feed has a disk limit
	Now          func() time.Time       // the loop's time
	Log          *slog.Logger
}

// Trimmer frees disk space by deleting (trimming) the messages that no subscription needs. A feed is a log of messages that
// subscriptions share. The Trimmer deletes from the middle of a feed too, so that one old, unacknowledged message does not keep
// all later messages on disk (G14).
//
// A feed may have a history: messages that are retained so that a subscription can seek back and replay them. Those messages
// stay. Among them, the Trimmer deletes only the copies that were appended when an operator redelivered dropped messages.
//
// The Trimmer examines only watched feeds, so each change that may free messages must be followed by a call to Watch.
//
// A sweep goes through a feed from the front, over as many batches as necessary, and trims every unneeded range. A sweep starts
// only if messages may have become unneeded since the previous sweep started, and one of these holds:
//
//   - TrimDelay has passed.
//   - The feed has grown by TrimConfig.TrimBytes and by a quarter, and more than half of the feed may be unneeded. This keeps
//     fast traffic from piling up during the delay.
//   - A backlog of the feed has a disk limit, a cap that applies while disk space is low. The backlog has then stopped growing,
//     but the dropped messages would still fill the disk.
//
// For example, if a sweep leaves 100 MiB and TrimBytes is 8 MiB, the next sweep starts after 2 s, or earlier if the feed reaches
// 125 MiB while the backlog is less than half of that.
//
// A sweep takes a few steps for each hole (a range that is already deleted). Remembering the ranges that consumers have just
// settled, and trimming only those, would avoid that cost. But sweeps would still be needed, because messages also become
// unneeded when a subscription is deleted or suspended or a history advances, and because a new leader would not have that list.
type Trimmer struct {
	cfg TrimConfig

	watched  map[uint64]*trimState // the feeds that may have messages to delete
	sweeping []*trimState          // the sweeps in progress, in round-robin order
	found    []shard.Range         // scratch space
}

type trimState struct {
	changed  bool // messages may have become unneeded since the last sweep started
	sweeping bool // in Trimmer.sweeping

	// The remaining fields describe the sweep in progress or, if there is none, the last sweep.
	sweep     shard.Sweep
	steps     int
	remaining uint64    // the feed's stored bytes at the start of the sweep, minus the trimmed bytes
	ended     time.Time // When the last sweep ended. Before the first sweep, this is when the feed was first watched.
	history   uint64    // If the sweep stops where a history begins, this is the ID of that history's feed. Otherwise it is 0.
}

// NewTrimmer returns a trimmer that watches all feeds that store messages, because the previous leader may have left unneeded
// messages. Empty feeds are omitted because every tick visits each watched feed, and a shard may have tens of thousands of them.
func NewTrimmer(cfg TrimConfig) *Trimmer {
	t := &Trimmer{cfg: cfg, watched: map[uint64]*trimState{}}
	for _, id := range cfg.Machine.NonEmptyFeedIDs() {
		t.Watch(id)
	}
	return t
}

// Watch records that some messages of a feed may have become unneeded.
func (t *Trimmer) Watch(feed uint64) {
	state := t.watched[feed]
	if state == nil {
		state = &trimState{ended: t.cfg.Now()}
		t.watched[feed] = state
	}
	state.changed = true
}

// Tick starts the sweeps that are due, and stops watching the feeds that have nothing left to delete.
func (t *Trimmer) Tick() {
	now := t.cfg.Now()
	delay := max(TrimDelay, time.Duration(len(t.watched))*trimDelayPerFeed)
	for id, state := range t.watched {
		if state.sweeping {
			continue
		}
		waited := now.Sub(state.ended) >= max(delay, time.Duration(state.steps)*trimDelayPerStep)
		// A disk limit on the feed's history counts too. state.history is that history's own feed, or 0.
		isDiskLow := t.cfg.HasDiskLimit(id) || t.cfg.HasDiskLimit(state.history)
		if waited || isDiskLow || t.needsEarlySweep(id, state) {
			t.startSweep(id, state)
		}
	}
}

// needsEarlySweep reports whether a feed has grown so much that the sweep cannot wait for the usual delay.
func (t *Trimmer) needsEarlySweep(id uint64, state *trimState) bool {
	if !state.changed {
		return false
	}
	feed, _ := t.cfg.Machine.Feed(id)
	hasGrown := feed.Stored.Bytes >= state.remaining+max(uint64(t.cfg.TrimBytes), state.remaining/4)
	// G14 allows a feed to store up to twice the bytes that its subscriptions need. Below that size, an early sweep is
	// unnecessary, and would only slow down the consumers.
	return hasGrown && feed.Stored.Bytes > 2*t.cfg.Machine.Needed(id).Bytes
}

// startSweep starts a sweep of a feed, unless the sweep could not find anything to delete.
func (t *Trimmer) startSweep(id uint64, state *trimState) {
	feed, exists := t.cfg.Machine.Feed(id)
	if !exists || feed.Stored.Messages == 0 {
		delete(t.watched, id)
		return
	}
	if !state.changed && state.history == 0 {
		// The last sweep has covered the whole feed, and no message has become unneeded since.
		delete(t.watched, id)
		return
	}
	// The sweep ends at the feed's newest message (the head), or earlier, where the history begins.
	through := feed.Head.Seq
	state.history = 0
	if history, ok := t.cfg.Machine.History(feed.View); ok && history.Floor < through {
		// The history's start (its floor) advances over time and frees messages, but nothing calls Watch when that happens.
		// Setting state.history keeps the feed watched until the floor reaches the head.
		through = history.Floor
		state.history = history.Sources[0].Feed
	}
	if !state.changed && through == state.sweep.Through {
		// The history has not moved since the last sweep. Look again after another delay.
		state.ended = t.cfg.Now()
		return
	}
	*state = trimState{
		sweeping: true, sweep: shard.Sweep{Feed: id, Through: through}, remaining: feed.Stored.Bytes, history: state.history,
	}
	t.sweeping = append(t.sweeping, state)
}

// Collect advances the sweeps round-robin, and adds the resulting trims to the batch. The trims use at most about an eighth of
// the command.
func (t *Trimmer) Collect(b *batch.Batch) {
	if len(t.sweeping) == 0 {
		return
	}
	budget := minSweepSteps + sweepStepsPerRange*settledRanges(&b.Cmd)
	sizeLimit := b.Size + t.cfg.CommandBytes/8
	for len(t.sweeping) > 0 && budget > 0 && b.Size <= sizeLimit {
		state := t.sweeping[0]
		t.sweeping = t.sweeping[1:]
		budget -= t.advance(b, state)
		if s := &state.sweep; s.Done && state.history != 0 && !s.OnlyCopies {
			// The sweep has stopped where the history begins. The history's messages must stay, but copies of redelivered
			// messages need not, so go through the feed a second time for those.
			*s = shard.Sweep{Feed: s.Feed, Through: s.Through, OnlyCopies: true}
		}
		if state.sweep.Done {
			state.sweeping = false
			state.ended = t.cfg.Now()
		} else {
			t.sweeping = append(t.sweeping, state)
		}
	}
}

// settledRanges returns the number of ranges that a command acknowledges or drops.
func settledRanges(cmd *shard.Command) (n int) {
	for _, x := range slices.Concat(cmd.Ack, cmd.Rejected) {
		n += len(x.Ranges)
	}
	for _, x := range cmd.Drop {
		n += len(x.Ranges)
	}
	return n
}

// advance runs one turn of a sweep, and returns the number of steps taken.
func (t *Trimmer) advance(b *batch.Batch, state *trimState) (steps int) {
	id := state.sweep.Feed
	t.found, steps = t.cfg.Machine.Unneeded(&state.sweep, sweepTurn, t.found[:0])
	state.steps += steps
	if len(t.found) == 0 {
		return steps
	}
	// The last range that was found may extend beyond the end of the sweep, into the history. The history's messages must stay,
	// so cut the range off at the history's floor.
	feed, _ := t.cfg.Machine.Feed(id)
	limit := uint64(math.MaxUint64)
	if history, ok := t.cfg.Machine.History(feed.View); ok && !state.sweep.OnlyCopies {
		limit = history.Floor
	}
	for _, x := range t.found {
		if x.Through > limit {
			var err error
			if x, err = t.shorten(id, x, limit); err != nil {
				t.cfg.Log.Error("cannot read the start of a history to trim up to it", "address", feed.Address, "error", err)
				state.changed = true // so that the next sweep tries again
				continue
			}
		}
		if size := x.Totals(); size.Messages > 0 {
			b.Cmd.Trim = append(b.Cmd.Trim, shard.Trim{Feed: id, Range: x})
			b.Size += batch.RangesBytes(1)
			state.remaining -= min(state.remaining, size.Bytes)
		}
	}
	return steps
}

// shorten returns the part of x up to the seq through. The result may be empty. x must have no holes.
func (t *Trimmer) shorten(feed uint64, x shard.Range, through uint64) (shard.Range, error) {
	if x.From > through {
		return shard.Range{}, nil
	}
	end, err := t.cfg.Machine.PositionAt(feed, through)
	x.Through = through
	// If x has no message after through, and a hole follows x, PositionAt may return totals that include the hole's messages.
	// These totals lie beyond x, and x.After is then already correct. So only ever lower x.After.
	if end.Totals.Messages < x.After.Messages {
		x.After = end.Totals
	}
	return x, err
}
