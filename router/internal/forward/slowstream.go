package forward

import (
	"slices"
	"time"
)

// A link carries one message at a time, so a streamed message that arrives slowly holds up everything behind it. Most
// messages cannot do that, because the publisher's router reads them ahead and forwards them when they are complete.
//
// A larger one may keep another user's messages waiting for maxSlowTicks (G15). Then the subscriber's copy is aborted and
// counted as dropped. Time counts only while the subscriber has everything that has arrived, so a subscriber that is
// itself the bottleneck loses nothing. Neither does one that waits only for messages of the same user.
//
// The publisher is not detached, because its message may also go to the store and to other subscribers.

// maxSlowTicks is for how many router ticks a slow stream may hold up other users: between 1.5 and 2 seconds.
const maxSlowTicks = 4

// slowStreams is what a client's send queue knows about slow publishers. The queue's lock guards it.
type slowStreams struct {
	ticks int // for which other users have waited behind a stream that had nothing to send
	// barredUntil holds the users whose stream was aborted. For a while their unfinished streams are not started, because
	// each would hold up the others again.
	barredUntil map[userID]time.Time
}

// bars reports whether d is an unfinished stream of a user whose last one was too slow.
func (s *slowStreams) bars(d *Delivery) bool {
	if d.stream == nil || len(s.barredUntil) == 0 {
		return false
	}
	return time.Now().Before(s.barredUntil[d.envelope.userID()]) && !d.stream.in.Complete()
}

// bar bars a user until the given time, and forgets the bars that have ended.
func (s *slowStreams) bar(user userID, now, until time.Time) {
	if s.barredUntil == nil {
		s.barredUntil = map[userID]time.Time{}
	}
	for other, end := range s.barredUntil {
		if end.Before(now) {
			delete(s.barredUntil, other)
		}
	}
	s.barredUntil[user] = until
}

// sentBehindLocked records that the link has taken a copy of d, which must wait for the streamed copies before it.
func (q *SendQueue) sentBehindLocked(d *Delivery) {
	for i := range q.streams.all {
		c := &q.streams.all[i]
		c.blocksOthers = c.blocksOthers || c.user != d.envelope.userID()
	}
}

// cancelSlowLocked cancels and returns the streamed copies of a publisher that has held up other users for too long. It
// must be called once per tick, after the finished copies have been pruned.
func (q *SendQueue) cancelSlowLocked(now time.Time) (slow []streamCopy) {
	// Each link to another router carries the streams of one party, and that router protects its own subscribers.
	if q.Remote() || len(q.streams.all) == 0 || !q.othersWaitLocked(q.streams.all[0]) {
		q.streams.slow.ticks = 0
		return nil
	}
	if now.Sub(q.streams.since) < time.Second {
		// The subscriber is not idle, so the other publishers must wait for it instead of overflowing its buffer.
		q.touchLocked()
	}
	current := q.streams.all[0]
	if current.tap.Lag() > 0 {
		return nil // the subscriber has something to read
	}
	q.streams.slow.ticks++
	// Publishers do not wait for every subscriber, so the buffer may not last for the full time.
	bufferIsFilling := q.counted.copies > q.window.Copies/4
	if q.streams.slow.ticks < maxSlowTicks && !bufferIsFilling {
		return nil
	}
	q.streams.slow.ticks = 0
	q.streams.slow.bar(current.user, now, now.Add(q.window.Timeout))
	// The last copy goes first, or the link would start on it when the current one is canceled.
	for _, c := range slices.Backward(q.streams.all) {
		unfinished := c.user == current.user && !c.in.Complete()
		if unfinished && q.cancelCopyLocked(c) {
			slow = append(slow, c)
		}
	}
	return slow
}

// othersWaitLocked reports whether a message of another user waits behind c, on the link or in the buffer.
func (q *SendQueue) othersWaitLocked(c streamCopy) bool {
	isOther := func(w waitingCopy) bool { return w.d.envelope.userID() != c.user }
	return c.blocksOthers || slices.ContainsFunc(q.waiting[q.head:], isOther)
}
