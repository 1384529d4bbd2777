package message

import (
	"log/slog"
	"math"
	"sort"
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Target is a condition for searching a feed (the log of one address and selector). A message "reaches" the target if it meets
// the conditions of all fields; a zero field matches every message. Once a message reaches the target, all later messages of the
// feed do too, which allows a binary search.
type Target struct {
	Messages, Bytes uint64 // Minimums for the feed's cumulative count and size, up to and including the message.
	StoredAfter     int64
	SeqAbove        uint64
}

// ReachedBy reports whether m meets the condition.
func (t *Target) ReachedBy(m *Message) bool {
	return m.After.Messages >= t.Messages && m.After.Bytes >= t.Bytes &&
		(t.StoredAfter == 0 || m.Time > t.StoredAfter) && m.Seq > t.SeqAbove
}

// Finder searches the messages of one feed, for example to find which messages a limit must drop. It looks on disk, in the cache
// of recent messages (Recent), and among the messages that the batch will append (Appended). The batch is the Raft command that
// the leader is building. Finder returns positions, not payloads.
type Finder struct {
	Machine  *shard.Machine
	Log      *slog.Logger
	Cache    *SearchCache
	Feed     uint64
	Recent   *Recent // may be nil
	Applied  uint64  // the last seq on disk; later messages are only in Appended
	Appended []Message
	Failed   bool // a read has failed, so "not found" is unreliable
}

// SearchCache holds the results of one batch's searches, so that subscriptions at the same position share one disk read.
type SearchCache struct {
	found    map[search]Message // a Message with Seq 0 means that the search found nothing
	prefixes map[search]ExpiredPrefix
}

type search struct {
	feed, from, through uint64
	target              Target
}

// Reset clears the cache, because an applied command may have changed the results.
func (c *SearchCache) Reset() {
	clear(c.found)
	clear(c.prefixes)
}

// First returns the first message in x that reaches t.
func (f *Finder) First(x shard.Range, t Target) (Message, bool) {
	// Search from oldest to newest: first the applied messages (on disk, then in the cache), and then f.Appended. A failed read
	// ends the search, because a later match might not be the first.
	if x.From <= f.Applied {
		if m, ok := f.firstApplied(x.From, min(x.Through, f.Applied), &t); ok || f.Failed {
			return m, ok
		}
	}
	i := sort.Search(len(f.Appended), func(i int) bool { return f.Appended[i].Seq >= x.From && t.ReachedBy(&f.Appended[i]) })
	if i < len(f.Appended) && f.Appended[i].Seq <= x.Through {
		return f.Appended[i], true
	}
	return Message{}, false
}

// lastUncached returns the last seq that a search ending at the seq through must read from disk. The messages above f.Recent.base
// are in the cache.
func (f *Finder) lastUncached(through uint64) uint64 {
	if f.Recent == nil {
		return through
	}
	return min(through, f.Recent.base)
}

func (f *Finder) firstApplied(from, through uint64, t *Target) (Message, bool) {
	uncached := f.lastUncached(through)
	if from <= uncached {
		if m, ok := f.firstOnDisk(from, uncached, t); ok || f.Failed {
			return m, ok
		}
	}
	if through > uncached {
		if m := f.Recent.firstWhere(max(from-1, f.Recent.base), t.ReachedBy); m != nil && m.Seq <= through {
			return *m, true
		}
	}
	return Message{}, false
}

// linearSteps is how many messages firstOnDisk scans before it bisects, because the result is usually near the front.
const linearSteps = 32

func (f *Finder) firstOnDisk(from, through uint64, t *Target) (Message, bool) {
	key := search{f.Feed, from, through, *t}
	if m, ok := f.Cache.found[key]; ok {
		return m, m.Seq != 0
	}
	found, ok, next := f.scan(from, through, linearSteps, t.ReachedBy)
	if !ok && next != 0 {
		found, ok = f.bisect(next, through, t)
	}
	// Do not cache the result of a failed read, because other Finders would conclude that there is no such message.
	if !f.Failed {
		if f.Cache.found == nil {
			f.Cache.found = map[search]Message{}
		}
		f.Cache.found[key] = found
	}
	return found, ok
}

// bisect returns the first message from low through high that reaches t. The result is usually near low, so bisect first gallops,
// in steps of 64, 128, 256 and so on, until a probe overshoots. A binary search then finds the message.
func (f *Finder) bisect(low, high uint64, t *Target) (found Message, ok bool) {
	step := uint64(2 * linearSteps)
	galloping := true
	// Invariant: no message below low reaches t. The first message that reaches t, if any, is either the current value of found
	// or lies between low and high.
	for low <= high && !f.Failed {
		probe := low + (high-low)/2
		galloping = galloping && step < high-low
		if galloping {
			probe = low + step
			step *= 2
		}
		// A feed does not have a message at every seq, so read the first message at or after probe.
		m, exists, _ := f.scan(probe, high, 1, func(*Message) bool { return true })
		switch {
		case !exists:
			high = probe - 1
			galloping = false
		case t.ReachedBy(&m):
			// No message lies between probe and m, so an earlier match must precede probe.
			found, ok = m, true
			high = probe - 1
			galloping = false
		default:
			low = m.Seq + 1
		}
	}
	return found, ok && !f.Failed
}

// scan reads from disk up to n messages with from <= seq <= through, and returns the first match. Without a match, it returns the
// seq at which to continue, or 0 at the end of the range.
func (f *Finder) scan(from, through uint64, n int, match func(*Message) bool) (found Message, ok bool, next uint64) {
	it, err := f.Machine.Messages(f.Feed, from)
	if err == nil {
		for range n {
			if !it.Next() || it.Message().Seq > through {
				next = 0
				break
			}
			stored := it.Message()
			m := WithoutPayload(&stored)
			if match(&m) {
				found, ok = m, true
				break
			}
			next = m.Seq + 1
		}
		err = it.Close()
	}
	if err != nil {
		f.Failed = true
		f.Log.Error("cannot search for the messages to drop", "error", err)
		return Message{}, false, 0
	}
	return found, ok, next
}

// ExpiredPrefix describes the expired messages at the start of a range, by saying where the search for them stopped. If the whole
// range has expired, the search never stops early, and both fields are zero.
type ExpiredPrefix struct {
	Last Message // the last expired message; Last.Seq is 0 if there is none
	// Next is when to check the first message after the prefix again: at its deadline, at once if the search ran out of its
	// budget, or never (shard.Never) if the message has no TTL.
	Next int64
}

// MaxExpiryScan bounds the messages that one search for an ExpiredPrefix examines. If more messages have expired, a later search
// finds them.
const MaxExpiryScan = 4096

// ExpiredPrefix finds the messages at the start of x whose TTL has expired at now, a time on the Raft group's clock. x must not
// extend into f.Appended. The search cannot bisect, because TTLs differ among messages. stopwatch is a local clock that limits
// the search's duration.
func (f *Finder) ExpiredPrefix(x shard.Range, now int64, clock clustertime.Clock, stopwatch func() time.Time) (prefix ExpiredPrefix) {
	key := search{feed: f.Feed, from: x.From, through: x.Through}
	if cached, ok := f.Cache.prefixes[key]; ok {
		return cached
	}
	start := stopwatch()
	steps := 0
	var last Message
	// Report whether the expired prefix ends just before m, and if so record the result.
	ends := func(m *Message) bool {
		steps++
		switch deadline := m.Expiry.Deadline(m.Time, clock.Timeline()); {
		case deadline == 0:
			prefix = ExpiredPrefix{last, shard.Never}
		case deadline > now:
			prefix = ExpiredPrefix{last, deadline}
		case steps > MaxExpiryScan || (steps%16 == 0 && stopwatch().Sub(start) > loop.MaxScan):
			// m has expired too, but the search has used up its budget. The next check is due at once.
			prefix = ExpiredPrefix{last, now}
		default:
			last = Message{Seq: m.Seq, After: m.After}
			return false
		}
		return true
	}
	uncached := f.lastUncached(x.Through)
	ended := false
	if x.From <= uncached {
		_, ended, _ = f.scan(x.From, uncached, math.MaxInt, ends)
	}
	if !ended && !f.Failed && x.Through > uncached {
		cached := &f.Recent.list
		i := cached.Search(func(m *Message) bool { return m.Seq >= x.From && m.Seq > uncached })
		for i < cached.Len() && cached.At(i).Seq <= x.Through && !ends(cached.At(i)) {
			i++
		}
	}
	if !f.Failed {
		if f.Cache.prefixes == nil {
			f.Cache.prefixes = map[search]ExpiredPrefix{}
		}
		f.Cache.prefixes[key] = prefix
	}
	return prefix
}
