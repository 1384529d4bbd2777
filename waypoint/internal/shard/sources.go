package shard

import (
	"slices"

	"github.com/posthouse/posthouse/router/account"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/codec"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// SourceTable records exactly which messages the shard has stored from each source, which is a subscription of another
// cluster that a rule forwards.
//
// A source numbers its messages without holes, and says up to which number it will send none again. So the table needs
// only that floor and the runs of stored numbers above it. There is one run, unless the source holds an address back.
//
// The DedupIndex would not do. It forgets by age, by count and under pressure from other publishers, but a source may
// repeat a message after an outage of any length.
type SourceTable struct {
	m        *Machine
	byDigest map[model.Digest]*source
	byID     map[uint64]*source
	backlogs map[model.Digest]int // how many sources have each source.backlog, apart from the zero one

	// Estimated memory use. The two are bounded apart, so that the runs of held addresses slow no other source down.
	bytes         account.Tally // of the sources and their runs
	checksumBytes account.Tally
}

// Estimated memory use of a source and of one run.
const (
	sourceBytes = 512
	runBytes    = 48
)

// Origin is the origin of a forwarded message, with the user who is charged for its source.
type Origin struct {
	model.Origin
	User string
}

type source struct {
	id         uint64 // the seq of its first message or notice
	digest     model.Digest
	backlog    model.Digest // model.Origin.Backlog; zero until its first notice
	user       string
	generation uint64
	floor      uint64
	newest     uint64            // the highest number that a notice has reported
	runs       seqMap[numberRun] // by their first number; no two touch, and each ends above floor
	pages      []*checksumPage   // oldest first
	pageBytes  int64             // its part of SourceTable.checksumBytes
	drops      model.Drops       // those that have been added to gaps
	told       audience          // whose gaps those are
	lastActive int64
	dirty      bool // in applyContext.sources
}

// numberRun is an inclusive range of model.Stamp.Number.
type numberRun struct{ first, last uint64 }

// has reports whether a message is stored, or has left its source in another way.
func (s *source) has(number uint64) bool {
	run, _ := s.runs.atOrBefore(number)
	return number <= max(s.floor, run.last)
}

// holdsBack reports whether a stored message or a notice has passed the source's oldest. floor is that of a new stamp.
func (s *source) holdsBack(floor uint64) bool {
	oldest := max(s.floor, floor) + 1
	_, hasLater := s.runs.atOrAfter(oldest)
	return (hasLater || s.newest >= oldest) && !s.has(oldest)
}

func (t *SourceTable) reset() {
	t.byDigest = map[model.Digest]*source{}
	t.byID = map[uint64]*source{}
	t.backlogs = map[model.Digest]int{}
	t.bytes = account.Tally{}
	t.checksumBytes = account.Tally{}
}

func (t *SourceTable) add(s *source) {
	t.byDigest[s.digest] = s
	t.byID[s.id] = s
	t.countBacklog(s, 1)
	t.bytes.Add(s.user, sourceBytes)
	t.chargePages(s)
}

func (t *SourceTable) countBacklog(s *source, n int) {
	if s.backlog == (model.Digest{}) {
		return
	}
	t.backlogs[s.backlog] += n
	if t.backlogs[s.backlog] == 0 {
		delete(t.backlogs, s.backlog)
	}
}

// SourceLookup is what a SourceTable knows about a forwarded message.
type SourceLookup struct {
	// IsStale means that the number is used, but perhaps by another message. Either the message comes late from a lost
	// connection, or the source's disk was rolled back or cloned.
	IsStale        bool
	HasMessage     bool
	HasPredecessor bool        // it need not wait for Stamp.After
	Drops          model.Drops // those of its source that have been added to gaps
	CatchesUp      bool        // storing it may add those to further gaps
	Cursors        int         // how many gaps further drops can be added to, at most
	Compared       int         // how many checksums the lookup has compared, at most

	source                            model.Digest
	addsSource, addsRun, addsChecksum bool
}

// passesOthers reports whether a message is not the oldest of its source.
func passesOthers(stamp *model.Stamp) bool { return stamp.Number > stamp.Floor+1 }

// Find looks a forwarded message up.
func (t *SourceTable) Find(o *model.Origin) SourceLookup {
	t.m.mu.RLock()
	defer t.m.mu.RUnlock()
	s := t.byDigest[o.Source]
	// The source's oldest message always passes, so a full table slows a known source down but never stops it. The next
	// such message frees what it takes.
	needsRoom := passesOthers(&o.Stamp)
	found := SourceLookup{
		HasPredecessor: o.After <= o.Floor, Cursors: len(t.m.cursors),
		source: o.Source, addsSource: s == nil, addsRun: needsRoom, addsChecksum: needsRoom,
	}
	if s == nil {
		return found
	}
	found.Drops = s.drops
	found.CatchesUp = s.catchesUp(o, t.m.last.topic)
	if o.Generation != s.generation {
		found.IsStale = o.Generation < s.generation
		return found
	}
	if s.has(o.Number) {
		found.HasMessage = s.hasChecksum(&o.Stamp)
		found.IsStale = !found.HasMessage
		found.Compared = len(s.pages) * checksumsPerPage
	}
	found.HasPredecessor = found.HasPredecessor || s.has(o.After)
	found.addsRun = needsRoom && !s.has(o.Number-1)
	found.addsChecksum = needsRoom && !s.hasAllPages(&o.Stamp)
	return found
}

// hasStored reports whether a message is a duplicate. o may be nil.
func (t *SourceTable) hasStored(o *Origin) bool {
	if o == nil {
		return false
	}
	s := t.byDigest[o.Source]
	return s != nil && s.generation == o.Generation && s.hasChecksum(&o.Stamp)
}

// SourceGrowth is what the messages of one command add to a SourceTable. The zero value is nothing.
type SourceGrowth struct {
	bytes, checksumBytes account.Tally
	hasPage              map[model.Digest]bool // the sources that have reserved a whole page
}

// Reserve adds a message to growth, unless that would take the user beyond its share of maxBytes. That bounds the
// checksums and the rest of the table, each. continuesRun means that the command stores the previous number.
func (t *SourceTable) Reserve(user string, growth *SourceGrowth, found *SourceLookup, continuesRun bool, maxBytes int64) bool {
	t.m.mu.RLock()
	defer t.m.mu.RUnlock()
	var bytes, checksumBytes int64
	switch {
	case continuesRun:
		// The previous message has paid for the source and the run.
	case found.addsSource:
		bytes = sourceBytes + runBytes
		checksumBytes = checksumPageBytes
	case found.addsRun:
		bytes = runBytes
	}
	if found.addsChecksum {
		checksumBytes += checksumPageBytes / checksumsPerPage
	}
	// Pages are charged whole, and a source's first checksum in the command may begin one.
	needsPage := found.addsChecksum && !growth.hasPage[found.source]
	if needsPage {
		checksumBytes += checksumPageBytes
	}
	if !fitsShare(&t.bytes, &growth.bytes, user, bytes, maxBytes) {
		return false
	}
	if !fitsShare(&t.checksumBytes, &growth.checksumBytes, user, checksumBytes, maxBytes) {
		return false
	}
	growth.bytes.Add(user, bytes)
	growth.checksumBytes.Add(user, checksumBytes)
	if needsPage {
		if growth.hasPage == nil {
			growth.hasPage = map[model.Digest]bool{}
		}
		growth.hasPage[found.source] = true
	}
	return true
}

// fitsShare reports whether a user may add amount to one part of the table.
//
// Under the rule of package account, two users could take everything, and here they would keep it for months. So in the
// last tenth a user may hold only an eighth of what remains free. Each further user then leaves most of it to the others.
func fitsShare(stored, growth *account.Tally, user string, amount, maxBytes int64) bool {
	if amount == 0 {
		return true
	}
	free := maxBytes - stored.Total() - growth.Total() - amount
	if free >= maxBytes/10 || !account.IsUser(user) {
		return free >= 0
	}
	return stored.Held(user)+growth.Held(user)+amount <= free/8
}

// Idle returns the sorted IDs of the sources that have stored nothing since a time, unless the table is within
// maxBytes.
func (t *SourceTable) Idle(since, maxBytes int64) (ids []uint64) {
	t.m.mu.RLock()
	defer t.m.mu.RUnlock()
	if max(t.bytes.Total(), t.checksumBytes.Total()) <= maxBytes {
		return nil
	}
	for id, s := range t.byID {
		if s.lastActive < since {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}

// recordOrigin records a notice, or the forwarded message that has just been stored.
func (ac *applyContext) recordOrigin(o *Origin) {
	s := ac.m.Sources.byDigest[o.Source]
	switch {
	case s == nil:
		s = &source{id: ac.m.last.seq, digest: o.Source, user: o.User, generation: o.Generation}
		ac.m.Sources.add(s)
	case o.Generation < s.generation:
		return // an earlier message of this command has begun the next generation
	case o.Generation > s.generation:
		ac.deleteRunsThrough(s, model.MaxStampValue)
		ac.deleteChecksums(s, everyPage)
		s.generation = o.Generation
		s.floor = 0
		s.newest = 0
		// A seek or a recovery may have lowered the totals.
		s.drops.Own = min(s.drops.Own, o.Drops.Own)
		s.drops.Upstream = min(s.drops.Upstream, o.Drops.Upstream)
	}
	ac.addUpstreamDrops(s, o)
	if o.IsNotice() {
		ac.recordNotice(s, o)
	} else if !s.has(o.Number) {
		ac.addNumber(s, o.Number)
		ac.addChecksum(s, &o.Stamp)
	}
	if o.Floor > s.floor {
		s.floor = o.Floor
		ac.deleteRunsThrough(s, s.floor)
	}
	s.lastActive = ac.m.time
	if !s.dirty {
		s.dirty = true
		ac.sources = append(ac.sources, s)
	}
}

// addNumber adds a number that s does not have, and joins the runs next to it.
func (ac *applyContext) addNumber(s *source, number uint64) {
	run := numberRun{number, number}
	if before, ok := s.runs.atOrBefore(number); ok && before.last+1 == number {
		run.first = before.first
	} else {
		ac.m.Sources.bytes.Add(s.user, runBytes)
	}
	if after := s.runs.get(number + 1); after.last != 0 {
		run.last = after.last
		ac.deleteRun(s, after)
	}
	s.runs.set(run.first, run)
	ac.value = codec.AppendUints(append(ac.value[:0], pb.BaseVersion), run.last)
	ac.set(ac.value, keySourceRun, s.id, run.first)
}

func (ac *applyContext) deleteRun(s *source, run numberRun) {
	s.runs.delete(run.first)
	ac.m.Sources.bytes.Add(s.user, -runBytes)
	ac.delete(keySourceRun, s.id, run.first)
}

// maxRunDeletes is how many runs deleteRunsThrough deletes by their keys. A range deletion slows later reads down, but
// one message can end all runs of the table, which must not stall the shard (G15).
const maxRunDeletes = 256

// deleteRunsThrough deletes the runs that end at or before a number.
func (ac *applyContext) deleteRunsThrough(s *source, number uint64) {
	var deleted int64
	var latest numberRun
	for run, ok := s.runs.atOrAfter(0); ok && run.last <= number; run, ok = s.runs.atOrAfter(0) {
		s.runs.delete(run.first)
		latest = run
		deleted++
		if deleted <= maxRunDeletes {
			ac.delete(keySourceRun, s.id, run.first)
		}
	}
	ac.m.Sources.bytes.Add(s.user, -deleted*runBytes)
	if deleted > maxRunDeletes {
		ac.key = appendKey(ac.key[:0], keySourceRun, s.id, 0)
		ac.upper = appendKeyAfter(ac.upper[:0], keySourceRun, s.id, latest.first)
		ac.batch.DeleteRange(ac.key, ac.upper)
	}
}

func (ac *applyContext) deleteSource(id uint64) {
	t := &ac.m.Sources
	s := t.byID[id]
	if s == nil || s.dirty {
		return
	}
	t.countBacklog(s, -1)
	delete(t.byID, id)
	delete(t.byDigest, s.digest)
	t.bytes.Add(s.user, -sourceBytes-int64(s.runs.len())*runBytes)
	ac.delete(keySource, id)
	ac.deleteAll(keySourceRun, id)
	ac.deleteChecksums(s, everyPage)
	t.checksumBytes.Add(s.user, -s.pageBytes)
}

func (ac *applyContext) writeSource(s *source) {
	s.dirty = false
	ac.writeChecksums(s)
	b := append(append(ac.value[:0], pb.BaseVersion), s.digest[:]...)
	b = codec.AppendUints(append(b, s.backlog[:]...), s.newest)
	b = codec.AppendBytes(b, s.user)
	b = codec.AppendUints(codec.AppendStrings(b, s.told.patterns), s.told.lastTopic)
	ac.value = codec.AppendUints(b, s.generation, s.floor, s.drops.Own, s.drops.Upstream, s.drops.Unknown, uint64(s.lastActive))
	ac.set(ac.value, keySource, s.id)
}

func (t *SourceTable) restore(id, _ uint64, value []byte) error {
	f := openRecord(value)
	t.add(&source{
		id: id, digest: f.Digest(), backlog: f.Digest(), newest: f.Uint(),
		user: string(f.Bytes()), told: audience{f.Strings(), f.Uint()}, generation: f.Uint(), floor: f.Uint(),
		drops: model.Drops{Own: f.Uint(), Upstream: f.Uint(), Unknown: f.Uint()}, lastActive: int64(f.Uint()),
	})
	return recordError(f.Finish())
}

func (t *SourceTable) restoreRun(s *source, first uint64, value []byte) error {
	f := openRecord(value)
	s.runs.set(first, numberRun{first, f.Uint()})
	t.bytes.Add(s.user, runBytes)
	return recordError(f.Finish())
}
