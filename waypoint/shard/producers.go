package shard

import (
	"cmp"
	"encoding/binary"
	"math"
	"slices"
)

// Producers. A publisher that names its messages may send one again whose outcome it does not know: it is kept once. What a producer has published to
// a topic of late is remembered in pages, on every replica, in the entries that keep the messages. Only the leader looks a message up, and says when another page
// begins and which are to be forgotten. So forgetting takes one range deletion for thousands of messages, and a window is as long as it is said to be, or by one
// page longer.
//
// It belongs to the topic, and says that somebody has the message: it counts while there is a subscription that the message was kept for. When only later
// ones are left, a message that comes again is a new one.

// pagesOfWindow is how many pages a window is divided in.
const pagesOfWindow = 8

// A page is small while its producer has few: what gives way when memory is full is one page, and never much of what there is. It is not so small that a
// producer has hundreds, since each is looked into for a message that is new.
const smallPage = 500

// recent is how many of its last messages a producer keeps for as long as others have more: as many as a link may have unanswered.
const recent = 1000

// What a page and a message of it take in memory, about.
const (
	pageBytes  = 512
	knownBytes = 32
)

// KnownBytes is what so many messages of one producer take in memory, about.
func KnownBytes(messages uint64) int64 { return int64(messages) * knownBytes }

// producer is one who names the messages that it publishes to a topic.
type producer struct {
	id    Digest
	topic *topic
	pages []*page // the oldest first; there is one
}

// page is some of what a producer has published.
type page struct {
	number      uint64 // the seq of its first message
	producer    *producer
	window      Window
	first, last int64             // when its first and last message came
	known       map[Digest]uint32 // how far after the page's number a message's seq is
	highest     uint64            // of the numbers that its messages have for IDs; 0: they have none
	highestAt   uint64            // its seq
}

// Ordinal is the number that an ID is: one that begins with eight zeros, as no other does. Who gives such IDs to his messages publishes them in their order. 0: it is none.
func Ordinal(id Digest) uint64 {
	if binary.BigEndian.Uint64(id[:8]) != 0 {
		return 0
	}
	return binary.BigEndian.Uint64(id[8:])
}

// addPage begins a page, and the producer if it has none.
func (m *Machine) addPage(t *topic, number uint64, producerID Digest, window Window) *page {
	p := t.producers[producerID]
	if p == nil {
		if t.producers == nil {
			t.producers = make(map[Digest]*producer)
		}
		p = &producer{id: producerID, topic: t}
		t.producers[producerID] = p
	}
	g := &page{number: number, producer: p, window: window, known: make(map[Digest]uint32)}
	p.pages = append(p.pages, g)
	m.pages[number] = g
	m.known += pageBytes
	return g
}

func (m *Machine) addKnown(g *page, id Digest, seq uint64, time int64) {
	if len(g.known) == 0 {
		g.first = time
	}
	g.last = time
	if n := Ordinal(id); n > g.highest {
		g.highest, g.highestAt = n, seq
	}
	before := len(g.known)
	g.known[id] = uint32(min(seq-g.number, math.MaxUint32)) // one that is further counts as older than it is: it may be kept twice, never lost
	m.known += int64(len(g.known)-before) * knownBytes
}

func (m *Machine) removePage(g *page) {
	delete(m.pages, g.number)
	m.known -= g.bytes()
	p := g.producer
	p.pages = slices.DeleteFunc(p.pages, func(o *page) bool { return o == g })
	if len(p.pages) == 0 {
		delete(p.topic.producers, p.id)
	}
}

func (g *page) bytes() int64 { return pageBytes + int64(len(g.known))*knownBytes }

// over says whether the time has passed for which the page's last message is remembered.
func (g *page) over(now int64) bool { return now >= g.last && uint64(now-g.last) >= g.window.Millis }

// knows says whether the page has a message that was kept after a seq.
func (g *page) knows(id Digest, after uint64) bool {
	at, is := g.known[id]
	return is && g.number+uint64(at) > after
}

// takes says whether another message belongs into the page, whose producer has so many in all.
func (g *page) takes(window Window, now int64, all int) bool {
	most := min(max(uint64(all/pagesOfWindow), smallPage), max(window.Messages/pagesOfWindow, 1))
	return g.window == window && !g.over(now) && uint64(len(g.known)) < most && uint64(max(now-g.first, 0)) < max(window.Millis/pagesOfWindow, 1)
}

// Known looks a message up that comes at now and is to be remembered for a window: whether the topic has kept it before, for a subscription that is still there; and if not, the page
// that takes it, 0 if another must begin. Pages that are being forgotten, a sorted list, count no more.
func (m *Machine) Known(topic uint64, k *Key, window Window, now int64, forgotten []uint64) (known bool, page uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	t := m.topicIDs[topic]
	if t == nil || t.producers[k.Producer] == nil {
		return false, 0
	}
	pages := t.producers[k.Producer].pages
	last, all := pages[len(pages)-1], 0
	for _, g := range slices.Backward(pages) {
		if _, gone := slices.BinarySearch(forgotten, g.number); gone {
			continue
		}
		if g.knows(k.ID, t.since) && !g.over(now) {
			return true, 0
		}
		all += len(g.known)
	}
	if _, gone := slices.BinarySearch(forgotten, last.number); !gone && last.takes(window, now, all) {
		page = last.number
	}
	return false, page
}

// Passed says of a message that is not known whether the topic has kept a later one of its producer's, for a subscription that is still there: then it was refused, or nobody wanted
// it, and to keep it now would change the order. That can be said only where IDs are numbers.
func (m *Machine) Passed(topic uint64, k *Key) bool {
	n := Ordinal(k.ID)
	if n == 0 {
		return false
	}
	m.mu.RLock()
	defer m.mu.RUnlock()
	t := m.topicIDs[topic]
	if t == nil || t.producers[k.Producer] == nil {
		return false
	}
	return slices.ContainsFunc(t.producers[k.Producer].pages, func(g *page) bool { return g.highest > n && g.highestAt > t.since })
}

// KnownSize is how many messages of producers are remembered, and what that takes in memory, about.
func (m *Machine) KnownSize() (messages int, bytes int64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return int(m.known-int64(len(m.pages))*pageBytes) / knownBytes, m.known
}

// Forgettable lists, in order, the pages that are not needed at now: those whose time has passed, or whose producer has published as many
// messages since as its window has. If the others take more than most bytes, some go as well, until there is some room.
func (m *Machine) Forgettable(now, most int64) []uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	var list []uint64
	var left [][]*page // of each producer
	bytes := m.known
	forget := func(g *page) {
		list = append(list, g.number)
		bytes -= g.bytes()
	}
	for _, g := range m.pages {
		p := g.producer
		if g != p.pages[0] {
			continue
		}
		n := p.past(now)
		for _, old := range p.pages[:n] {
			forget(old)
		}
		if n < len(p.pages) {
			left = append(left, p.pages[n:])
		}
	}
	if bytes > most {
		most -= most / 16
		makeRoom(left, bytes-most, forget)
	}
	slices.Sort(list)
	return list
}

// makeRoom forgets pages of so many bytes. Whoever has most gives his oldest, down to what is recent, and then to his newest page. Only when nobody has
// more than that, somebody loses all: who has published nothing for longest.
func makeRoom(left [][]*page, bytes int64, forget func(*page)) {
	drop := func(i int) {
		bytes -= left[i][0].bytes()
		forget(left[i][0])
		left[i] = left[i][1:]
	}
	newest := func(pages []*page) int64 { return pages[len(pages)-1].last }
	slices.SortFunc(left, func(a, b []*page) int { return cmp.Compare(newest(a), newest(b)) })
	for _, least := range []int{recent, 1} {
		var most int64
		for _, pages := range left {
			most = max(most, bytesOf(pages))
		}
		for share := most; bytes > 0 && share > 0; share -= share/4 + 1 {
			for i := range left {
				for bytes > 0 && len(left[i]) > 1 && bytesOf(left[i]) >= share && messagesOf(left[i][1:]) >= least {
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

// past is how many of the producer's pages are not needed.
func (p *producer) past(now int64) int {
	since := uint64(0)
	for i, g := range slices.Backward(p.pages) {
		if g.over(now) || since >= g.window.Messages {
			return i + 1
		}
		since += uint64(len(g.known))
	}
	return 0
}

func bytesOf(pages []*page) (n int64) {
	for _, g := range pages {
		n += g.bytes()
	}
	return n
}

func messagesOf(pages []*page) (n int) {
	for _, g := range pages {
		n += len(g.known)
	}
	return n
}
