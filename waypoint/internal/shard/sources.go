package shard

import (
	"slices"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/codec"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// SourceTable records which messages the shard has taken from each source, which is a subscription of another cluster
// that a rule forwards.
//
// A source repeats only the messages that were in flight, so the table needs only the checksums of the latest
// (sources_checksums.go). An older message can come only from a lost connection, and its stamp shows that.
//
// The DedupIndex would not do. It forgets by age, by count and under pressure from other publishers, but a source may
// repeat a message after an outage of any length.
type SourceTable struct {
	m        *Machine
	byDigest map[model.Digest]*source
	byID     map[uint64]*source
	backlogs map[model.Digest]int // how many sources have each source.backlog, apart from the zero one

	bytes account.Tally // estimated memory use
}

// sourceBytes is the estimated memory use of a source, apart from its checksums.
const sourceBytes = 512

// Origin is the origin of a forwarded message, with the user who is charged for its source.
type Origin struct {
	model.Origin
	User string
}

type source struct {
	id               uint64 // the seq of its first message or notice
	digest           model.Digest
	backlog          model.Digest // model.Origin.Backlog; zero until its first notice
	user             string
	generation       uint64
	floor            uint64
	link             uint64
	pages            []*checksumPage // oldest first
	pageBytes        int64           // its part of SourceTable.bytes
	drops            model.Drops     // those that have been added to gaps
	reportedPatterns []string        // the patterns of those gaps; see rememberedPatterns
	lastActive       int64
	dirty            bool // in applyContext.sources
}

func (t *SourceTable) reset() {
	t.byDigest = map[model.Digest]*source{}
	t.byID = map[uint64]*source{}
	t.backlogs = map[model.Digest]int{}
	t.bytes = account.Tally{}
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
	// IsStale means that the source is past the message. Either that comes late from a lost connection, or the source's
	// disk was rolled back or cloned.
	IsStale        bool
	HasMessage     bool
	HasPredecessor bool        // it need not wait for Stamp.After
	Drops          model.Drops // those of its source that have been added to gaps
	CatchesUp      bool        // storing it may add those to further gaps
	Cursors        int         // how many gaps further drops can be added to, at most
	Compared       int         // how many checksums the lookup has compared

	source                   model.Digest
	addsSource, addsChecksum bool
}

// isAheadOfOldest reports whether a message is not the oldest of its source.
func isAheadOfOldest(stamp *model.Stamp) bool { return stamp.Number > stamp.Floor+1 }

// Find looks a forwarded message up.
func (t *SourceTable) Find(o *model.Origin) SourceLookup {
	t.m.mu.RLock()
	defer t.m.mu.RUnlock()
	s := t.byDigest[o.Source]
	// The source's oldest message always passes, so a full table slows a known source down but never stops it. The next
	// such message frees what it takes.
	needsRoom := isAheadOfOldest(&o.Stamp)
	found := SourceLookup{
		HasPredecessor: o.After == 0, Cursors: len(t.m.cursors),
		source: o.Source, addsSource: s == nil, addsChecksum: needsRoom,
	}
	if s == nil {
		return found
	}
	found.Drops = s.drops
	found.CatchesUp = s.catchesUp(o)
	if o.Generation != s.generation {
		found.IsStale = o.Generation < s.generation
		return found
	}
	found.HasMessage = s.hasChecksum(&o.Stamp, &found.Compared)
	isPast := o.Link < s.link || o.Number <= s.floor
	found.IsStale = isPast && !found.HasMessage
	found.HasPredecessor = found.HasPredecessor || s.hasPredecessor(&o.Stamp, &found.Compared)
	found.addsChecksum = needsRoom && !s.hasAllPages(&o.Stamp)
	return found
}

// hasStored reports whether a message is a duplicate. o may be nil.
func (t *SourceTable) hasStored(o *Origin) bool {
	if o == nil {
		return false
	}
	s := t.byDigest[o.Source]
	return s != nil && s.generation == o.Generation && s.hasChecksum(&o.Stamp, new(int))
}

// SourceGrowth is what the messages of one command add to a SourceTable. The zero value is nothing.
type SourceGrowth struct {
	bytes     account.Tally
	checksums map[model.Digest]int // of each source that has reserved anything
}

// Reserve adds a message to growth, unless that would take the user beyond its share of maxBytes.
func (t *SourceTable) Reserve(user string, growth *SourceGrowth, found *SourceLookup, maxBytes int64) bool {
	t.m.mu.RLock()
	defer t.m.mu.RUnlock()
	var bytes int64
	checksums, hasReserved := growth.checksums[found.source]
	if found.addsSource && !hasReserved {
		bytes = sourceBytes + checksumPageBytes
	}
	if found.addsChecksum {
		// Pages are charged whole, and a source's first checksum in the command may begin one.
		if checksums%checksumsPerPage == 0 {
			bytes += checksumPageBytes
		}
		checksums++
	}
	if !fitsShare(&t.bytes, &growth.bytes, user, bytes, maxBytes) {
		return false
	}
	if growth.checksums == nil {
		growth.checksums = map[model.Digest]int{}
	}
	growth.checksums[found.source] = checksums
	growth.bytes.Add(user, bytes)
	return true
}

// fitsShare reports whether a user may add amount to the table.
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
	if t.bytes.Total() <= maxBytes {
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

// recordOrigin records a notice, or a forwarded message that has just been published.
func (ac *applyContext) recordOrigin(o *Origin, isStored bool) {
	s := ac.m.Sources.byDigest[o.Source]
	switch {
	case s == nil:
		s = &source{id: ac.m.last.seq, digest: o.Source, user: o.User, generation: o.Generation}
		ac.m.Sources.add(s)
	case o.Generation < s.generation:
		return // an earlier message of this command has begun the next generation
	case o.Generation > s.generation:
		ac.deleteChecksums(s, everyPage)
		s.generation = o.Generation
		s.floor = 0
		s.link = 0
		// A seek or a recovery may have lowered the totals.
		s.drops.Own = min(s.drops.Own, o.Drops.Own)
		s.drops.Upstream = min(s.drops.Upstream, o.Drops.Upstream)
	}
	ac.addUpstreamDrops(s, o)
	if o.IsNotice() {
		ac.recordNotice(s, o)
	} else {
		ac.addChecksum(s, &o.Stamp, isStored)
	}
	s.floor = max(s.floor, o.Floor)
	s.link = max(s.link, o.Link)
	s.lastActive = ac.m.time
	if !s.dirty {
		s.dirty = true
		ac.sources = append(ac.sources, s)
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
	t.bytes.Add(s.user, -sourceBytes-s.pageBytes)
	ac.delete(keySource, id)
	ac.deleteChecksums(s, everyPage)
}

func (ac *applyContext) writeSource(s *source) {
	s.dirty = false
	ac.writeChecksums(s)
	b := append(append(ac.value[:0], pb.BaseVersion), s.digest[:]...)
	b = codec.AppendUints(append(b, s.backlog[:]...), s.link)
	b = codec.AppendBytes(b, s.user)
	b = codec.AppendStrings(b, s.reportedPatterns)
	ac.value = codec.AppendUints(b, s.generation, s.floor, s.drops.Own, s.drops.Upstream, s.drops.Unknown, uint64(s.lastActive))
	ac.set(ac.value, keySource, s.id)
}

func (t *SourceTable) restore(id, _ uint64, value []byte) error {
	f := openRecord(value)
	t.add(&source{
		id: id, digest: f.Digest(), backlog: f.Digest(), link: f.Uint(),
		user: string(f.Bytes()), reportedPatterns: f.Strings(), generation: f.Uint(), floor: f.Uint(),
		drops: model.Drops{Own: f.Uint(), Upstream: f.Uint(), Unknown: f.Uint()}, lastActive: int64(f.Uint()),
	})
	return recordError(f.Finish())
}
