package shard

import (
	"slices"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/codec"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// SourceTable deduplicates forwarded messages. It records which messages the shard has received from each source. A source is a
// subscription in another cluster whose messages a forwarding rule sends to this cluster.
//
// Each forwarded message carries a model.Stamp, with the message's number and checksum, and the source's floor: the number up to
// which all messages have left the source's backlog. A source resends only the messages that were in flight, so the table needs
// only the checksums of the latest messages (sources_checksums.go). An older message can only be a late arrival from a lost
// connection. The table recognizes such a message because its number is at or below the floor, or because it was sent over an
// earlier link.
//
// For example, a source with floor 100 sends messages 101 to 110, loses the connection after the shard has stored 105, and
// resends all ten. The shard finds the checksums of 101 to 105, and stores only 106 to 110. A late copy of message 90, whose
// checksum has been freed, is refused as stale.
//
// The DedupIndex, which deduplicates ordinary publishes, cannot serve this purpose. It evicts entries by age, by count and to
// make room for other publishers, whereas a source may resend a message after an outage of any length.
type SourceTable struct {
	m        *Machine
	byDigest map[model.Digest]*source
	byID     map[uint64]*source
	backlogs map[model.Digest]int // number of sources with each nonzero source.backlog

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
	// The ID is the shard's seq at the source's first message or notice. A notice is a stamp without a message, which only
	// reports the source's state.
	id     uint64
	digest model.Digest
	// backlog identifies the source's subscription in a way that survives the subscription's replacement (model.Origin.Backlog).
	// It is zero until the first notice.
	backlog          model.Digest
	user             string
	generation       uint64
	floor            uint64
	link             uint64
	pages            []*checksumPage // the checksums of the latest messages, in batches, oldest first
	pageBytes        int64           // the memory that SourceTable.bytes counts for pages
	drops            model.Drops     // the source's drops that have already been added to this shard's gaps
	reportedPatterns []string        // the rule's address patterns at the last report of drops; see rememberedPatterns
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
	// IsStale means that the source has already advanced beyond the message. Either the message is a late arrival from a lost
	// connection, or the source's disk was rolled back or cloned.
	IsStale    bool
	HasMessage bool
	// HasPredecessor means that the message that must be published first (Stamp.After) has been published, or that there is no
	// such message.
	HasPredecessor bool
	Drops          model.Drops // the source's drops that have already been added to gaps
	// CatchesUp means that the rule's patterns have changed, so storing the message may report Drops to subscriptions that have
	// missed them.
	CatchesUp bool
	Cursors   int // upper bound on the number of cursors whose gaps may grow
	Compared  int // number of checksums that the lookup compared

	source                   model.Digest
	addsSource, addsChecksum bool
}

// isAheadOfOldest reports whether a message is newer than the oldest message in the source's backlog.
func isAheadOfOldest(stamp *model.Stamp) bool { return stamp.Number > stamp.Floor+1 }

// Find looks up a forwarded message. The leader uses the result to decide whether to store the message.
func (t *SourceTable) Find(o *model.Origin) SourceLookup {
	t.m.mu.RLock()
	defer t.m.mu.RUnlock()
	s := t.byDigest[o.Source]
	// The leader reserves memory in the table before it stores a message (see Reserve). The oldest message in the source's
	// backlog is exempt, so that a known source can still send one message at a time when the table is full. The exempt checksums
	// do not accumulate, because each is freed once the source's floor has passed its message.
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

// SourceGrowth is the memory that the messages of one command will add to a SourceTable. The zero value means no growth.
type SourceGrowth struct {
	bytes     account.Tally
	checksums map[model.Digest]int // number of reserved checksums, for each source with a reservation
}

// Reserve adds a message's memory to growth. It returns false, and reserves nothing, if the user would exceed the user's share of
// maxBytes (see fitsShare).
func (t *SourceTable) Reserve(user string, growth *SourceGrowth, found *SourceLookup, maxBytes int64) bool {
	t.m.mu.RLock()
	defer t.m.mu.RUnlock()
	var bytes int64
	checksums, hasReserved := growth.checksums[found.source]
	if found.addsSource && !hasReserved {
		bytes = sourceBytes + checksumPageBytes
	}
	if found.addsChecksum {
		// Memory is charged for whole pages of checksums. Assume that the source's first checksum in this command starts a new
		// page, and that another page starts after every checksumsPerPage checksums.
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

// fitsShare reports whether a user may add amount bytes to the table, whose size is limited to maxBytes.
//
// Other memory limits (account.Claim.Check) let any user take from the last tenth, as long as that user holds at most half of the
// limit. Under that rule two users could fill this table, and keep it full, because sources stay in the table for months. So once
// less than a tenth of maxBytes is free, a user may hold only an eighth of the free space, which leaves most of that space to
// other users. For example, if maxBytes is 8 MiB, this stricter rule applies below 819 KiB. If 400 KiB would remain free, the
// user may hold 50 KiB in total.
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

// Idle returns the sorted IDs of the sources that have had no message or notice since the given time, in elapsed milliseconds. It
// returns nil if the table uses at most maxBytes.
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
		// The stamp is from before a seek or recovery at the source. The leader let it pass, because the newer generation began
		// only with an earlier message of this same command.
		return
	case o.Generation > s.generation:
		ac.deleteChecksums(s, everyPage)
		s.generation = o.Generation
		s.floor = 0
		s.link = 0
		// A new generation follows a seek or a recovery at the source, either of which may lower the source's drop totals. Lower
		// the known totals too, or new drops would go unreported until the totals had caught up.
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
