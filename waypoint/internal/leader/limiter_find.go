package leader

import (
	"log/slog"
	"math"
	"sort"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// target is a condition on a message that, once met, is met by all later messages of the topic. Zero fields always match.
type target struct {
	messages, bytes uint64 // minimum running totals, including the message
	storedAfter     int64
	seqAbove        uint64
}

func (t *target) reachedBy(m *message) bool {
	return m.after.Messages >= t.messages && m.after.Bytes >= t.bytes &&
		(t.storedAfter == 0 || m.time > t.storedAfter) && m.seq > t.seqAbove
}

// finder searches the messages of one topic: on disk, in the cache, and among those that the batch appends. It returns
// positions, not payloads.
type finder struct {
	machine  *shard.Machine
	log      *slog.Logger
	cache    *searchCache
	topic    uint64
	recent   *recentMessages // may be nil
	applied  uint64          // messages above this seq are only in appended
	appended []message
	failed   bool // a read has failed, so "not found" is unreliable
}

// searchCache holds the results of one batch's searches, so that many subscriptions at the same position read only once.
type searchCache struct {
	found    map[search]message // seq 0 means that there is no such message
	prefixes map[search]expiredPrefix
}

type search struct {
	topic, from, through uint64
	target               target
}

func (c *searchCache) reset() {
	clear(c.found)
	clear(c.prefixes)
}

// first returns the first message in x that reaches t.
func (f *finder) first(x shard.Range, t target) (message, bool) {
	// The sources are searched from the oldest to the newest. A failed read ends the search, because a match in a later
	// source might not be the first.
	if x.From <= f.applied {
		if m, ok := f.firstApplied(x.From, min(x.Through, f.applied), &t); ok || f.failed {
			return m, ok
		}
	}
	i := sort.Search(len(f.appended), func(i int) bool { return f.appended[i].seq >= x.From && t.reachedBy(&f.appended[i]) })
	if i < len(f.appended) && f.appended[i].seq <= x.Through {
		return f.appended[i], true
	}
	return message{}, false
}

// lastUncached returns the highest seq up to through that has to be read from disk.
func (f *finder) lastUncached(through uint64) uint64 {
	if f.recent == nil {
		return through
	}
	return min(through, f.recent.base)
}

func (f *finder) firstApplied(from, through uint64, t *target) (message, bool) {
	uncached := f.lastUncached(through)
	if from <= uncached {
		if m, ok := f.firstOnDisk(from, uncached, t); ok || f.failed {
			return m, ok
		}
	}
	if through > uncached {
		if m := f.recent.firstWhere(max(from-1, f.recent.base), t.reachedBy); m != nil && m.seq <= through {
			return *m, true
		}
	}
	return message{}, false
}

// linearSteps is how many messages are scanned before bisecting, since the result is usually among the first.
const linearSteps = 32

func (f *finder) firstOnDisk(from, through uint64, t *target) (message, bool) {
	key := search{f.topic, from, through, *t}
	if m, ok := f.cache.found[key]; ok {
		return m, m.seq != 0
	}
	found, ok, next := f.scan(from, through, linearSteps, t.reachedBy)
	if !ok && next != 0 {
		found, ok = f.bisect(next, through, t)
	}
	// After a failed read, the cache would tell other finders that there is no such message.
	if !f.failed {
		if f.cache.found == nil {
			f.cache.found = map[search]message{}
		}
		f.cache.found[key] = found
	}
	return found, ok
}

// bisect gallops from low, because the result is usually near the front, and then does a binary search.
func (f *finder) bisect(low, high uint64, t *target) (found message, ok bool) {
	step := uint64(2 * linearSteps)
	galloping := true
	// Invariant: no message below low reaches t. If any does, the first is found or lies between low and high.
	for low <= high && !f.failed {
		probe := low + (high-low)/2
		galloping = galloping && step < high-low
		if galloping {
			probe = low + step
			step *= 2
		}
		// A topic does not have a message at every seq, so the probe reads the first one from there on.
		m, exists, _ := f.scan(probe, high, 1, func(*message) bool { return true })
		switch {
		case !exists:
			high = probe - 1
			galloping = false
		case t.reachedBy(&m):
			// No message lies between probe and m, so an earlier match must precede probe.
			found, ok = m, true
			high = probe - 1
			galloping = false
		default:
			low = m.seq + 1
		}
	}
	return found, ok && !f.failed
}

// scan reads up to n messages from disk and returns the first that matches. If it stops after n messages, next is the
// seq at which to continue; at the end of the range it is 0.
func (f *finder) scan(from, through uint64, n int, match func(*message) bool) (found message, ok bool, next uint64) {
	it, err := f.machine.Messages(f.topic, from)
	if err == nil {
		for range n {
			if !it.Next() || it.Message().Seq > through {
				next = 0
				break
			}
			stored := it.Message()
			m := withoutPayload(&stored)
			if match(&m) {
				found, ok = m, true
				break
			}
			next = m.seq + 1
		}
		err = it.Close()
	}
	if err != nil {
		f.failed = true
		f.log.Error("cannot search for the messages to drop", "error", err)
		return message{}, false, 0
	}
	return found, ok, next
}

// expiredPrefix describes the expired messages at the start of a range. It is zero if the whole range has expired.
type expiredPrefix struct {
	last message // the last expired message; its seq is 0 if there is none
	next int64   // when to check the message after it; shard.Never if that one does not expire
}

// maxExpiryScan bounds the messages that one search for an expiredPrefix examines. The next check continues after them.
const maxExpiryScan = 4096

// expiredPrefix finds the expired messages at the start of x, which must be applied. Each message has its own TTL, so
// unlike first it cannot bisect. now is by clock, and stopwatch measures the time that the search takes.
func (f *finder) expiredPrefix(x shard.Range, now int64, clock Clock, stopwatch func() time.Time) (prefix expiredPrefix) {
	key := search{topic: f.topic, from: x.From, through: x.Through}
	if cached, ok := f.cache.prefixes[key]; ok {
		return cached
	}
	start := stopwatch()
	steps := 0
	var last message
	// ends reports whether the prefix ends before m, and if so sets the result.
	ends := func(m *message) bool {
		steps++
		switch deadline := m.expiry.Deadline(m.time, clock.Timeline()); {
		case deadline == 0:
			prefix = expiredPrefix{last, shard.Never}
		case deadline > now:
			prefix = expiredPrefix{last, deadline}
		case steps > maxExpiryScan || (steps%16 == 0 && stopwatch().Sub(start) > maxScanTime):
			// m has expired too, but the search has used up its budget. The next check is due at once.
			prefix = expiredPrefix{last, now}
		default:
			last = message{seq: m.seq, after: m.after}
			return false
		}
		return true
	}
	uncached := f.lastUncached(x.Through)
	ended := false
	if x.From <= uncached {
		_, ended, _ = f.scan(x.From, uncached, math.MaxInt, ends)
	}
	if !ended && !f.failed && x.Through > uncached {
		cached := &f.recent.list
		i := cached.search(func(m *message) bool { return m.seq >= x.From })
		for i < cached.len() && cached.at(i).seq <= x.Through && !ends(cached.at(i)) {
			i++
		}
	}
	if !f.failed {
		if f.cache.prefixes == nil {
			f.cache.prefixes = map[search]expiredPrefix{}
		}
		f.cache.prefixes[key] = prefix
	}
	return prefix
}
