package shard

import (
	"cmp"
	"encoding/binary"
	"math"
	"slices"

	"github.com/posthouse/posthouse/waypoint/model"
)

// DedupIndex remembers the IDs of recently stored messages, so that a message is stored once even if its producer
// resends it after an unknown outcome.
//
// Every replica records an ID in the same entry that stores the message. The IDs of one producer and topic are grouped
// into pages, so that one range deletion forgets thousands of them. In exchange, an ID may be remembered for up to one
// page beyond its window. The leader looks up IDs, and decides when to start a page and which pages to delete.
//
// An ID counts only while a subscription that the message was stored for still exists. If only younger subscriptions
// remain, a resent message is stored again.
type DedupIndex struct {
	m     *Machine
	pages map[uint64]*dedupPage // by number
	bytes int64                 // estimated memory use
}

// DedupWindow bounds how long a message ID is remembered: until Millis have passed, or until the producer has
// published Messages more messages to the topic.
type DedupWindow struct {
	Millis   uint64
	Messages uint64
}

// pagesPerWindow is how many pages a window is divided in.
const pagesPerWindow = 8

// A page is small while its producer has few: what gives way when memory is full is one page, and never much of what there is. It is not so small that a
// producer has hundreds, since each is looked into for a message that is new.
const minPageMessages = 500

// minRetainedIDs is how many of its last messages a producer keeps for as long as others have more: as many as a link may have unanswered.
const minRetainedIDs = 1000

// What a page and a message of it take in memory, about.
const (
	pageBytes       = 512
	dedupEntryBytes = 32
)

// DedupBytes is what so many messages of one producer take in memory, about.
func DedupBytes(messages uint64) int64 { return int64(messages) * dedupEntryBytes }

// producer is one who names the messages that it publishes to a topic.
type producer struct {
	id    model.Digest
	topic *topic
	pages []*dedupPage // the oldest first; there is one
}

// dedupPage is some of what a producer has published.
type dedupPage struct {
	number      uint64 // the seq of its first message
	producer    *producer
	window      DedupWindow
	first, last int64                   // when its first and last message came
	seqs        map[model.Digest]uint32 // how far after the page's number a message's seq is
	highest     uint64                  // of the numbers that its messages have for IDs; 0: they have none
	highestAt   uint64                  // its seq
}

// Ordinal is the number that an ID is: one that begins with eight zeros, as no other does. Who gives such IDs to his messages publishes them in their order. 0: it is none.
func Ordinal(id model.Digest) uint64 {
	if binary.BigEndian.Uint64(id[:8]) != 0 {
		return 0
	}
	return binary.BigEndian.Uint64(id[8:])
}

// addPage begins a page, and the producer if it has none.
func (d *DedupIndex) addPage(t *topic, number uint64, producerID model.Digest, window DedupWindow) *dedupPage {
	p := t.producers[producerID]
	if p == nil {
		if t.producers == nil {
			t.producers = make(map[model.Digest]*producer)
		}
		p = &producer{id: producerID, topic: t}
		t.producers[producerID] = p
	}
	page := &dedupPage{number: number, producer: p, window: window, seqs: make(map[model.Digest]uint32)}
	p.pages = append(p.pages, page)
	d.pages[number] = page
	d.bytes += pageBytes
	return page
}

func (d *DedupIndex) addID(page *dedupPage, id model.Digest, seq uint64, time int64) {
	if len(page.seqs) == 0 {
		page.first = time
	}
	page.last = time
	if n := Ordinal(id); n > page.highest {
		page.highest, page.highestAt = n, seq
	}
	before := len(page.seqs)
	page.seqs[id] = uint32(min(seq-page.number, math.MaxUint32)) // one that is further counts as older than it is: it may be kept twice, never lost
	d.bytes += int64(len(page.seqs)-before) * dedupEntryBytes
}

func (d *DedupIndex) removePage(page *dedupPage) {
	delete(d.pages, page.number)
	d.bytes -= page.bytes()
	p := page.producer
	p.pages = slices.DeleteFunc(p.pages, func(o *dedupPage) bool { return o == page })
	if len(p.pages) == 0 {
		delete(p.topic.producers, p.id)
	}
}

func (page *dedupPage) bytes() int64 { return pageBytes + int64(len(page.seqs))*dedupEntryBytes }

// expired says whether the time has passed for which the page's last message is remembered.
func (page *dedupPage) expired(now int64) bool {
	return now >= page.last && uint64(now-page.last) >= page.window.Millis
}

// contains says whether the page has a message that was kept after a seq.
func (page *dedupPage) contains(id model.Digest, after uint64) bool {
	at, is := page.seqs[id]
	return is && page.number+uint64(at) > after
}

// accepts says whether another message belongs into the page, whose producer has so many in all.
func (page *dedupPage) accepts(window DedupWindow, now int64, all int) bool {
	limit := min(max(uint64(all/pagesPerWindow), minPageMessages), max(window.Messages/pagesPerWindow, 1))
	return page.window == window && !page.expired(now) && uint64(len(page.seqs)) < limit && uint64(max(now-page.first, 0)) < max(window.Millis/pagesPerWindow, 1)
}

// Find looks a message up that comes at now and is to be remembered for a window: whether the topic has kept it before, for a subscription that is still there; and if not, the page
// that takes it, 0 if another must begin. Pages that are being forgotten, a sorted list, count no more.
func (d *DedupIndex) Find(topic uint64, k *DedupKey, window DedupWindow, now int64, deleting []uint64) (found bool, page uint64) {
	d.m.mu.RLock()
	defer d.m.mu.RUnlock()
	t := d.m.topicsByID[topic]
	if t == nil || t.producers[k.Producer] == nil {
		return false, 0
	}
	pages := t.producers[k.Producer].pages
	last, all := pages[len(pages)-1], 0
	for _, page := range slices.Backward(pages) {
		if _, gone := slices.BinarySearch(deleting, page.number); gone {
			continue
		}
		if page.contains(k.ID, t.firstStart) && !page.expired(now) {
			return true, 0
		}
		all += len(page.seqs)
	}
	if _, gone := slices.BinarySearch(deleting, last.number); !gone && last.accepts(window, now, all) {
		page = last.number
	}
	return false, page
}

// Superseded says of a message that is not known whether the topic has kept a later one of its producer's, for a subscription that is still there: then it was refused, or nobody wanted
// it, and to keep it now would change the order. That can be said only where IDs are numbers.
func (d *DedupIndex) Superseded(topic uint64, k *DedupKey) bool {
	n := Ordinal(k.ID)
	if n == 0 {
		return false
	}
	d.m.mu.RLock()
	defer d.m.mu.RUnlock()
	t := d.m.topicsByID[topic]
	if t == nil || t.producers[k.Producer] == nil {
		return false
	}
	return slices.ContainsFunc(t.producers[k.Producer].pages, func(page *dedupPage) bool { return page.highest > n && page.highestAt > t.firstStart })
}

// Usage is how many messages of producers are remembered, and what that takes in memory, about.
func (d *DedupIndex) Usage() (messages int, bytes int64) {
	d.m.mu.RLock()
	defer d.m.mu.RUnlock()
	return int(d.bytes-int64(len(d.pages))*pageBytes) / dedupEntryBytes, d.bytes
}

// ObsoletePages lists, in order, the pages that are not needed at now: those whose time has passed, or whose producer has published as many
// messages since as its window has. If the others take more than most bytes, some go as well, until there is some room.
func (d *DedupIndex) ObsoletePages(now, limit int64) []uint64 {
	d.m.mu.RLock()
	defer d.m.mu.RUnlock()
	var list []uint64
	var left [][]*dedupPage // of each producer
	bytes := d.bytes
	evict := func(page *dedupPage) {
		list = append(list, page.number)
		bytes -= page.bytes()
	}
	for _, page := range d.pages {
		p := page.producer
		if page != p.pages[0] {
			continue
		}
		n := p.obsoletePages(now)
		for _, old := range p.pages[:n] {
			evict(old)
		}
		if n < len(p.pages) {
			left = append(left, p.pages[n:])
		}
	}
	if bytes > limit {
		limit -= limit / 16
		evictPages(left, bytes-limit, evict)
	}
	slices.Sort(list)
	return list
}

// evictPages forgets pages of so many bytes. Whoever has most gives his oldest, down to what is recent, and then to his newest page. Only when nobody has
// more than that, somebody loses all: who has published nothing for longest.
func evictPages(left [][]*dedupPage, bytes int64, evict func(*dedupPage)) {
	drop := func(i int) {
		bytes -= left[i][0].bytes()
		evict(left[i][0])
		left[i] = left[i][1:]
	}
	newest := func(pages []*dedupPage) int64 { return pages[len(pages)-1].last }
	slices.SortFunc(left, func(a, b []*dedupPage) int { return cmp.Compare(newest(a), newest(b)) })
	for _, minimum := range []int{minRetainedIDs, 1} {
		var limit int64
		for _, pages := range left {
			limit = max(limit, bytesOf(pages))
		}
		for share := limit; bytes > 0 && share > 0; share -= share/4 + 1 {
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

// obsoletePages is how many of the producer's pages are not needed.
func (p *producer) obsoletePages(now int64) int {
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
