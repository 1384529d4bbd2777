// Package clustertime relates a Raft group's elapsed time to wall-clock time.
//
// Every entry carries the group's elapsed time in milliseconds. Elapsed time starts at the wall-clock time of the group's first
// entry and then follows monotonic clocks, so it never goes back, never jumps, and stands still while all nodes are down. State
// machines store elapsed times, and a Timeline converts them to ages, deadlines and wall-clock times.
//
// When the quorum's wall clock stops matching elapsed time, the leader records a pending jump. Downtime and a wrong clock look
// the same, so a pending jump expires nothing, and is canceled if the clocks return to their earlier time. A jump that lasts (for
// five minutes by default) becomes effective; see Timeline.Confirm. An effective forward jump adds to the age of everything that
// was stored before the jump.
//
// For example, a cluster restarts after a three-hour outage. A message that was 10 minutes old at the shutdown is still 10
// minutes old. Five minutes later the jump takes effect, and the message is 3 hours and 15 minutes old. A message that was
// published just after the restart is only 5 minutes old.
//
// The obvious design adds an effective jump to elapsed time itself. That would also age everything that was stored while the jump
// was pending: in the example, every new message with a one-hour TTL would expire.
//
// # Terms
//
//   - quorum's wall clock: the time that a majority of the group's voters agree on, normally the median of their clocks.
//   - drift: a difference of up to [Tolerance] between that clock and the time that the [Timeline] predicts. The leader corrects
//     drift without recording it.
//   - jump: a larger difference, caused by downtime or by a step of the clocks ([Jump]). A jump is pending until it is confirmed,
//     and effective afterwards.
//   - observed: the jump happened while a leader was watching the clocks, and so is not downtime ([Jump.Observed]).
//   - reversal: a temporary record that pending jumps were canceled, in case the cancellation is the error ([Reversal]).
package clustertime

import (
	"math"
	"slices"
)

const (
	// Tolerance is the largest difference between wall-clock time and elapsed time, in milliseconds, that is corrected
	// as drift instead of being recorded as a jump.
	Tolerance = 1000

	// maxJumps bounds the length of Timeline.Pending and of Timeline.Confirmed.
	maxJumps = 64

	// unsetClock is 1980-01-01 in Unix milliseconds. A clock that shows an earlier time has not been set.
	unsetClock = 315532800000
)

// A Jump is a step of the quorum's wall clock. Times and sizes are in milliseconds.
type Jump struct {
	After int64 `json:"after"`          // the last elapsed time that is known to precede the jump
	Size  int64 `json:"size"`           // negative for a backward jump
	Seen  int64 `json:"seen,omitempty"` // for a pending jump, the elapsed time of its detection
	// Observed is set on a pending jump that happened while a leader was watching the clocks, and so is not downtime.
	Observed bool `json:"observed,omitempty"`
}

// A Reversal records that pending jumps were canceled. The clocks have then jumped twice, and either jump may be the wrong one.
// Until Confirm drops the Reversal, the timeline assumes whichever case expires fewer messages.
type Reversal struct {
	// Offset is the offset with which absolute expiry times were checked before the cancellation (Timeline.Offset plus
	// ExpirySkew). While the Reversal exists, ExpirySkew keeps that offset from rising. So if a backward jump is canceled, the
	// clocks' return to the later time expires nothing yet.
	Offset int64 `json:"offset"`
	// After is the earliest Jump.After of the canceled jumps. If the clocks jump again while the Reversal exists, they may just
	// be repeating a canceled jump, so WithJump dates the new jump back to this time.
	After int64 `json:"after"`
	Seen  int64 `json:"seen"` // the elapsed time of the latest cancellation
}

// A Timeline is the replicated record of a group's clock jumps. A Timeline is immutable, so a different pointer signals a change.
// A nil *Timeline is valid and has no jumps. The fields are exported for encoding only.
type Timeline struct {
	// Offset is the effective wall-clock time (the quorum's wall clock without the pending jumps) minus elapsed time.
	Offset int64 `json:"offset,omitempty"`
	// Confirmed holds the forward jumps that count toward ages, oldest first.
	Confirmed []Jump `json:"confirmed,omitempty"`
	// Pending holds the jumps that have not lasted long enough to take effect, oldest first. All have the same sign.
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

// effectiveJumpsSince returns the sum of the effective jumps that have happened since the elapsed time was start.
func (t *Timeline) effectiveJumpsSince(start int64) (sum int64) {
	jumps := t.orZero().Confirmed
	for i := len(jumps) - 1; i >= 0 && jumps[i].After >= start; i-- {
		sum += jumps[i].Size
	}
	return sum
}

// Age returns the milliseconds between two elapsed times, start and now, including effective jumps.
func (t *Timeline) Age(start, now int64) int64 { return max(now-start+t.effectiveJumpsSince(start), 0) }

// Deadline returns the elapsed time at which something stored at start reaches age, in milliseconds. The result is always
// positive, and moves earlier when a jump takes effect.
func (t *Timeline) Deadline(start, age int64) int64 {
	return max(add(start-t.effectiveJumpsSince(start), age), 1)
}

// Cutoff returns the latest elapsed time whose Age at now is at least age.
func (t *Timeline) Cutoff(now, age int64) int64 {
	// Walk the jumps, newest first. Each jump after the cutoff supplies a part of the age, and so moves the cutoff later. A jump
	// ages only what was stored before Jump.After, so the cutoff cannot move past that time. For example, with now 10,000, age
	// 3,000 and a jump of 5,000 after 9,000, the cutoff moves from 7,000 to 9,000, not to 12,000.
	cutoff, limit := now-age, int64(math.MaxInt64)
	for _, j := range slices.Backward(t.orZero().Confirmed) {
		if cutoff > j.After {
			break
		}
		cutoff, limit = cutoff+j.Size, j.After
	}
	return min(cutoff, limit)
}

// WallDeadline converts an absolute expiry time in Unix milliseconds to an elapsed time. The result is always positive. A pending
// jump can postpone the deadline, but never brings it forward.
func (t *Timeline) WallDeadline(wall int64) int64 {
	return max(add(wall, -t.orZero().Offset-t.ExpirySkew()), 1)
}

// ExpirySkew returns the correction, in milliseconds, that is added to the effective wall-clock time when absolute expiry times
// are checked. The correction is never positive, so that nothing expires early: a backward jump counts immediately, but a forward
// jump counts only once confirmed, even if it cancels a backward jump.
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
	wall := elapsed + t.Offset - t.effectiveJumpsSince(elapsed)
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

// PendingAging returns the milliseconds that the Observed pending jumps will add to ages once confirmed. That excludes downtime,
// backward jumps, and the correction of clocks that were behind.
func (t *Timeline) PendingAging() int64 {
	next := t.clone()
	for _, j := range next.Pending {
		if j.Observed {
			next.confirm(j)
		}
	}
	return next.effectiveJumpsSince(math.MinInt64) - t.effectiveJumpsSince(math.MinInt64)
}

// Skew returns how many milliseconds a wall-clock reading is ahead of the effective wall-clock time. It takes the reading and the
// elapsed time of the same instant.
func (t *Timeline) Skew(wall, now int64) int64 { return wall - now - t.orZero().Offset }

// WithJump returns a copy of t that includes the newly detected jump j. j first cancels pending jumps in the opposite direction,
// newest first, and the remainder of j becomes pending. For example, with +60 s pending, a jump of -20 s leaves +40 s pending,
// and a jump of -90 s leaves -30 s.
func (t *Timeline) WithJump(j Jump) *Timeline {
	next := t.clone()
	if next.Reversal != nil {
		// A jump was canceled recently, and j may be the same jump again, if the cancellation was the error. Date j back to the
		// canceled jump, so that j does not age anything stored since then.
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
		// The list is full. Merge j into the newest jump, and restart that jump's wait for confirmation.
		next.Pending[n-1].Size += j.Size
		next.Pending[n-1].Seen = j.Seen
		next.Pending[n-1].Observed = next.Pending[n-1].Observed || j.Observed
	}
	return next
}

// Confirm returns a timeline in which the pending jumps and the Reversal that were detected at or before the elapsed time seenBy
// have taken effect. It returns t if there is nothing to confirm.
func (t *Timeline) Confirm(seenBy int64) *Timeline {
	if t == nil {
		return t
	}
	// Confirming a Reversal means dropping it, so that Reversal.Offset no longer delays absolute expiry.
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

// AssumeConfirmed returns the timeline that results if all pending jumps and the Reversal are confirmed, or t if t is Settled.
// The clocks may still be wrong, so callers must not delete anything based on the result.
func (t *Timeline) AssumeConfirmed() *Timeline { return t.Confirm(math.MaxInt64) }

// confirm makes j effective. The whole jump is added to Offset, but only the part that represents real time passing adds to ages.
func (t *Timeline) confirm(j Jump) {
	passed := j.Size
	switch {
	case j.Size < 0:
		// Ages never decrease. Remember the backward step, so that a later correction does not count as time passing.
		t.SetBack -= j.Size
	case j.After+t.Offset < unsetClock:
		// The clocks were set for the first time, which says nothing about how much time has passed.
		passed = 0
		t.SetBack = 0
	case j.Size >= t.SetBack/2:
		// A forward jump of at least half of SetBack probably corrects clocks that were set back earlier, so only the part beyond
		// SetBack counts as time passing. If SetBack is 0, that is the whole jump. A smaller jump is more likely downtime, so it
		// matches no case and counts in full.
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
		// The list is full, so merge the smallest jump into its predecessor. Messages stored between the two jumps lose that jump
		// from their age, so they may expire late, but never early.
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

// add returns a+b, or math.MaxInt64 if the sum overflows. Overflow is possible because clients choose ages and expiry times.
func add(a, b int64) int64 {
	if b > 0 && a > math.MaxInt64-b {
		return math.MaxInt64
	}
	return a + b
}
