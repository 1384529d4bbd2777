package subscriber

import (
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// A stream is a large message that is forwarded while its bytes still arrive from the publisher. A link carries one message at a
// time, so a stream that arrives slowly blocks every later message on the subscriber's link. Most messages are not streamed,
// because the publisher's router reads ahead and forwards complete messages.
//
// One user must not hold up the others (G15), so a stream may block other users' messages only for maxSlowTicks, about 2 s. Then
// the subscriber's copy of the stream is aborted and counted as dropped. The user who published the stream enters a cooldown of
// Window.Timeout, 10 s by default, during which this subscriber drops that user's unfinished streams.
//
// The 2 s run only while the subscriber has received all bytes that have arrived, so a subscriber that is itself the bottleneck
// loses nothing. Nothing is aborted either if all waiting messages come from the stream's own user.
//
// The publisher is not detached, because the message may also go to the store and to other subscribers.

// maxSlowTicks is how long a slow stream may block other users: between 1.5 and 2 seconds.
const maxSlowTicks = 4

// slowStreams is a subscriber's record of the publishers whose streams arrive slowly.
type slowStreams struct {
	ticks int // Counts the ticks in which other users' messages have waited behind a stream that had no new bytes.
	// cooldownUntil holds the users whose stream was aborted, and the end of each cooldown. During the cooldown the user's
	// unfinished streams are dropped, because each stream would block the other users again.
	cooldownUntil map[delivery.UserID]time.Time
}

// isInCooldown reports whether d is an unfinished stream of a user who is in cooldown.
func (s *slowStreams) isInCooldown(d *delivery.Delivery) bool {
	if !d.IsStream() || len(s.cooldownUntil) == 0 {
		return false
	}
	return time.Now().Before(s.cooldownUntil[d.User]) && !d.Stream().Complete()
}

// checkLargeLocked checks the progress of the large messages that the link is writing. It is called once per tick.
func (s *Subscriber) checkLargeLocked(now time.Time) {
	progressed := s.writer.Progressed(now)
	streams := s.writer.Streams()
	waitsForPublisher := len(streams) > 0 && streams[0].Tap.Lag() == 0
	if progressed || waitsForPublisher {
		// A subscriber counts as idle if it takes no message for ActiveTicks, but reading one large message can take longer. Keep
		// the subscriber active, because publishers do not wait for an idle subscriber, and would overflow its buffer.
		s.touchLocked()
	}
	if progressed && len(streams) == 0 {
		s.buffer.RestartTimeouts(now)
	}
	switch {
	case len(streams) == 0 || !s.othersWaitLocked(streams[0]):
		s.slow.ticks = 0
	case waitsForPublisher:
		s.abortIfSlowLocked(streams, now)
	}
	s.countDropped(delivery.DropTime, s.writer.AbortStalled(now, s.buffer.Window.Timeout))
	_, unwritten := s.Link.Queued()
	s.readsLarge = unwritten > 0 || len(s.writer.Streams()) > 0
}

// abortIfSlowLocked counts a tick in which the first stream has blocked other users. After maxSlowTicks it aborts the unfinished
// streams of that stream's user.
func (s *Subscriber) abortIfSlowLocked(streams []delivery.StreamCopy, now time.Time) {
	s.slow.ticks++
	// Abort early if the buffer is a quarter full. Publishers keep sending as long as any other subscriber takes their messages,
	// so the buffer could overflow before maxSlowTicks.
	bufferIsFilling := !s.buffer.Fits(&buffer.Copy{Messages: 1}, 4)
	if s.slow.ticks < maxSlowTicks && !bufferIsFilling {
		return
	}
	user := streams[0].User
	s.slow.ticks = 0
	if s.slow.cooldownUntil == nil {
		s.slow.cooldownUntil = map[delivery.UserID]time.Time{}
	}
	maps.DeleteFunc(s.slow.cooldownUntil, func(_ delivery.UserID, end time.Time) bool { return end.Before(now) })
	s.slow.cooldownUntil[user] = now.Add(s.buffer.Window.Timeout)
	// Abort in reverse order, or the link would start the next copy when the current copy is aborted.
	for _, c := range slices.Backward(streams) {
		if unfinished := c.User == user && !c.In.Complete(); unfinished && s.writer.Abort(c) {
			s.countDropped(delivery.DropSlowPublisher, 1)
		}
	}
}

// othersWaitLocked reports whether a message of another user waits behind c, on the link or in the buffer.
func (s *Subscriber) othersWaitLocked(c delivery.StreamCopy) bool {
	isOther := func(waiting buffer.Copy) bool { return waiting.Delivery.User != c.User }
	return c.BlocksOthers || slices.ContainsFunc(s.buffer.Copies(), isOther)
}

// ReadsLarge reports whether the client is active, and in the middle of a large message.
func (s *Subscriber) ReadsLarge() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.readsLarge && s.set.IsActive(&s.activity)
}
