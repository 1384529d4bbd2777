package batch

import "time"

const (
	// minSlowCommit is the shortest commit after which the leader lingers (delays the next batch; see Linger). An idle Go process
	// sleeps for at least a millisecond, so after a faster commit the delay would cost more than it saves.
	minSlowCommit = 2 * time.Millisecond
	// maxUsualCommit is the longest commit after which the leader lingers. A longer commit is an anomaly, and the work that has
	// queued up behind it should not be delayed further.
	maxUsualCommit = 40 * time.Millisecond
	// maxLingerBackoff is the maximum number of consecutive batches that do not linger because earlier waits were futile.
	maxLingerBackoff = 64
)

// Linger delays a batch until the publishers that the previous batch acknowledged have published again.
//
// A synchronous publisher, which waits for each outcome, sends the next message just after a commit. If the next batch started at
// once, that message would miss the batch and wait for two commits. Synchronous publishers would form two groups that alternate,
// at half the possible rate.
//
// The leader cannot tell which publishers are synchronous, so it probes: after acknowledging n publishes, the leader waits for n
// new publishes, for at most half the duration of the commit. A sole synchronous publisher thus ends the wait with its next
// message. Publishers that send at a steady rate, regardless of outcomes, produce only n/2 publishes in that time, and the leader
// then backs off exponentially. A fixed delay would instead add latency to every batch, for both kinds of publisher.
//
// For example, after a commit of 30 publishes that took 8 ms, the leader waits up to 4 ms for 30 new publishes. The wait is
// futile if at most two thirds (20) arrive. After consecutive futile waits, the next 0, 1, 3, 7, ... batches skip the wait, up to
// 64.
//
// The zero value does not wait.
type Linger struct {
	deadline time.Time // zero unless the leader waits
	answered int       // the number of publishes that the previous batch acknowledged, and that the leader waits for
	arrived  int       // the number of publishes that have arrived since the previous batch was applied

	skip    int // the number of batches that skip the wait before the leader tries again
	backoff int // the value of skip after the next futile wait
}

// Applied records that a batch has acknowledged a number of publishes, and may start a wait. took is the duration of the commit.
func (l *Linger) Applied(now time.Time, took time.Duration, publishes int) {
	worthWaiting := took >= minSlowCommit && took <= maxUsualCommit
	if publishes == 0 || !worthWaiting {
		return
	}
	if l.skip > 0 {
		l.skip--
		return
	}
	l.deadline = now.Add(took / 2)
	l.answered = publishes
	l.arrived = 0
}

// Arrived counts new publishes.
func (l *Linger) Arrived(publishes int) { l.arrived += publishes }

// Stop ends the wait, because the batch is full.
func (l *Linger) Stop() { l.deadline = time.Time{} }

// Remaining returns how much longer the next batch should wait. Once Remaining has returned 0, the wait is over.
func (l *Linger) Remaining(now time.Time) time.Duration {
	if l.deadline.IsZero() {
		return 0
	}
	if l.arrived < l.answered && now.Before(l.deadline) {
		return l.deadline.Sub(now)
	}
	l.deadline = time.Time{}
	if enoughArrived := 3*l.arrived > 2*l.answered; enoughArrived {
		l.backoff = 0
	} else {
		// Too few publishes arrived, so the next batches skip the wait. After the first futile wait, l.backoff is still 0 and no
		// batch skips, because a brief pause of one router may explain a single futile wait.
		l.skip = l.backoff
		l.backoff = min(2*l.backoff+1, maxLingerBackoff)
	}
	return 0
}
