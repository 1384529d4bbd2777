package storeclient

import (
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Deferred publishes (G15).
//
// All users of a router share its publish stream, and only the leader knows what a message costs. When a publisher has used
// up its turn, the leader refuses its items with model.ReasonDeferred (leader/work/work.go). The client then moves all of
// that publisher's entries to a lane, from which they enter the stream again a few at a time. The publisher only waits.
// A broker rule waits for room in a full backlog in the same way (leader/ingest/broker.go).
//
// Invariants:
//
//   - No moved entry is stored under its old number. The session that deferred one defers all later ones, up to the next
//     with Resumes. A later session learns of the deferral before it sends anything, and sends those numbers as canceled.
//   - While a publisher has a lane, all of its entries pass through it, in order (G3).
//   - A lane does not count toward the bounds of the stream. A full one holds back only its own publisher.

// deferralBuffer holds the entries of a publisher that the leader has deferred.
type deferralBuffer struct {
	waiting       []entry
	waitingBytes  int64
	active        int // entries in the stream
	activeBytes   int64
	window        float64   // bounds active; it grows with each result, and is halved by each deferral
	mustResume    bool      // the leader defers the publisher until the next entry
	cooldownUntil time.Time // the leader would defer that entry too; zero if there is no such time
}

const (
	initialDeferralWindow = 32
	deferralWindowGrowth  = 0.125
	// deferralBoundsDivisor divides the bounds of the stream into those of a lane's waiting entries, and of its active ones.
	deferralBoundsDivisor = 4
)

func (e *entry) publisher() rpc.Publisher { return rpc.NewPublisher(e.user, e.client) }

func (buf *deferralBuffer) push(e entry) {
	buf.waiting = append(buf.waiting, e)
	buf.waitingBytes += e.bytes()
}

// pop takes the first waiting entry for the stream.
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

// release records that an active entry has left the stream. l may be nil.
func (buf *deferralBuffer) release(e *entry) {
	if buf != nil {
		buf.active--
		buf.activeBytes -= e.bytes()
		buf.window += deferralWindowGrowth
	}
}

// deferPublisher moves all entries of a publisher from the stream to the front of a new lane, where they stay for rest.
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
		// An entry without a receipt has been completed as unknown, and is not sent again.
		if e.receipt != nil {
			buf.push(e)
		} else if e.upload != 0 {
			ps.uploadsChanged = true // it has timed out, so nothing refers to its upload any more
		}
		if i < ps.numbered { // the sequence must have no hole
			placeholder := entry{since: e.since, moved: true}
			remaining = append(remaining, placeholder)
			ps.bytes += placeholder.bytes()
		}
	}
	ps.queue.Truncate(len(remaining))

	if old := ps.deferralBuffers[publisher]; old != nil {
		// The publisher is deferred again, so slow it down. The entries from the stream are older than those that still
		// wait, and go first (G3).
		buf.window = max(old.window/2, 1)
		buf.waiting = slices.Concat(buf.waiting, old.waiting)
		buf.waitingBytes += old.waitingBytes
	}
	if ps.deferralBuffers == nil {
		ps.deferralBuffers = map[rpc.Publisher]*deferralBuffer{}
	}
	ps.deferralBuffers[publisher] = buf
}

// requeueDeferred moves entries into a stream with the given bounds, and removes the lanes that are no longer needed.
func (ps *publishStream) requeueDeferred(messages int, bytes int64, now time.Time) {
	for publisher, buf := range ps.deferralBuffers {
		if now.Before(buf.cooldownUntil) {
			continue
		}
		buf.window = min(buf.window, float64(messages/deferralBoundsDivisor+1))
		// The lane must stay within its window and its share of the bytes, and the stream within its own bound.
		for len(buf.waiting) > 0 && buf.active < int(buf.window) && buf.activeBytes <= bytes/deferralBoundsDivisor && ps.bytes < bytes {
			e := buf.pop()
			// The time in the lane does not count toward Config.LeaderTimeout.
			e.since = now
			ps.append(e)
		}
		// An empty lane stays while mustResume is set, because it must mark the publisher's next entry.
		if len(buf.waiting) == 0 && buf.active == 0 && !buf.mustResume {
			delete(ps.deferralBuffers, publisher)
		}
	}
}

// untilCooldownEnds returns the time until the next lane ends its rest, but at most limit.
func (ps *publishStream) untilCooldownEnds(now time.Time, limit time.Duration) time.Duration {
	for _, buf := range ps.deferralBuffers {
		if now.Before(buf.cooldownUntil) {
			limit = min(limit, buf.cooldownUntil.Sub(now))
		}
	}
	return limit
}

// requeueAllDeferred returns the entries of all lanes to the stream, where the timeouts for unsent entries apply. The session that has
// deferred them must have ended or be about to.
func (ps *publishStream) requeueAllDeferred() {
	for _, buf := range ps.deferralBuffers {
		buf.mustResume = false
		for len(buf.waiting) > 0 {
			ps.append(buf.pop())
		}
	}
	ps.deferralBuffers = nil
}

// unanswered returns the number of entries in the stream and its lanes.
func (ps *publishStream) unanswered() int {
	n := ps.len()
	for _, buf := range ps.deferralBuffers {
		n += len(buf.waiting)
	}
	return n
}

// blockedPublishers is an immutable set of the publishers that must wait. It implements store.Throttle.
type blockedPublishers map[rpc.Publisher]bool

func (f blockedPublishers) Holds(user string, client selector.ClientHash) bool {
	return f[rpc.NewPublisher(user, client)]
}

// updateBlockedPublishers updates the publishers that must wait. The caller holds s.mu.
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
	// Only a publisher that was held needs to be woken, and none was if before is nil.
	if before != nil && !maps.Equal(*before, full) {
		s.admissionChanged = true
	}
	if len(full) == 0 {
		s.blockedPublishers.Store(nil)
	} else {
		s.blockedPublishers.Store(&full)
	}
}
