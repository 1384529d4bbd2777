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
	// TrimDelay is the usual time between two sweeps of a topic. Waiting makes the ranges longer and fewer.
	TrimDelay = 2 * time.Second
	// The delay is longer if a shard has many topics to sweep, or if a sweep takes many steps. That limits the timed
	// sweeps to 5,000 per second, and those of one topic to a few percent of the loop's time.
	trimDelayPerFeed = 200 * time.Microsecond
	trimDelayPerStep = 10 * time.Microsecond

	// minSweepSteps is how far the sweeps may advance in one batch. It takes one or two milliseconds.
	minSweepSteps = 8192
	// sweepStepsPerRange is added for each range that the batch settles, so that sweeps keep up with any traffic.
	sweepStepsPerRange = 4
	// sweepTurn is how many steps one topic takes before it is the next one's turn.
	sweepTurn = 1024
)

// TrimConfig is what the trimmer of one epoch needs. All fields are required.
type TrimConfig struct {
	Machine      *shard.Machine
	CommandBytes int                    // the usual bound on the size of a command
	TrimBytes    int64                  // how much a topic must grow to be swept before the usual delay
	HasDiskLimit func(feed uint64) bool // reports whether a subscription of the topic has a disk limit
	Now          func() time.Time       // the loop's time
	Log          *slog.Logger
}

// Trimmer deletes the messages that no subscription needs, wherever they are in a topic (G14). After the start of a
// topic's history it deletes only redelivered copies, so that a cursor can seek back to there.
//
// It finds only what it is asked to watch, so each change that may free messages must be followed by Watch.
//
// It sweeps a topic from the front, over as many batches as that takes, and trims every unneeded range that it finds. A
// sweep starts if messages may have become unneeded since the previous one started, and
//
//   - TrimDelay has passed, or
//   - the topic has grown by TrimConfig.TrimBytes and by a quarter, and more than half of it may be unneeded, so that fast
//     traffic cannot pile up meanwhile, or
//   - the topic has a disk limit. Its backlog has stopped growing, but what it drops or skips would still fill the disk.
//
// A sweep takes a few steps for each hole. A queue of newly settled ranges would avoid that, but sweeps would still be
// needed: a new leader, a deleted or suspended cursor and a history that moves on all free messages that nobody settles.
type Trimmer struct {
	cfg TrimConfig

	watched  map[uint64]*trimState // by topic; those that may have something to delete
	sweeping []*trimState          // in the order of their turns
	found    []shard.Range         // scratch space
}

type trimState struct {
	changed  bool // messages may have become unneeded since the last sweep started
	sweeping bool // in Trimmer.sweeping

	// Of the current or the last sweep.
	sweep     shard.Sweep
	steps     int
	remaining uint64    // the stored bytes at its start, minus those that it has trimmed
	ended     time.Time // before the first sweep, when the topic was first watched
	history   uint64    // the topic of the history that it stopped at; 0 if none
}

// NewTrimmer returns a trimmer that watches all topics, because the previous leader may have left unneeded messages.
func NewTrimmer(cfg TrimConfig) *Trimmer {
	t := &Trimmer{cfg: cfg, watched: map[uint64]*trimState{}}
	for _, feed := range cfg.Machine.Feeds() {
		t.Watch(feed.ID)
	}
	return t
}

// Watch records that some messages of a topic may have become unneeded.
func (t *Trimmer) Watch(feed uint64) {
	state := t.watched[feed]
	if state == nil {
		state = &trimState{ended: t.cfg.Now()}
		t.watched[feed] = state
	}
	state.changed = true
}

// Tick starts the sweeps that are due, and forgets the topics that have nothing left to delete.
func (t *Trimmer) Tick() {
	now := t.cfg.Now()
	delay := max(TrimDelay, time.Duration(len(t.watched))*trimDelayPerFeed)
	for id, state := range t.watched {
		if state.sweeping {
			continue
		}
		waited := now.Sub(state.ended) >= max(delay, time.Duration(state.steps)*trimDelayPerStep)
		isDiskLow := t.cfg.HasDiskLimit(id) || t.cfg.HasDiskLimit(state.history)
		if waited || isDiskLow || t.needsEarlySweep(id, state) {
			t.startSweep(id, state)
		}
	}
}

// needsEarlySweep reports whether a topic must be swept before its delay has passed.
func (t *Trimmer) needsEarlySweep(id uint64, state *trimState) bool {
	if !state.changed {
		return false
	}
	feed, _ := t.cfg.Machine.Feed(id)
	hasGrown := feed.Stored.Bytes >= state.remaining+max(uint64(t.cfg.TrimBytes), state.remaining/4)
	// G14 allows twice the backlog. Below that, an early sweep would only slow the consumers that work on the backlog.
	return hasGrown && feed.Stored.Bytes > 2*t.cfg.Machine.Needed(id).Bytes
}

// startSweep starts a sweep of a topic, unless it cannot find anything.
func (t *Trimmer) startSweep(id uint64, state *trimState) {
	feed, exists := t.cfg.Machine.Feed(id)
	if !exists || feed.Stored.Messages == 0 {
		delete(t.watched, id)
		return
	}
	if !state.changed && state.history == 0 {
		// The last sweep has reached the head, and no message has become unneeded since.
		delete(t.watched, id)
		return
	}
	// The sweep ends at the head, or earlier where the messages that are retained for replay (the history) begin.
	through := feed.Head.Seq
	state.history = 0
	if history, ok := t.cfg.Machine.History(feed.View); ok && history.Floor < through {
		// No event reports that the history has moved on, so the topic stays watched until the history has passed it.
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

// Collect advances the sweeps in turns, and adds their trims to the batch. They take about an eighth of the command.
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

// advance gives a sweep one turn, and returns the number of steps that it took.
func (t *Trimmer) advance(b *batch.Batch, state *trimState) (steps int) {
	id := state.sweep.Feed
	t.found, steps = t.cfg.Machine.Unneeded(&state.sweep, sweepTurn, t.found[:0])
	state.steps += steps
	if len(t.found) == 0 {
		return steps
	}
	// The last range may extend beyond the end of the sweep, and so into the history.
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

// shorten returns the part of x up to a seq, which may be empty. x has no holes.
func (t *Trimmer) shorten(feed uint64, x shard.Range, through uint64) (shard.Range, error) {
	if x.From > through {
		return shard.Range{}, nil
	}
	end, err := t.cfg.Machine.PositionAt(feed, through)
	x.Through = through
	// If x has no message after that seq, the position may be beyond a hole that follows x.
	if end.Totals.Messages < x.After.Messages {
		x.After = end.Totals
	}
	return x, err
}
