package batch

import "time"

const (
	// An idle Go process sleeps for a millisecond at least. After a commit below minSlowCommit, that would cost more than it saves.
	minSlowCommit = 2 * time.Millisecond
	// A commit that takes longer than maxUsualCommit counts as a stall. What was queued behind it waits no further.
	maxUsualCommit = 40 * time.Millisecond
	// maxLingerBackoff is the most batches that go without a wait between two attempts.
	maxLingerBackoff = 64
)

// Linger delays a batch until the publishers that the previous one has answered have published again.
//
// A publisher that waits for each outcome sends its next message just after a commit. If the next batch started at once,
// that message would miss it, and wait for two commits. Such publishers would form two groups that take turns, at half
// the possible rate.
//
// The leader cannot see who waits, so it tries: after answering n publishes, it waits for n new ones, for at most half the
// time that the commit took. A sole publisher thus ends the wait with its own message. Publishers that keep their own pace
// send only half as many in that time, and the leader then tries ever more rarely. A fixed delay would cost both of them
// latency in every batch.
//
// The zero value does not wait.
type Linger struct {
	deadline time.Time // zero unless the leader waits
	answered int       // publishes in the previous batch
	arrived  int       // publishes since then

	skip    int // batches until the next attempt
	backoff int // the value of skip after the next futile wait
}

// Applied records that a batch, whose commit took the given time, has answered a number of publishes.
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

// Remaining returns how much longer the next batch should wait. Once it has returned 0, the wait is over.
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
		// The first futile wait skips nothing, because a brief pause of one router can cause it.
		l.skip = l.backoff
		l.backoff = min(2*l.backoff+1, maxLingerBackoff)
	}
	return 0
}
