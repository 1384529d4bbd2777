package shard

import (
	"cmp"
	"encoding/binary"
	"maps"
	"math"
	"slices"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
)

// DedupIndex remembers the IDs of recently stored messages, so that a message is stored once even if the producer resends the
// message after an unknown outcome.
//
// Every replica records an ID while applying the Raft entry that stores the message. A producer's IDs in one feed are grouped
// into pages, so that one range deletion removes thousands of IDs. In exchange, an ID may be remembered for up to one page beyond
// the deduplication window. For example, with a window of 8 minutes and 80,000 messages, a page covers an eighth of each: at most
// 1 minute and 10,000 IDs. So an ID may be remembered for 9 minutes. The leader looks up IDs, and decides when to start a page
// and which pages to delete.
//
// An ID marks a resend as a duplicate only while a subscription that the original was stored for still exists. If all remaining
// subscriptions were created after the original, the resent message is stored again.
type DedupIndex struct {
	m     *Machine
	pages map[uint64]*dedupPage // by number
	bytes account.Tally         // estimated memory use
}

// DedupWindow bounds how long a message ID is remembered: until Millis have passed, or until the producer has published Messages
// more messages to the feed.
type DedupWindow struct {
	Millis   uint64
	Messages uint64
}

// pagesPerWindow is the number of pages that a full window is divided into.
const pagesPerWindow = 8

// minPageMessages is the capacity of a page, in IDs, while its producer has few IDs (see dedupPage.accepts). When the IDs use too
// much memory, whole pages are evicted, so small pages avoid forgetting more IDs than necessary. Even smaller pages would slow
// down Find, which probes all of the producer's pages for an ID that is new.
const minPageMessages = 500

// minRetainedIDs is the number of recent IDs that eviction leaves to a producer, as long as there are producers with more IDs to
// evict from. The value is the number of publishes that a link can have unsettled, and may therefore have to resend.
const minRetainedIDs = 1000

// Estimated memory use of a page and of one ID.
const (
	pageBytes       = 512
	dedupEntryBytes = 32
)

// DedupBytes estimates the memory needed to remember the given number of message IDs.
func DedupBytes(messages uint64) int64 { return int64(messages) * dedupEntryBytes }

// keySet holds the message IDs of a feed. When a subscription that shares its feed is edited, it moves to a copy of the feed,
// called a fork (see rebind.go). The fork shares the keySet of the original feed, so the subscription still recognizes the
// messages that were stored before the edit. Copying the IDs instead would stall the shard for a large set, and the memory for
// the copy could evict other IDs.
type keySet struct {
	id        uint64                     // the ID of the feed that created the set; that feed may be deleted
	feeds     int                        // how many feeds use the set
	producers map[model.Digest]*producer // allocated on first use
}

// shareKeys makes a new feed use an existing keySet instead of its own.
func (t *feed) shareKeys(keys *keySet) {
	t.keys = keys
	keys.feeds++
}

// producer holds the dedup pages of one producer in one keySet.
type producer struct {
	id    model.Digest
	keys  *keySet
	pages []*dedupPage // oldest first; never empty
}

// dedupPage holds the IDs of consecutive messages of a producer.
type dedupPage struct {
	number      uint64
	base        uint64 // seq of the first message
	producer    *producer
	user        string
	window      DedupWindow
	first, last int64                   // when the first and last message were stored, in elapsed milliseconds
	seqs        map[model.Digest]uint32 // by message ID, the message's seq minus base
	filter      idFilter                // has every key of seqs
	highest     uint64                  // highest Ordinal of the IDs; 0 if none
	highestAt   uint64                  // seq of the message with the highest Ordinal
}

// Ordinal returns the number that a numeric message ID encodes, or 0 if the ID is a hash. A numeric ID starts with eight zero
// bytes. A producer publishes numeric IDs in increasing order.
func Ordinal(id model.Digest) uint64 {
	if binary.BigEndian.Uint64(id[:8]) != 0 {
		return 0
	}
	return binary.BigEndian.Uint64(id[8:])
}

// addPage starts a page, and creates the producer if necessary.
func (d *DedupIndex) addPage(keys *keySet, number uint64, producerID model.Digest, user string, window DedupWindow) *dedupPage {
	p := keys.producers[producerID]
	if p == nil {
		if keys.producers == nil {
			keys.producers = make(map[model.Digest]*producer)
		}
		p = &producer{id: producerID, keys: keys}
		keys.producers[producerID] = p
	}
	page := &dedupPage{number: number, producer: p, user: user, window: window, seqs: make(map[model.Digest]uint32)}
	p.pages = append(p.pages, page)
	d.pages[number] = page
	d.bytes.Add(user, pageBytes)
	return page
}

func (d *DedupIndex) addID(page *dedupPage, id model.Digest, seq uint64, time int64) {
	if len(page.seqs) == 0 {
		page.first = time
		page.base = seq
	}
	page.last = time
	if n := Ordinal(id); n > page.highest {
		page.highest = n
		page.highestAt = seq
	}
	// Measure how much the page grows, because an ID that the page already has takes no more memory.
	before := len(page.seqs)
	// The offset from page.base is capped at math.MaxUint32. A capped offset makes the message look older, so the message may
	// seem to predate the feed's subscriptions. A resend would then be stored twice, but no message is lost.
	page.seqs[id] = uint32(min(seq-page.base, math.MaxUint32))
	page.addToFilter(id)
	d.bytes.Add(page.user, int64(len(page.seqs)-before)*dedupEntryBytes)
}

// addToFilter adds id, which page.seqs must already have, to the page's filter. A full filter is rebuilt at twice its size.
func (page *dedupPage) addToFilter(id model.Digest) {
	if len(page.seqs) <= page.filter.capacity() {
		page.filter.add(hashID(id))
		return
	}
	page.filter = make(idFilter, max(2*len(page.filter), 1))
	for known := range page.seqs {
		page.filter.add(hashID(known))
	}
}

func (d *DedupIndex) removePage(page *dedupPage) {
	delete(d.pages, page.number)
	d.bytes.Add(page.user, -page.bytes())
	p := page.producer
	p.pages = slices.DeleteFunc(p.pages, func(o *dedupPage) bool { return o == page })
	if len(p.pages) == 0 {
		delete(p.keys.producers, p.id)
	}
}

func (page *dedupPage) bytes() int64 { return pageBytes + int64(len(page.seqs))*dedupEntryBytes }

// expired reports whether the page's last message is older than the window.
func (page *dedupPage) expired(now int64) bool {
	return now >= page.last && uint64(now-page.last) >= page.window.Millis
}

// contains reports whether the page has a message with this ID and a seq greater than after.
func (page *dedupPage) contains(id model.Digest, after uint64) bool {
	offset, ok := page.seqs[id]
	return ok && page.base+uint64(offset) > after
}

// accepts reports whether the page can take another ID. total is the producer's number of IDs in all pages.
func (page *dedupPage) accepts(window DedupWindow, now int64, total int) bool {
	// Allow larger pages as the producer's number of IDs grows, so that a search probes few pages. But a page expires only
	// when its newest ID has left the window. So that the page's older IDs do not stay much too long, a page may cover at most
	// 1/pagesPerWindow of the window, both in messages and in time.
	limit := min(max(uint64(total/pagesPerWindow), minPageMessages), max(window.Messages/pagesPerWindow, 1))
	hasRoom := uint64(len(page.seqs)) < limit
	isRecent := uint64(max(now-page.first, 0)) < max(window.Millis/pagesPerWindow, 1)
	return page.window == window && !page.expired(now) && hasRoom && isRecent
}

// Find reports whether the feed has already stored a message with key k for a subscription that still exists. If not, Find also
// returns the number of the page that the ID should go into, or 0 if a new page with the given window is needed. Find ignores the
// pages that the caller is deleting, whose numbers must be sorted.
func (d *DedupIndex) Find(feed uint64, k *DedupKey, window DedupWindow, now int64, deleting []uint64) (found bool, page uint64) {
	d.m.mu.RLock()
	defer d.m.mu.RUnlock()
	t := d.m.feedsByID[feed]
	if t == nil || t.keys.producers[k.Producer] == nil {
		return false, 0
	}
	pages := t.keys.producers[k.Producer].pages
	last := pages[len(pages)-1]
	total := 0
	hash := hashID(k.ID)
	for _, page := range slices.Backward(pages) {
		if _, gone := slices.BinarySearch(deleting, page.number); gone {
			continue
		}
		// t.firstStart is the seq at which the feed's earliest subscription starts. A message at or before that seq was stored
		// for no current subscription, so it does not make k a duplicate.
		isStored := page.filter.mayContain(hash) && page.contains(k.ID, t.firstStart)
		if isStored && !page.expired(now) {
			return true, 0
		}
		total += len(page.seqs)
	}
	// Only the producer's last page is a candidate, because Apply never adds an ID to an earlier page.
	if _, gone := slices.BinarySearch(deleting, last.number); !gone && last.accepts(window, now, total) {
		page = last.number
	}
	return false, page
}

// Superseded reports whether k's producer has already stored a message with a higher numeric ID than k's in the feed, for a
// subscription that still exists. If so, and k is not a duplicate, then the first attempt to publish k was refused or had no
// subscribers. Storing k now would put the producer's messages out of order. The result is false if k's ID is not numeric.
func (d *DedupIndex) Superseded(feed uint64, k *DedupKey) bool {
	n := Ordinal(k.ID)
	if n == 0 {
		return false
	}
	d.m.mu.RLock()
	defer d.m.mu.RUnlock()
	t := d.m.feedsByID[feed]
	if t == nil || t.keys.producers[k.Producer] == nil {
		return false
	}
	return slices.ContainsFunc(t.keys.producers[k.Producer].pages, func(page *dedupPage) bool {
		return page.highest > n && page.highestAt > t.firstStart
	})
}

// Usage returns the number of remembered IDs and their estimated memory use.
func (d *DedupIndex) Usage() (messages int, bytes int64) {
	d.m.mu.RLock()
	defer d.m.mu.RUnlock()
	bytes = d.bytes.Total()
	return int(bytes-int64(len(d.pages))*pageBytes) / dedupEntryBytes, bytes
}

// RecentBytes returns the estimated memory use of the pages that hold each producer's newest minRetainedIDs IDs. These pages are
// evicted last, because a producer resends its newest messages after a failover.
func (d *DedupIndex) RecentBytes() (bytes uint64) {
	d.m.mu.RLock()
	defer d.m.mu.RUnlock()
	for _, page := range d.pages {
		pages := page.producer.pages
		if page != pages[0] {
			// Visit each producer once, at its first page.
			continue
		}
		for messagesOf(pages[1:]) >= minRetainedIDs {
			pages = pages[1:]
		}
		bytes += uint64(bytesOf(pages))
	}
	return bytes
}

// HeldBy returns the estimated memory use of one user's IDs.
func (d *DedupIndex) HeldBy(user string) int64 {
	d.m.mu.RLock()
	defer d.m.mu.RUnlock()
	return d.bytes.Held(user)
}

// Exceeds reports whether all IDs use more than maxBytes, or one user's IDs use more than that user's share of maxBytes.
func (d *DedupIndex) Exceeds(maxBytes int64) bool {
	d.m.mu.RLock()
	defer d.m.mu.RUnlock()
	_, excess := d.bytes.Excess(maxBytes)
	return excess > 0 || d.bytes.Total() > maxBytes
}

// ObsoletePages returns the sorted numbers of the pages to delete. These are the pages that have left their window, by age or by
// message count. If the remaining pages exceed maxBytes, or one user's share of maxBytes, ObsoletePages also evicts pages that
// are still in their window, until the usage is maxBytes/16 below the exceeded limit. evicted counts the IDs in the evicted
// pages, by user.
func (d *DedupIndex) ObsoletePages(now, maxBytes int64) (list []uint64, evicted map[string]int) {
	d.m.mu.RLock()
	defer d.m.mu.RUnlock()
	var bytes account.Tally
	left := map[string][][]*dedupPage{} // by user, the remaining pages of each producer
	for _, page := range d.pages {
		p := page.producer
		if page != p.pages[0] {
			// Visit each producer once, at its first page.
			continue
		}
		n := p.obsoletePages(now)
		for _, old := range p.pages[:n] {
			list = append(list, old.number)
		}
		if n < len(p.pages) {
			left[page.user] = append(left[page.user], p.pages[n:])
			bytes.Add(page.user, bytesOf(p.pages[n:]))
		}
	}

	evicted = map[string]int{}
	evict := func(page *dedupPage) {
		list = append(list, page.number)
		bytes.Add(page.user, -page.bytes())
		evicted[page.user] += len(page.seqs)
	}
	slack := maxBytes / 16 // Evict slightly more than necessary, so that the next publishes do not cause another eviction at once.
	// If a user exceeds its share, evict that user's IDs before the IDs of other users.
	if user, excess := bytes.Excess(maxBytes); excess > 0 {
		evictPages(left[user], excess+slack, evict)
	}
	if bytes.Total() > maxBytes {
		all := slices.Concat(slices.Collect(maps.Values(left))...)
		// The eviction above may have taken all pages of some producers. Leave these producers out, because evictPages needs at
		// least one page for each.
		all = slices.DeleteFunc(all, func(pages []*dedupPage) bool { return len(pages) == 0 })
		evictPages(all, bytes.Total()-maxBytes+slack, evict)
	}
	slices.Sort(list)
	return list, evicted
}

// evictPages frees the given number of bytes, or as many as it can. It takes one list of pages per producer, and removes each
// evicted page from its list. Eviction has three stages:
//  1. Evict the oldest pages of the largest producers, down to minRetainedIDs for each producer.
//  2. Continue in the same way, down to one page for each producer.
//  3. Evict producers entirely, least recently active first.
func evictPages(left [][]*dedupPage, bytes int64, evict func(*dedupPage)) {
	drop := func(i int) {
		bytes -= left[i][0].bytes()
		evict(left[i][0])
		left[i] = left[i][1:]
	}
	newest := func(pages []*dedupPage) int64 { return pages[len(pages)-1].last }
	slices.SortFunc(left, func(a, b []*dedupPage) int { return cmp.Compare(newest(a), newest(b)) })
	for _, minimum := range []int{minRetainedIDs, 1} {
		var largest int64
		for _, pages := range left {
			largest = max(largest, bytesOf(pages))
		}
		// Each round evicts only from the producers whose pages take at least share bytes, and then lowers share by a quarter. So
		// the largest producers shrink first.
		for share := largest; bytes > 0 && share > 0; share -= share/4 + 1 {
			for i := range left {
				for bytes > 0 && len(left[i]) > 1 && bytesOf(left[i]) >= share && messagesOf(left[i][1:]) >= minimum {
					drop(i)
				}
			}
		}
	}
	for i := range left {
		for bytes > 0 && len(left[i]) > 0 {
			drop(i)
		}
	}
}

// obsoletePages returns the number of leading pages that have left their window.
func (p *producer) obsoletePages(now int64) int {
	// Walk from the newest page to the oldest. The variable since counts the IDs in the pages that are newer than page. A page
	// has left its window if it has expired, or if window.Messages IDs follow it. All older pages are then obsolete too.
	since := uint64(0)
	for i, page := range slices.Backward(p.pages) {
		if page.expired(now) || since >= page.window.Messages {
			return i + 1
		}
		since += uint64(len(page.seqs))
	}
	return 0
}

func bytesOf(pages []*dedupPage) (n int64) {
	for _, page := range pages {
		n += page.bytes()
	}
	return n
}

func messagesOf(pages []*dedupPage) (n int) {
	for _, page := range pages {
		n += len(page.seqs)
	}
	return n
}
