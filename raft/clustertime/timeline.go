// Package clustertime relates a Raft group's elapsed time to wall-clock time.
//
// Every entry carries the group's elapsed time in milliseconds. It starts at the wall-clock time of the group's first
// entry and then follows monotonic clocks, so it never goes back and never jumps, and it stands still while all nodes
// are down. State machines store elapsed times, and a Timeline interprets them.
//
// When the quorum's wall clock stops matching elapsed time, the leader records a pending jump. Downtime and a wrong
// clock look the same, so a pending jump expires nothing, and it is canceled if the clocks return. A forward jump that
// lasts takes effect (see Confirm), and from then on it adds to the age of everything that was stored before it.
//
// The obvious design adds an effective jump to elapsed time itself. That would also age whatever was stored while the
// jump was pending: five minutes after a three-hour outage, every new message with a one-hour TTL would expire.
package clustertime

import (
	"math"
	"slices"
)

const (
	// Tolerance is the largest difference between wall-clock time and elapsed time, in milliseconds, that is corrected
	// as drift instead of being recorded as a jump.
	Tolerance = 1000

	// maxJumps bounds the pending jumps, and separately the effective ones.
	maxJumps = 64

	// unsetClock is 1980-01-01 in Unix milliseconds. A clock that shows an earlier time has not been set.
	unsetClock = 315532800000
)

// A Jump is a step of the quorum's wall clock. Times and sizes are in milliseconds.
type Jump struct {
	After int64 `json:"after"`          // the last elapsed time that is known to precede the jump
	Size  int64 `json:"size"`           // negative for a backward jump
	Seen  int64 `json:"seen,omitempty"` // of a pending jump: the elapsed time at which it was detected
	// Observed is set on a pending jump that happened while a leader was watching the clocks, and so is not downtime.
	Observed bool `json:"observed,omitempty"`
}

// A Reversal records that pending jumps were canceled. The clocks may have been right before the cancellation and wrong
// after it, so until the reversal has lasted, the timeline takes whichever view expires less.
type Reversal struct {
	Offset int64 `json:"offset"` // absolute expiry uses at most this Timeline.Offset
	After  int64 `json:"after"`  // the earliest After of the canceled jumps, which a new jump may be restoring
	Seen   int64 `json:"seen"`   // the elapsed time of the latest cancellation
}

// A Timeline is the replicated record of a group's clock jumps. It is immutable, so a different pointer signals a
// change. A nil *Timeline is valid and has no jumps. The fields are exported for encoding only.
type Timeline struct {
	// Offset is the effective wall-clock time minus elapsed time.
	Offset int64 `json:"offset,omitempty"`
	// Confirmed holds the forward jumps that count toward ages, oldest first.
	Confirmed []Jump `json:"confirmed,omitempty"`
	// Pending holds the jumps that have not lasted long enough, oldest first. They all have the same sign.
	Pending []Jump `json:"pending,omitempty"`
	// SetBack is the sum of the effective backward jumps that no forward jump has undone.
	SetBack int64 `json:"set_back,omitempty"`
	// Reversal is nil unless a pending jump was canceled recently.
	Reversal *Reversal `json:"reversal,omitempty"`
}

func (t *Timeline) orZero() *Timeline {
	if t == nil {
		return &zero
	}
	return t
}

var zero Timeline

// skipped returns the sum of the effective jumps since the elapsed time start.
func (t *Timeline) skipped(start int64) (sum int64) {
	jumps := t.orZero().Confirmed
	for i := len(jumps) - 1; i >= 0 && jumps[i].After >= start; i-- {
		sum += jumps[i].Size
	}
	return sum
}

// Age returns the milliseconds between the elapsed times start and now, including effective jumps.
func (t *Timeline) Age(start, now int64) int64 { return max(now-start+t.skipped(start), 0) }

// Deadline returns the elapsed time at which something stored at start reaches the given age. The result is positive,
// and it moves earlier when a jump takes effect.
func (t *Timeline) Deadline(start, age int64) int64 { return max(add(start-t.skipped(start), age), 1) }

// Cutoff returns the latest elapsed time that has at least the given age at now.
func (t *Timeline) Cutoff(now, age int64) int64 {
	// Go back through the jumps, newest first. Each one after the cutoff supplies a part of the age, and so moves the
	// cutoff later. It ages only what was stored before it, so the cutoff cannot move past its After.
	cutoff, limit := now-age, int64(math.MaxInt64)
	for _, j := range slices.Backward(t.orZero().Confirmed) {
		if cutoff > j.After {
			break
		}
		cutoff, limit = cutoff+j.Size, j.After
	}
	return min(cutoff, limit)
}

// WallDeadline returns the elapsed time at which an absolute expiry time, in Unix milliseconds, is reached. It is
// positive. A pending jump can only postpone it.
func (t *Timeline) WallDeadline(wall int64) int64 {
	return max(add(wall, -t.orZero().Offset-t.ExpirySkew()), 1)
}

// ExpirySkew returns the wall-clock time that absolute expiry uses minus the effective one. It is never positive: a
// backward jump counts at once, and a forward jump only when it has lasted, even if it cancels a backward one.
func (t *Timeline) ExpirySkew() int64 {
	skew := min(t.PendingSize(), 0)
	if r := t.orZero().Reversal; r != nil {
		skew = min(skew, r.Offset-t.Offset)
	}
	return skew
}

// Settled reports whether no jump or reversal is waiting for Confirm.
func (t *Timeline) Settled() bool { return t == nil || (len(t.Pending) == 0 && t.Reversal == nil) }

// Wall converts a past or present elapsed time to Unix milliseconds, for display. Zero means "not set" and stays zero.
func (t *Timeline) Wall(elapsed int64) int64 {
	if t == nil || elapsed == 0 {
		return elapsed
	}
	wall := elapsed + t.Offset - t.skipped(elapsed)
	for _, j := range t.Pending {
		if j.After < elapsed {
			wall += j.Size
		}
	}
	return wall
}

// PendingSize returns the sum of the pending jumps in milliseconds.
func (t *Timeline) PendingSize() (sum int64) {
	for _, j := range t.orZero().Pending {
		sum += j.Size
	}
	return sum
}

// PendingAging returns the milliseconds that the Observed pending jumps will add to ages if they last. That excludes
// downtime, backward jumps, and the correction of clocks that were behind.
func (t *Timeline) PendingAging() int64 {
	next := t.clone()
	for _, j := range next.Pending {
		if j.Observed {
			next.confirm(j)
		}
	}
	return next.skipped(math.MinInt64) - t.skipped(math.MinInt64)
}

// Skew returns how far a wall-clock time is ahead of the effective wall-clock time at now.
func (t *Timeline) Skew(wall, now int64) int64 { return wall - now - t.orZero().Offset }

// WithJump returns the timeline with a newly detected jump. The jump first cancels pending jumps in the opposite
// direction, newest first. The remainder becomes pending.
func (t *Timeline) WithJump(j Jump) *Timeline {
	next := t.clone()
	if next.Reversal != nil {
		// The jump may restore one that was just canceled, so it must not age what was stored since that one.
		j.After = min(j.After, next.Reversal.After)
	}
	for n := len(next.Pending); n > 0 && abs(j.Size) > Tolerance; n-- {
		last := &next.Pending[n-1]
		if (last.Size < 0) == (j.Size < 0) {
			// All pending jumps have the same sign, so there is nothing to cancel.
			break
		}
		j.After = min(j.After, last.After)
		next.Reversal = &Reversal{Offset: t.Offset + t.ExpirySkew(), After: j.After, Seen: j.Seen}
		if abs(last.Size) > abs(j.Size)+Tolerance {
			// j cancels only a part of the last jump, and is used up.
			last.Size += j.Size
			return next
		}
		j.Size += last.Size
		next.Pending = next.Pending[:n-1]
	}
	switch n := len(next.Pending); {
	case abs(j.Size) <= Tolerance:
		// The remainder is drift.
	case n < maxJumps:
		next.Pending = append(next.Pending, j)
	default:
		// The list is full. Merge j into the newest jump, whose wait starts again.
		next.Pending[n-1].Size += j.Size
		next.Pending[n-1].Seen = j.Seen
		next.Pending[n-1].Observed = next.Pending[n-1].Observed || j.Observed
	}
	return next
}

// Confirm returns the timeline in which the pending jumps and the reversal detected at or before seenBy have taken
// effect. It returns t if there are none.
func (t *Timeline) Confirm(seenBy int64) *Timeline {
	if t == nil {
		return t
	}
	// A reversal that has lasted takes effect by being dropped, which lifts its limit on absolute expiry.
	reversed := t.Reversal != nil && t.Reversal.Seen <= seenBy
	if !reversed && (len(t.Pending) == 0 || t.Pending[0].Seen > seenBy) {
		return t
	}
	next := t.clone()
	if reversed {
		next.Reversal = nil
	}
	for len(next.Pending) > 0 && next.Pending[0].Seen <= seenBy {
		next.confirm(next.Pending[0])
		next.Pending = next.Pending[1:]
	}
	return next
}

// AssumeConfirmed returns the timeline as it will be if everything that is pending lasts. It returns t if t is Settled.
// The clocks may be wrong, so nothing may be deleted because of it.
func (t *Timeline) AssumeConfirmed() *Timeline { return t.Confirm(math.MaxInt64) }

// confirm makes a jump effective. All of it moves Offset, but only the part that was time passing adds to ages.
func (t *Timeline) confirm(j Jump) {
	passed := j.Size
	switch {
	case j.Size < 0:
		// Ages never decrease. Remember the step, so that its correction does not count as time passing.
		t.SetBack -= j.Size
	case j.After+t.Offset < unsetClock:
		// The clocks were set for the first time, which says nothing about how much time has passed.
		passed = 0
		t.SetBack = 0
	case j.Size >= t.SetBack/2:
		// Clocks that were set back have probably been corrected, which is not time passing. A much smaller jump is
		// more likely downtime.
		undone := min(j.Size, t.SetBack)
		passed = j.Size - undone
		t.SetBack -= undone
	}
	t.Offset += j.Size
	if passed <= 0 {
		return
	}
	t.Confirmed = append(t.Confirmed, Jump{After: j.After, Size: passed})
	if len(t.Confirmed) > maxJumps {
		// Merge the smallest jump into its predecessor. Messages stored between the two become younger, never older.
		smallest := 1
		for i := 2; i < len(t.Confirmed); i++ {
			if t.Confirmed[i].Size < t.Confirmed[smallest].Size {
				smallest = i
			}
		}
		t.Confirmed[smallest-1].Size += t.Confirmed[smallest].Size
		t.Confirmed = slices.Delete(t.Confirmed, smallest, smallest+1)
	}
}

func (t *Timeline) clone() *Timeline {
	c := *t.orZero()
	c.Confirmed, c.Pending = slices.Clone(c.Confirmed), slices.Clone(c.Pending)
	return &c
}

func abs(n int64) int64 { return max(n, -n) }

// add returns a+b, or math.MaxInt64 if that overflows. Clients choose ages and expiry times.
func add(a, b int64) int64 {
	if b > 0 && a > math.MaxInt64-b {
		return math.MaxInt64
	}
	return a + b
}
