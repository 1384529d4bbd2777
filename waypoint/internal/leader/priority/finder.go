// Package priority finds the next message of each priority in a backlog, so that package dispatch can send higher priorities
// first.
//
// There is no index by priority, so that backlogs without priority delivery pay nothing, and the setting can be turned on at any
// time. Instead, a Finder reads the messages' records (their metadata, without payloads): recent records from the cache, and
// older records from disk, outside the leader's loop goroutine.
//
// One search fills a buffer for each priority. When a buffer is full, that priority drops out of the search, and a later search
// continues from there after dispatch has taken the buffered messages. So a record is read once if high priorities are rare, and
// at worst once for each priority in use.
//
// For example, a backlog has 10,000 messages of priority 5, and then one of priority 9. The search for priority 9 reads all
// 10,001 records, and also buffers the first 256 (maxFound) of priority 5. The next search for priority 5 starts at the 257th
// record.
//
// # Terms
//
// The Terms of package leader define loop, seq, record, feed and settled.
//
//   - scan: dispatch's pass over the backlog in seq order, regardless of priority.
//   - urgent message: a message whose priority lets it overtake older messages, and so be sent ahead of the scan.
//   - lane: dispatch's position in the backlog for one priority, which can be ahead of the scan.
//   - level: the Finder's buffer for one priority.
//   - search: one pass over a range of records, which fills the levels (Search).
package priority

import (
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// maxFound bounds the messages in the buffer of one priority.
	maxFound = dispatch.LaneBatch
	// maxDiskRecords bounds the records that one disk search reads, so that other users' searches wait only for milliseconds.
	maxDiskRecords = 32 << 10
	// maxWait is the longest time that a cursor delays a delivery to wait for searches, so that consuming resumes within seconds
	// after a failover (guarantee G8). It is also how long searches stay suspended after Finder.Pause, or after they have reached
	// Finder.horizon.
	maxWait = time.Second
)

// A Finder holds the search state of one cursor (dispatch's state for one subscription), and must be used only on the loop. The
// Finder must be replaced when a seek puts messages back into the backlog. The zero value is ready to use.
type Finder struct {
	levels  [shard.NumPriorities]level
	running bool // a disk search is in progress
	visited int  // records read from the cache since the last TakeVisited

	// horizon keeps a cursor from searching forever and never sending (guarantee G14). That could happen if publishers were so
	// fast that new messages left the cache before being searched, so that each disk search was followed by another.
	//
	// When a disk search first reaches the end of the backlog, horizon is set to that seq, and no disk search starts beyond it.
	// The next delivery resets horizon to 0, as does a period of maxWait without a search.
	horizon     uint64
	began       time.Time // When the cursor began to wait for searches; zero after a delivery has ended the wait.
	finished    time.Time // when the last search finished
	pausedUntil time.Time
}

// level is the buffer of one priority. The seqs with after < seq <= through have been searched, and found holds, in order, every
// unsettled, ungrouped message of the priority in that range. found may also hold settled messages.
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

// Backlog is the part of a feed in which urgent messages may overtake others. It begins after Scanned, the seq that the cursor's
// scan has reached. Recent is the feed's cache of its newest records.
type Backlog struct {
	Scanned, End uint64 // the part has the messages with Scanned < seq <= End
	Recent       *message.Recent
}

// Next returns the first message of priority p with seq > after. It skips the messages of message groups, which must stay in
// order. m is valid until the next call. If m is nil and atEnd is true, b has no such message. If m is nil otherwise, the caller
// must call Begin to search the disk.
func (f *Finder) Next(p shard.Priority, after uint64, b Backlog) (m *message.Message, atEnd bool) {
	l := &f.levels[p.Level()]
	if after < l.after {
		// The caller asks for messages from before the start of the buffer, so discard the buffer.
		*l = level{after: after, through: after}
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

// Begin returns the next disk search for priority p. It returns nil if a search is already running, if the Finder is paused, or
// if p has been searched up to the horizon. If s is not nil, the caller must call Search.Run and then Finish.
//
// The result wait is true if the cursor should send nothing until the running search has finished, and false if the cursor must
// send other messages meanwhile.
func (f *Finder) Begin(p shard.Priority, b Backlog, now time.Time) (s *Search, wait bool) {
	if !f.running && now.Sub(f.finished) >= maxWait {
		// The last search ended at least maxWait ago, so start afresh: forget the old horizon, and let the cursor wait for up to
		// maxWait again.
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

// Pause prevents disk searches for maxWait, during which the cursor keeps sending. Call Pause when an immediate search would be
// futile, as after a failed read, or after the buffers were released to save memory.
func (f *Finder) Pause(now time.Time) { f.pausedUntil = now.Add(maxWait) }

// Finish merges the result of a search into the buffers. Even if Search.Run has failed, the partial result is valid.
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
	// A delivery ends the cursor's wait for searches, unless a search is still running. In that case keep f.began, or else the
	// next message would wait up to another maxWait for the same search.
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
		// The search starts where the level of p ends. Another level also collects messages, but only if it has been searched at
		// least up to that start. A level that ends earlier would miss the messages between its end and the start, so its room
		// stays 0.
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
			continue // The level was reset to an earlier seq during the search, so adding this result would leave a hole.
		}
		for len(part.found) > 0 && part.found[0].Seq <= l.through {
			part.found = part.found[1:] // the cursor's scan has passed the message meanwhile
		}
		l.found = append(l.found, part.found...)
		// A part with room left has every message of its priority that the search has read. A part that became full may have
		// missed later messages, so its level is complete only up to the last message found.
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

// Release frees the buffers. The next search for each priority starts at the first message that was in its buffer.
func (f *Finder) Release() {
	for i, l := range f.levels {
		if len(l.found) > 0 {
			f.levels[i] = level{after: l.after, through: l.found[0].Seq - 1}
		}
	}
}

// A Search is one pass over a range of records. A Search shares no memory with the Finder, so that Run can be called off the
// loop.
type Search struct {
	wanted  shard.Priority // the search stops when the buffer of this priority is full
	through uint64         // the seq up to which the search has read
	end     uint64
	parts   [shard.NumPriorities]part
}

// part collects the messages that a Search finds for one level.
type part struct {
	after uint64 // level.through when the search began; only later messages are collected
	room  int    // how many more messages the level's buffer can take
	found []message.Message
}

// visit advances the search to the message at seq, and reports whether the message belongs in the buffer of its priority, in
// which case the caller must call Search.add.
func (s *Search) visit(seq, group uint64, p shard.Priority) bool {
	s.through = seq
	part := &s.parts[p.Level()]
	return group == 0 && part.room > 0 && seq > part.after
}

func (s *Search) add(m message.Message) {
	// Dispatch needs neither field, and Finder.Bytes does not count their memory.
	m.Payload = nil
	m.Address = ""
	part := &s.parts[m.Priority.Level()]
	part.found = append(part.found, m)
	part.room--
}

func (s *Search) hasRoom() bool { return s.parts[s.wanted.Level()].room > 0 }

// readCache searches the cache, and returns the number of records read. To avoid blocking the loop, readCache stops after
// message.MaxRead records and leaves the rest to Run.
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
