package shard

import (
	"slices"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/codec"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// SourceTable deduplicates forwarded messages. A source is a subscription in another cluster whose messages a forwarding rule
// sends here. After a lost connection, the source resends the messages that were in flight.
//
// Each message carries a model.Stamp with its number, its checksum and the source's floor. The floor is the number up to which
// all messages have left the source's backlog. The table keeps only the latest checksums (sources_checksums.go), and classifies a
// message as:
//   - A duplicate, if the table has its checksum.
//   - Stale, if it is no duplicate, but is at or below the floor, or was sent before the rule last reattached to the source.
//   - New otherwise.
//
// For example, a source with floor 100 sends 101 to 110, and loses the connection after the shard has stored 105. When it resends
// all ten, the shard stores only 106 to 110. A late copy of 90, whose checksum has been freed, is refused as stale.
//
// A seek or recovery at the source starts a new generation. The table then forgets the source's checksums and floor, and all
// messages of earlier generations are stale.
//
// The stamp also counts the messages that the source has dropped. The shard adds these drops to the gaps of its own
// subscriptions. A gap tells a subscriber how many messages it has missed.
//
// The DedupIndex for ordinary publishes would not do: it evicts entries, but a source may resend after an outage of any length.
type SourceTable struct {
	m        *Machine
	byDigest map[model.Digest]*source
	byID     map[uint64]*source
	// backlogs counts the sources for each nonzero value of source.backlog, so that recordNotice can detect a replacement.
	backlogs map[model.Digest]int

	bytes account.Tally // estimated memory use
}

// sourceBytes is the estimated memory use of a source, excluding checksums.
const sourceBytes = 512

// Origin is the origin of a forwarded message, and the user who is charged for the source's memory.
type Origin struct {
	model.Origin
	User string
}

type source struct {
	// id is the seq that the shard assigned to the source's first message or notice. A notice is a stamp without a message.
	id     uint64
	digest model.Digest
	// backlog identifies the other cluster's subscription by name. If that subscription is replaced by a new one of the same
	// name, a new source appears here with the same backlog, which is how recordNotice detects the replacement. The field is zero
	// until the first notice.
	backlog          model.Digest
	user             string
	generation       uint64
	floor            uint64
	link             uint64          // the highest Stamp.Link seen, which grows whenever the rule reattaches
	pages            []*checksumPage // the checksums of the latest messages, in batches, oldest first
	pageBytes        int64           // the memory charged to the user for the pages
	drops            model.Drops     // the source's drops that have already been added to this shard's gaps
	reportedPatterns []string        // the patterns that the last report of drops covered; see rememberedPatterns
	lastActive       int64
	dirty            bool // listed in applyContext.sources, to be written to storage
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

// SourceLookup is the result of looking up a forwarded message in a SourceTable.
type SourceLookup struct {
	// IsStale means that the message is a late arrival from a lost connection, or that the source's disk was rolled back or
	// cloned.
	IsStale    bool
	HasMessage bool
	// HasPredecessor means that the message is in order. Stamp.After is the checksum of an earlier message that must be published
	// first, and either the table has that checksum or After is 0.
	HasPredecessor bool
	Drops          model.Drops // the source's drops that have already been added to gaps
	// CatchesUp means that the forwarding rule's address patterns have changed. Newly covered subscriptions may need a report of
	// the source's earlier drops.
	CatchesUp bool
	Cursors   int // upper bound on the number of cursors whose gaps may grow
	Compared  int // number of checksums that the lookup compared

	source                   model.Digest
	addsSource, addsChecksum bool
}

// isAheadOfOldest reports whether a message comes after the oldest message in the source's backlog, which is number Floor+1.
func isAheadOfOldest(stamp *model.Stamp) bool { return stamp.Number > stamp.Floor+1 }

// Find looks up a forwarded message. The leader uses the result to decide whether to store the message.
func (t *SourceTable) Find(o *model.Origin) SourceLookup {
	t.m.mu.RLock()
	defer t.m.mu.RUnlock()
	s := t.byDigest[o.Source]
	// A full table must not stall a known source. So every source is charged in advance for one page of checksums (see
	// chargePages), which is meant for the oldest message in the source's backlog. Only later messages need to reserve room. Even
	// with a full table, the source can therefore send one message at a time.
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

// hasStored reports whether a forwarded message is a duplicate. o may be nil.
func (t *SourceTable) hasStored(o *Origin) bool {
	if o == nil {
		return false
	}
	s := t.byDigest[o.Source]
	return s != nil && s.generation == o.Generation && s.hasChecksum(&o.Stamp, new(int))
}

// SourceGrowth is the SourceTable memory that the leader has reserved for one command. The zero value means none.
type SourceGrowth struct {
	bytes     account.Tally
	checksums map[model.Digest]int // reserved checksums, by source
}

// Reserve reserves the memory that a message needs in the table, by adding it to growth. It returns false, and reserves nothing,
// if the user's share of maxBytes is too small (see fitsShare).
func (t *SourceTable) Reserve(user string, growth *SourceGrowth, found *SourceLookup, maxBytes int64) bool {
	t.m.mu.RLock()
	defer t.m.mu.RUnlock()
	var bytes int64
	checksums, hasReserved := growth.checksums[found.source]
	if found.addsSource && !hasReserved {
		bytes = sourceBytes + checksumPageBytes
	}
	if found.addsChecksum {
		// Memory is charged by the page. Assume the worst case: the source's first checksum in this command starts a new page.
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

// fitsShare reports whether a user may add amount bytes to a table that is limited to maxBytes.
//
// The last tenth of the table is kept for users who hold little. Once less than a tenth would remain free, a logged-in user may
// hold at most an eighth of the free space. For example, if 400 KiB of 8 MiB would remain free, the user may hold 50 KiB in
// total.
//
// The usual rule (account.Claim.Check) lets a user hold half of a limit. Two users could then keep this table full, because
// sources stay for months.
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

// Idle returns the sorted IDs of the sources to evict: none if the table uses at most maxBytes, and otherwise all that have been
// silent since the given time, in elapsed milliseconds.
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

// recordOrigin records a notice, or a forwarded message that has just been published. isStored is false for a notice, and for a
// message that was accepted without being stored because it has no subscribers.
func (ac *applyContext) recordOrigin(o *Origin, isStored bool) {
	s := ac.m.Sources.byDigest[o.Source]
	switch {
	case s == nil:
		s = &source{id: ac.m.last.seq, digest: o.Source, user: o.User, generation: o.Generation}
		ac.m.Sources.add(s)
	case o.Generation < s.generation:
		// Ignore a stamp from an old generation. The leader could not see that it was stale, because an earlier message of this
		// same command started the new generation.
		return
	case o.Generation > s.generation:
		ac.deleteChecksums(s, everyPage)
		s.generation = o.Generation
		s.floor = 0
		s.link = 0
		// A seek or recovery may lower the source's drop totals. Only increases are reported, so lower our copy too, or the next
		// drops would go unreported.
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
