// Package priority finds the next message of each priority in a backlog, for the lanes of package dispatch.
//
// There is no index, so that backlogs without priority delivery pay nothing, and it can be turned on at any time. A Finder
// reads message records, without payloads: new ones from the cache, and the others from disk, off the loop. One search serves
// all priorities. A priority that fills its buffer drops out, and continues from there once its messages have been taken. So
// a record is read once if urgent messages are rare, and at worst once for each priority that is in use.
package priority

import (
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// maxFound bounds the buffer of one priority.
	maxFound = dispatch.LaneBatch
	// maxDiskRecords bounds one search on disk, so that other users' searches wait only for milliseconds.
	maxDiskRecords = 32 << 10
	// maxWait bounds the time for which searches stop delivery (G8), and for which a horizon or a pause stops searches.
	maxWait = time.Second
)

// A Finder belongs to one cursor, and to the loop. It must be replaced when a seek brings messages back. The zero value is
// ready to use.
type Finder struct {
	levels  [shard.NumPriorities]level
	running bool // a search on disk
	visited int  // cached records, since TakeVisited

	// horizon is the end of the backlog as of the last search on disk, or 0 if a message has been sent since. Later
	// messages wait for that delivery. Otherwise publishers that outrun the cache could keep the cursor searching (G14).
	horizon     uint64
	began       time.Time // of the present series of searches; zero if a delivery has ended it
	finished    time.Time // of the last search
	pausedUntil time.Time
}

// level has, in found, all unsettled messages of one priority with after < seq <= through. It may have settled ones too.
type level struct {
	after, through uint64
	found          []message.Message
}

// skipTo forgets the messages up to seq.
func (l *level) skipTo(seq uint64) {
	if seq > l.through {
		*l = level{after: seq, through: seq}
	}
	for len(l.found) > 0 && l.found[0].Seq <= seq {
		l.after = l.found[0].Seq
		l.found = l.found[1:]
	}
	if len(l.found) == 0 {
		l.found = nil // an empty slice would still hold its array
	}
}

// Backlog is the part of a topic in which messages may overtake.
type Backlog struct {
	Scanned, End uint64 // it has the messages with Scanned < seq <= End
	Recent       *message.Recent
}

// Next returns the first message after a seq that has priority p and no group. It is valid until the next call. If it is
// nil and atEnd is false, the caller must call Begin.
func (f *Finder) Next(p shard.Priority, after uint64, b Backlog) (m *message.Message, atEnd bool) {
	l := &f.levels[p.Level()]
	if after < l.after {
		*l = level{after: after, through: after} // the lane has moved back
	}
	l.skipTo(after)
	if len(l.found) == 0 && l.through < b.End && !f.running && b.Recent.Covers(l.through) {
		s := f.newSearch(p, b)
		f.visited += s.readCache(b.Recent)
		f.merge(&s)
	}
	if len(l.found) > 0 && l.found[0].Seq <= b.End {
		return &l.found[0], false
	}
	return nil, l.through >= b.End
}

// TakeVisited returns the number of cached records that Next has read since the previous call.
func (f *Finder) TakeVisited() int {
	n := f.visited
	f.visited = 0
	return n
}

// Begin returns the next search on disk for priority p, if one is due. The caller must Run it, and then call Finish.
// wait is false if the cursor must send other messages meanwhile.
func (f *Finder) Begin(p shard.Priority, b Backlog, now time.Time) (s *Search, wait bool) {
	if !f.running && now.Sub(f.finished) >= maxWait {
		// The earlier searches have led to no delivery, and must not count for this one.
		f.horizon = 0
		f.began = now
	}
	isAtHorizon := f.horizon != 0 && f.levels[p.Level()].through >= f.horizon
	if isAtHorizon || now.Before(f.pausedUntil) {
		return nil, false
	}
	if f.began.IsZero() {
		f.began = now
	}
	if !f.running {
		f.running = true
		s = new(f.newSearch(p, b))
	}
	return s, now.Sub(f.began) < maxWait
}

// Pause lets the cursor send without searches on disk for a while, because the next one would be of no use either.
func (f *Finder) Pause(now time.Time) { f.pausedUntil = now.Add(maxWait) }

// Finish takes the result of a search, which is valid as far as it goes even if Run has failed.
func (f *Finder) Finish(s *Search, now time.Time) {
	f.running = false
	f.finished = now
	if f.horizon == 0 && s.through == s.end {
		f.horizon = s.end
	}
	f.merge(s)
}

// Sent records that the cursor has sent a message. f may be nil.
func (f *Finder) Sent() {
	if f == nil {
		return
	}
	f.horizon = 0
	// During a search, the next message must not have to wait for maxWait again.
	if !f.running {
		f.began = time.Time{}
	}
}

func (f *Finder) newSearch(p shard.Priority, b Backlog) Search {
	s := Search{wanted: p, through: f.levels[p.Level()].through, end: b.End}
	for i := range f.levels {
		l := &f.levels[i]
		l.skipTo(b.Scanned)
		s.parts[i].after = l.through
		// A level that is further back cannot take part, because it would miss the messages in between.
		if l.through >= s.through {
			s.parts[i].room = maxFound - len(l.found)
		}
	}
	return s
}

func (f *Finder) merge(s *Search) {
	for i, part := range s.parts {
		l := &f.levels[i]
		if l.through < part.after {
			continue // it has moved back during the search
		}
		for len(part.found) > 0 && part.found[0].Seq <= l.through {
			part.found = part.found[1:] // the scan has passed it during the search
		}
		l.found = append(l.found, part.found...)
		if part.room > 0 {
			l.through = max(l.through, s.through)
		} else if n := len(part.found); n > 0 {
			l.through = part.found[n-1].Seq
		}
	}
}

// Bytes returns the approximate memory of the buffers. f may be nil.
func (f *Finder) Bytes() (n int64) {
	if f == nil {
		return 0
	}
	for i := range f.levels {
		n += int64(cap(f.levels[i].found)) * message.Overhead
	}
	return n
}

// Release frees the buffers. Each priority continues at its first buffered message.
func (f *Finder) Release() {
	for i, l := range f.levels {
		if len(l.found) > 0 {
			f.levels[i] = level{after: l.after, through: l.found[0].Seq - 1}
		}
	}
}

// A Search is one pass over some records. It shares no memory with its Finder.
type Search struct {
	wanted  shard.Priority // it stops when this one has no more room
	through uint64         // how far it has come
	end     uint64
	parts   [shard.NumPriorities]part
}

// part collects the continuation of one level.
type part struct {
	after uint64
	room  int
	found []message.Message
}

// visit moves the search to a message, and reports whether to add it.
func (s *Search) visit(seq, group uint64, p shard.Priority) bool {
	s.through = seq
	part := &s.parts[p.Level()]
	return group == 0 && part.room > 0 && seq > part.after
}

func (s *Search) add(m message.Message) {
	// Dispatch needs neither, and they are not charged.
	m.Payload = nil
	m.Address = ""
	part := &s.parts[m.Priority.Level()]
	part.found = append(part.found, m)
	part.room--
}

func (s *Search) hasRoom() bool { return s.parts[s.wanted.Level()].room > 0 }

// readCache returns the number of records that it has read. It runs on the loop, so it leaves a long search to Run.
func (s *Search) readCache(recent *message.Recent) (n int) {
	for ; n < message.MaxRead && s.hasRoom(); n++ {
		m := recent.After(s.through)
		if m == nil || m.Seq > s.end {
			s.through = s.end
			break
		}
		if s.visit(m.Seq, m.Group, m.Priority) {
			s.add(*m)
		}
	}
	return n
}

// Run reads records of a subscription's backlog from disk. Call it off the loop.
func (s *Search) Run(machine *shard.Machine, sub uint64) error {
	left := maxDiskRecords
	atEnd, err := message.ScanBacklog(machine, sub, s.through+1, func(m *shard.Message) bool {
		if m.Seq > s.end {
			s.through = s.end
			return false
		}
		if s.visit(m.Seq, m.Group, m.Priority) {
			s.add(message.WithoutPayload(m))
		}
		left--
		return left > 0 && s.hasRoom()
	})
	if atEnd && err == nil {
		s.through = s.end
	}
	return err
}
