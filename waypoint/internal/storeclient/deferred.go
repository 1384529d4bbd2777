package storeclient

import (
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Deferring publishes keeps one publisher from slowing down the others (G15).
//
// All users of a router share one publish stream per shard. The stream is a queue of entries (publishes), each of which gets a
// number when first sent. Only the leader knows how much work an entry causes. When a publisher has used up its share of the
// leader's work, the leader refuses the publisher's entries with model.ReasonDeferred (leader/work/work.go). The client then
// moves all of that publisher's entries to a deferralBuffer, from which the entries reenter the stream a few at a time, under new
// numbers. The publisher sees only a delay. The leader uses the same mechanism to make a broker rule that publishes messages
// from an external broker wait for room in a full backlog (leader/ingest/broker.go).
//
// For example, of 500 deferred entries, at first only 32 may be in the stream at a time. This window grows by 1 for every 8
// results, and is halved if the publisher is deferred again. With the default bounds, Admit blocks the publisher while more than
// 2,048 entries or 4 MiB wait in the buffer.
//
// Invariants:
//
//   - A moved entry is never also stored under its old number, which would duplicate the message. Once a leader has deferred an
//     entry, it also defers the publisher's later entries in that session, until an entry has the flag rpc.PublishItem.Resumes.
//     In a later session, the client learns of the deferral before sending anything, and sends the old numbers as canceled.
//   - While a publisher has a deferral buffer, all of the publisher's entries pass through the buffer, in order. That
//     preserves the publisher's message order (G3).
//   - A deferral buffer does not count toward the bounds of the stream. A full buffer blocks only its own publisher.

// deferralBuffer holds the entries of a publisher that the leader has deferred.
type deferralBuffer struct {
	waiting      []entry
	waitingBytes int64
	active       int // number of entries that have reentered the stream
	activeBytes  int64
	window       float64 // the maximum for active; grows with each result, and is halved by each deferral
	mustResume   bool    // the next entry must have Resumes, which ends the leader's deferral
	// No entry reenters the stream before cooldownUntil, because the leader would defer it again. The time is zero if the leader
	// has set no cooldown.
	cooldownUntil time.Time
}

const (
	initialDeferralWindow = 32
	deferralWindowGrowth  = 0.125
	// A deferral buffer may use a quarter of the stream's bounds (in messages and bytes) for its waiting entries, and another
	// quarter for its active entries. Beyond the first limit, the publisher is blocked. At the second, entries stop reentering
	// the stream.
	deferralBoundsDivisor = 4
)

func (e *entry) publisher() rpc.Publisher { return rpc.NewPublisher(e.user, e.client) }

func (buf *deferralBuffer) push(e entry) {
	buf.waiting = append(buf.waiting, e)
	buf.waitingBytes += e.bytes()
}

// pop removes the first waiting entry and counts it as active. The caller appends the entry to the stream.
func (buf *deferralBuffer) pop() entry {
	e := buf.waiting[0]
	buf.waiting[0] = entry{}
	buf.waiting = buf.waiting[1:]
	buf.waitingBytes -= e.bytes()
	buf.active++
	buf.activeBytes += e.bytes()
	e.deferralBuffer = buf
	e.resumes = buf.mustResume
	buf.mustResume = false
	return e
}

// release records that an active entry has left the stream, and grows the window. buf is nil if the entry did not come from a
// deferral buffer.
func (buf *deferralBuffer) release(e *entry) {
	if buf != nil {
		buf.active--
		buf.activeBytes -= e.bytes()
		buf.window += deferralWindowGrowth
	}
}

// deferPublisher moves all entries of a publisher from the stream to the front of a new deferral buffer, where the entries stay
// at least until the cooldown ends.
func (ps *publishStream) deferPublisher(publisher rpc.Publisher, cooldown time.Duration) {
	buf := &deferralBuffer{window: initialDeferralWindow, mustResume: true}
	if cooldown > 0 {
		buf.cooldownUntil = time.Now().Add(cooldown)
	}
	// Filter the queue in place.
	remaining := ps.queue.All()[:0]
	for i, e := range ps.queue.All() {
		if e.moved || e.publisher() != publisher {
			remaining = append(remaining, e)
			continue
		}
		ps.bytes -= e.bytes()
		// Move only the entries that still have a receipt (the callback for the result). An entry without a receipt has timed
		// out, and its publisher was told that the result is unknown, so the entry is not sent again.
		if e.receipt != nil {
			buf.push(e)
		} else if e.upload != 0 {
			ps.uploadsChanged = true // The discarded entry is a large message, whose upload is no longer needed and must be cleaned up.
		}
		// The entry already has a number. Leave a placeholder for that number, because the leader accepts only consecutive
		// numbers.
		if i < ps.numbered {
			placeholder := entry{since: e.since, moved: true}
			remaining = append(remaining, placeholder)
			ps.bytes += placeholder.bytes()
		}
	}
	ps.queue.Truncate(len(remaining))

	if old := ps.deferralBuffers[publisher]; old != nil {
		// The publisher is deferred again, so halve the window. The entries from the stream are older than the entries in the old
		// buffer, and go first (G3).
		buf.window = max(old.window/2, 1)
		buf.waiting = slices.Concat(buf.waiting, old.waiting)
		buf.waitingBytes += old.waitingBytes
	}
	if ps.deferralBuffers == nil {
		ps.deferralBuffers = map[rpc.Publisher]*deferralBuffer{}
	}
	ps.deferralBuffers[publisher] = buf
}

// requeueDeferred moves deferred entries back into the stream, given the stream's bounds in messages and bytes. It also removes
// the deferral buffers that are no longer needed.
func (ps *publishStream) requeueDeferred(messages int, bytes int64, now time.Time) {
	for publisher, buf := range ps.deferralBuffers {
		if now.Before(buf.cooldownUntil) {
			continue
		}
		buf.window = min(buf.window, float64(messages/deferralBoundsDivisor+1))
		// The active entries must stay within the buffer's window and share of the bytes, and the stream must stay within its
		// byte bound.
		for len(buf.waiting) > 0 && buf.active < int(buf.window) && buf.activeBytes <= bytes/deferralBoundsDivisor && ps.bytes < bytes {
			e := buf.pop()
			// The time in the deferral buffer does not count toward Config.LeaderTimeout.
			e.since = now
			ps.append(e)
		}
		// An empty buffer is kept while mustResume is set, because the publisher's next entry must be marked with Resumes.
		if len(buf.waiting) == 0 && buf.active == 0 && !buf.mustResume {
			delete(ps.deferralBuffers, publisher)
		}
	}
}

// untilCooldownEnds returns the time until the next cooldown of a deferral buffer ends, but at most limit.
func (ps *publishStream) untilCooldownEnds(now time.Time, limit time.Duration) time.Duration {
	for _, buf := range ps.deferralBuffers {
		if now.Before(buf.cooldownUntil) {
			limit = min(limit, buf.cooldownUntil.Sub(now))
		}
	}
	return limit
}

// requeueAllDeferred moves the entries of all deferral buffers back into the stream, so that they can time out like other unsent
// entries. It marks no entry with Resumes, so the leader would defer the entries again in the same session. The session that
// deferred the entries must therefore have ended or be about to end.
func (ps *publishStream) requeueAllDeferred() {
	for _, buf := range ps.deferralBuffers {
		buf.mustResume = false
		for len(buf.waiting) > 0 {
			ps.append(buf.pop())
		}
	}
	ps.deferralBuffers = nil
}

// unanswered returns the number of entries in the stream and in the deferral buffers.
func (ps *publishStream) unanswered() int {
	n := ps.len()
	for _, buf := range ps.deferralBuffers {
		n += len(buf.waiting)
	}
	return n
}

// blockedPublishers is an immutable set of the publishers that must wait because their deferral buffers are full. It implements
// store.Throttle.
type blockedPublishers map[rpc.Publisher]bool

func (f blockedPublishers) Holds(user string, client selector.ClientHash) bool {
	return f[rpc.NewPublisher(user, client)]
}

// updateBlockedPublishers recomputes s.blockedPublishers. The caller holds s.mu.
func (s *shard) updateBlockedPublishers() {
	before := s.blockedPublishers.Load()
	if before == nil && len(s.stream.deferralBuffers) == 0 {
		return
	}
	messages, bytes := s.bounds()
	full := blockedPublishers{}
	for publisher, buf := range s.stream.deferralBuffers {
		if len(buf.waiting) > messages/deferralBoundsDivisor || buf.waitingBytes > bytes/deferralBoundsDivisor {
			full[publisher] = true
		}
	}
	// If the set has changed, make the waiting publishers call Admit again. That is unnecessary if the previous set was nil,
	// because then no publisher was blocked.
	if before != nil && !maps.Equal(*before, full) {
		s.admissionChanged = true
	}
	if len(full) == 0 {
		s.blockedPublishers.Store(nil)
	} else {
		s.blockedPublishers.Store(&full)
	}
}
