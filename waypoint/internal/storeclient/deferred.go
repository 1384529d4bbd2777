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

// lane holds the entries of a publisher that the leader has deferred.
type lane struct {
	waiting      []entry
	waitingBytes int64
	active       int // entries in the stream
	activeBytes  int64
	window       float64   // bounds active; it grows with each result, and is halved by each deferral
	mustResume   bool      // the leader defers the publisher until the next entry
	restsUntil   time.Time // the leader would defer that entry too; zero if there is no such time
}

const (
	initialLaneWindow = 32
	laneWindowGrowth  = 0.125
	// laneShare divides the bounds of the stream into those of a lane's waiting entries, and of its active ones.
	laneShare = 4
)

func (e *entry) publisher() rpc.Publisher { return rpc.NewPublisher(e.user, e.client) }

func (l *lane) push(e entry) {
	l.waiting = append(l.waiting, e)
	l.waitingBytes += e.bytes()
}

// pop takes the first waiting entry for the stream.
func (l *lane) pop() entry {
	e := l.waiting[0]
	l.waiting[0] = entry{}
	l.waiting = l.waiting[1:]
	l.waitingBytes -= e.bytes()
	l.active++
	l.activeBytes += e.bytes()
	e.lane = l
	e.resumes = l.mustResume
	l.mustResume = false
	return e
}

// release records that an active entry has left the stream. l may be nil.
func (l *lane) release(e *entry) {
	if l != nil {
		l.active--
		l.activeBytes -= e.bytes()
		l.window += laneWindowGrowth
	}
}

// deferPublisher moves all entries of a publisher from the stream to the front of a new lane, where they stay for rest.
func (ps *publishStream) deferPublisher(publisher rpc.Publisher, rest time.Duration) {
	l := &lane{window: initialLaneWindow, mustResume: true}
	if rest > 0 {
		l.restsUntil = time.Now().Add(rest)
	}
	// Filter the queue in place.
	kept := ps.queue.All()[:0]
	for i, e := range ps.queue.All() {
		if e.moved || e.publisher() != publisher {
			kept = append(kept, e)
			continue
		}
		ps.bytes -= e.bytes()
		// An entry without a receipt has been completed as unknown, and is not sent again.
		if e.receipt != nil {
			l.push(e)
		} else if e.upload != 0 {
			ps.uploadsChanged = true // it has timed out, so nothing refers to its upload any more
		}
		if i < ps.numbered { // the sequence must have no hole
			placeholder := entry{since: e.since, moved: true}
			kept = append(kept, placeholder)
			ps.bytes += placeholder.bytes()
		}
	}
	ps.queue.Truncate(len(kept))

	if old := ps.lanes[publisher]; old != nil {
		// The publisher is deferred again, so slow it down. The entries from the stream are older than those that still
		// wait, and go first (G3).
		l.window = max(old.window/2, 1)
		l.waiting = slices.Concat(l.waiting, old.waiting)
		l.waitingBytes += old.waitingBytes
	}
	if ps.lanes == nil {
		ps.lanes = map[rpc.Publisher]*lane{}
	}
	ps.lanes[publisher] = l
}

// feedFromLanes moves entries into a stream with the given bounds, and removes the lanes that are no longer needed.
func (ps *publishStream) feedFromLanes(messages int, bytes int64, now time.Time) {
	for publisher, l := range ps.lanes {
		if now.Before(l.restsUntil) {
			continue
		}
		l.window = min(l.window, float64(messages/laneShare+1))
		// The lane must stay within its window and its share of the bytes, and the stream within its own bound.
		for len(l.waiting) > 0 && l.active < int(l.window) && l.activeBytes <= bytes/laneShare && ps.bytes < bytes {
			e := l.pop()
			// The time in the lane does not count toward Config.LeaderTimeout.
			e.since = now
			ps.append(e)
		}
		// An empty lane stays while mustResume is set, because it must mark the publisher's next entry.
		if len(l.waiting) == 0 && l.active == 0 && !l.mustResume {
			delete(ps.lanes, publisher)
		}
	}
}

// untilRestEnds returns the time until the next lane ends its rest, but at most limit.
func (ps *publishStream) untilRestEnds(now time.Time, limit time.Duration) time.Duration {
	for _, l := range ps.lanes {
		if now.Before(l.restsUntil) {
			limit = min(limit, l.restsUntil.Sub(now))
		}
	}
	return limit
}

// dissolveLanes returns the entries of all lanes to the stream, where the timeouts for unsent entries apply. The session that has
// deferred them must have ended or be about to.
func (ps *publishStream) dissolveLanes() {
	for _, l := range ps.lanes {
		l.mustResume = false
		for len(l.waiting) > 0 {
			ps.append(l.pop())
		}
	}
	ps.lanes = nil
}

// unanswered returns the number of entries in the stream and its lanes.
func (ps *publishStream) unanswered() int {
	n := ps.len()
	for _, l := range ps.lanes {
		n += len(l.waiting)
	}
	return n
}

// fullLanes is an immutable set of the publishers that must wait. It implements store.Throttle.
type fullLanes map[rpc.Publisher]bool

func (f fullLanes) Holds(user string, client selector.ClientHash) bool {
	return f[rpc.NewPublisher(user, client)]
}

// checkLanes updates the publishers that must wait. The caller holds s.mu.
func (s *shard) checkLanes() {
	before := s.fullLanes.Load()
	if before == nil && len(s.stream.lanes) == 0 {
		return
	}
	messages, bytes := s.bounds()
	full := fullLanes{}
	for publisher, l := range s.stream.lanes {
		if len(l.waiting) > messages/laneShare || l.waitingBytes > bytes/laneShare {
			full[publisher] = true
		}
	}
	// Only a publisher that was held needs to be woken, and none was if before is nil.
	if before != nil && !maps.Equal(*before, full) {
		s.admissionChanged = true
	}
	if len(full) == 0 {
		s.fullLanes.Store(nil)
	} else {
		s.fullLanes.Store(&full)
	}
}
