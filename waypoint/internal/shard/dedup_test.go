package shard

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// publishIDs publishes one message per ID and entry, deduplicating as the leader does. It returns how many were stored.
func (r *replica) publishIDs(stream uint64, address, producer string, window DedupWindow, ids ...string) int {
	r.t.Helper()
	stored := 0
	for _, id := range ids {
		l, _ := r.Stream(stream)
		p := StreamPublish{Stream: stream, Number: l.Last + 1, Address: address, Payload: []byte(id),
			Key: &DedupKey{Producer: digest(producer), ID: digest(id)}}
		switch found, page := r.Dedup.Find(r.feedID(address), p.Key, window, r.now, nil); {
		case found:
			p.Decision, p.Payload = DecisionDuplicate, nil
		case page == 0:
			p.Key.Page = window
		}
		switch status := r.mustApply(Command{Publish: []StreamPublish{p}}).Publish[0].Status; status {
		case StatusStored:
			stored++
		case StatusDuplicate:
		default:
			r.t.Fatalf("publish %s: status %d", id, status)
		}
	}
	return stored
}

func digest(s string) (d model.Digest) {
	copy(d[:], s)
	return d
}

func ids(from, to int) (list []string) {
	for i := from; i < to; i++ {
		list = append(list, fmt.Sprint("m", i))
	}
	return list
}

var tenMinutes = DedupWindow{Millis: 600_000, Messages: 1000}

func TestDuplicateIsDetected(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.createCursor(2, "b", model.Limits{})
	for _, s := range []struct {
		name, address, producer, id string
		stored                      int
	}{
		{"the first", "a", "p", "1", 1},
		{"again", "a", "p", "1", 0},
		{"another", "a", "p", "2", 1},
		{"another producer's", "a", "q", "1", 1},
		{"to another address", "b", "p", "1", 1},
		{"again there", "b", "p", "1", 0},
	} {
		if got := r.publishIDs(stream, s.address, s.producer, tenMinutes, s.id); got != s.stored {
			t.Errorf("%s: stored %d, want %d", s.name, got, s.stored)
		}
		r.checkRestore()
	}
	if got := r.pending(1, 0); len(got) != 3 {
		t.Errorf("stored %v, want 3 messages", got)
	}
	if n, bytes := r.Dedup.Usage(); n != 4 || bytes != 3*pageBytes+DedupBytes(4) {
		t.Errorf("Usage() = %d, %d", n, bytes)
	}
}

func TestRecentBytesLeaveOutTheOlderIDsOfABusyProducer(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	window := DedupWindow{Millis: 600_000, Messages: pagesPerWindow * minPageMessages}
	r.publishIDs(stream, "a", "busy", window, ids(0, minPageMessages+minRetainedIDs)...)
	r.publishIDs(stream, "a", "quiet", window, "1")
	if got, want := r.Dedup.RecentBytes(), 3*pageBytes+DedupBytes(minRetainedIDs+1); got != uint64(want) {
		t.Errorf("RecentBytes() = %d, want %d", got, want)
	}
}

// Remembered IDs outlive their messages, and are deleted with the feed.
func TestDedupStateIsDeletedWithFeed(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.createCursor(2, "a", model.Limits{})
	r.publishIDs(stream, "a", "p", tenMinutes, ids(0, 300)...) // three pages
	front, _ := r.front(1)
	r.ack(1, over(front, front))
	r.ack(2, over(front, front))
	r.mustApply(Command{DeleteCursor: []uint64{1}})
	if got := r.publishIDs(stream, "a", "p", tenMinutes, ids(0, 300)...); got != 0 {
		t.Errorf("%d duplicates were stored", got)
	}
	r.mustApply(Command{DeleteCursor: []uint64{2}})
	if n := r.records(keyDedupPage) + r.records(keyDedupEntry); n != 0 {
		t.Errorf("%d records remain after the feed was deleted", n)
	}
	r.createCursor(3, "a", model.Limits{})
	if got := r.publishIDs(stream, "a", "p", tenMinutes, "m1"); got != 1 {
		t.Error("a message was deduplicated against a deleted feed")
	}
}

// An ID counts only while a subscription that received the message exists, even if it shares a page with newer IDs.
func TestDedupIgnoresDeletedSubscriptions(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.publishIDs(stream, "a", "p", tenMinutes, "1", "2")
	r.createCursor(2, "a", model.Limits{})
	r.publishIDs(stream, "a", "p", tenMinutes, "3")
	if got := r.publishIDs(stream, "a", "p", tenMinutes, "1", "2", "3"); got != 0 {
		t.Errorf("%d duplicates were stored while the first subscription exists", got)
	}
	r.mustApply(Command{DeleteCursor: []uint64{1}})
	r.checkRestore()
	if got := r.publishIDs(stream, "a", "p", tenMinutes, "1", "3"); got != 1 {
		t.Errorf("stored %d, want only the message that the second subscription lacks", got)
	}
	if got := r.publishIDs(stream, "a", "p", tenMinutes, "1"); got != 0 {
		t.Error("the message was stored a third time")
	}
	// Apply refuses a DecisionDuplicate whose subscription is gone.
	l, _ := r.Stream(stream)
	p := StreamPublish{Stream: stream, Number: l.Last + 1, Address: "a", Decision: DecisionDuplicate,
		Key: &DedupKey{Producer: digest("p"), ID: digest("2")}}
	if got := r.mustApply(Command{Publish: []StreamPublish{p}}).Publish[0].Status; got != StatusRefused {
		t.Errorf("got status %d, want StatusRefused", got)
	}
}

// records counts the stored records of a kind.
func (r *replica) records(kind keyKind) (n int) {
	r.t.Helper()
	if err := scan(r.state, kind, func(uint64, uint64, []byte) error { n++; return nil }); err != nil {
		r.t.Fatal(err)
	}
	return n
}

func (r *replica) deleteObsolete(now, limit int64) int {
	r.t.Helper()
	list, _ := r.Dedup.ObsoletePages(now, limit)
	r.mustApply(Command{DeleteDedupPage: list})
	r.checkRestore()
	return len(list)
}

func TestDedupForgetsIDsOlderThanTheWindow(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	began := r.now
	for i := range 16 {
		r.now = began + int64(i)*60_000
		r.publishIDs(stream, "a", "p", tenMinutes, fmt.Sprint("m", i))
		r.deleteObsolete(r.now, 1<<30)
	}
	// After 15 minutes, IDs younger than the window are found, and those older by more than a page are not.
	for i := range 16 {
		found, _ := r.Dedup.Find(r.feedID("a"), &DedupKey{Producer: digest("p"), ID: digest(fmt.Sprint("m", i))}, tenMinutes, r.now, nil)
		if age := 15 - i; (age < 10 && !found) || (age > 12 && found) {
			t.Errorf("after %d minutes: found = %v", age, found)
		}
	}
	if n := len(r.Dedup.pages); n > pagesPerWindow+2 {
		t.Errorf("%d pages", n)
	}
	// The window applies even before the page is deleted.
	r.now += 600_000
	if got := r.publishIDs(stream, "a", "p", tenMinutes, "m15"); got != 1 {
		t.Error("an ID was found after its window")
	}
	if r.deleteObsolete(r.now, 1<<30); len(r.Dedup.pages) != 1 {
		t.Errorf("%d pages are left, want the last", len(r.Dedup.pages))
	}
}

func TestDedupKeepsOnlyTheLatestIDsOfEachProducer(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	window := DedupWindow{Millis: 600_000, Messages: 80}
	r.publishIDs(stream, "a", "other", window, ids(0, 40)...)
	for n := 0; n < 400; n += 20 {
		r.publishIDs(stream, "a", "p", window, ids(n, n+20)...)
		r.deleteObsolete(r.now, 1<<30)
	}
	if got := r.publishIDs(stream, "a", "p", window, ids(320, 400)...); got != 0 {
		t.Errorf("%d of the last 80 IDs were forgotten", got)
	}
	if n, _ := r.Dedup.Usage(); n > 40+80+2*10 {
		t.Errorf("%d IDs are remembered", n)
	}
	if got := r.publishIDs(stream, "a", "p", window, "m0"); got != 1 {
		t.Error("the first of 400 IDs is still remembered")
	}
	if got := r.publishIDs(stream, "a", "other", window, ids(0, 40)...); got != 0 {
		t.Errorf("%d messages of another producer were forgotten", got)
	}
}

// The largest producer is evicted first, so a fast producer does not affect the others.
func TestDedupMemoryIsBounded(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	for i := range 10 {
		r.publishIDs(stream, "a", fmt.Sprint("slow", i), tenMinutes, ids(0, 5)...)
	}
	r.now++
	r.publishIDs(stream, "a", "fast", tenMinutes, ids(0, 900)...)
	_, bytes := r.Dedup.Usage()
	if r.deleteObsolete(r.now, bytes) != 0 {
		t.Error("pages were evicted within the limit")
	}
	limit := bytes * 3 / 4
	r.deleteObsolete(r.now, limit)
	if _, bytes = r.Dedup.Usage(); bytes > limit || bytes < limit/2 {
		t.Errorf("%d bytes remain, want at most %d", bytes, limit)
	}
	for i := range 10 {
		if got := r.publishIDs(stream, "a", fmt.Sprint("slow", i), tenMinutes, ids(0, 5)...); got != 0 {
			t.Errorf("%d messages of a slow producer were forgotten", got)
		}
	}
	if got := r.publishIDs(stream, "a", "fast", tenMinutes, ids(800, 900)...); got != 0 {
		t.Errorf("%d of the fast producer's last IDs were forgotten", got)
	}
	// If all producers are small, the least recently active are evicted.
	for i := range 100 {
		r.now++
		r.publishIDs(stream, "a", fmt.Sprint("once", i), tenMinutes, "m")
	}
	r.deleteObsolete(r.now, 60*(pageBytes+dedupEntryBytes))
	if got := r.publishIDs(stream, "a", "once99", tenMinutes, "m"); got != 0 {
		t.Error("the newest was forgotten")
	}
}

// If equally fast producers exceed the limit, each keeps its most recent IDs.
func TestDedupEvictionKeepsRecentIDs(t *testing.T) {
	testenv.Slow(t)
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	window := DedupWindow{Millis: 600_000, Messages: 100_000}
	const producers, step, rounds = 8, 50, 30
	for n := range rounds {
		for i := range producers {
			r.now++
			r.publishIDs(stream, "a", fmt.Sprint("p", i), window, ids(n*step, (n+1)*step)...)
		}
	}
	_, bytes := r.Dedup.Usage()
	for _, s := range []struct {
		maxBytes int64
		stored   int // number of recent IDs that each producer must keep
	}{{bytes * 9 / 10, minRetainedIDs}, {bytes / 2, minPageMessages}} {
		r.deleteObsolete(r.now, s.maxBytes)
		if _, bytes := r.Dedup.Usage(); bytes > s.maxBytes {
			t.Errorf("%d bytes remain, want at most %d", bytes, s.maxBytes)
		}
		for i := range producers {
			for _, id := range ids(rounds*step-s.stored, rounds*step) {
				if found, _ := r.Dedup.Find(r.feedID("a"), &DedupKey{Producer: digest(fmt.Sprint("p", i)), ID: digest(id)},
					window, r.now, nil); !found {
					t.Fatalf("%s of p%d is among its last %d IDs, but was evicted with a limit of %d bytes", id, i, s.stored, s.maxBytes)
				}
			}
		}
	}
}

// A new ID is looked up in every page, so the number of pages must stay small.
func TestDedupPagesGrow(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	r.createCursor(1, "a", model.Limits{})
	window, key := DedupWindow{Millis: 600_000, Messages: 100_000}, DedupKey{Producer: digest("p")}
	for n := range window.Messages {
		binary.BigEndian.PutUint64(key.ID[:], n)
		_, page := r.Dedup.Find(r.feedID("a"), &key, window, r.now, nil)
		if page == 0 {
			page = r.Dedup.addPage(r.feeds[Unfiltered("a")].keys, n+1, key.Producer, "", window).number
		}
		r.Dedup.addID(r.Dedup.pages[page], key.ID, n+1, r.now)
	}
	if n := len(r.Dedup.pages); n > 40 {
		t.Errorf("%d pages", n)
	}
}

// Publishes without a key write no dedup records.
func TestPublishWithoutKeyWritesNoDedupRecords(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.mustApply(publishes(stream, 1, 10, 100, "a"))
	if w := r.written.writes; len(w) != 3 {
		t.Errorf("wrote %v, want only messages, the stream and the header", w)
	}
}

// modelPage is the model of a dedup page.
type modelPage struct {
	keySet   uint64
	producer model.Digest
	window   DedupWindow
	last     int64
	ids      map[model.Digest]uint64 // seq by ID
}

// keySet returns the ID of the feed that created the set of keys that t uses.
func (t *modelFeed) keySet() uint64 { return cmp.Or(t.forkOf, t.id) }

// feedsUsing returns the feeds that use a set of keys.
func (m *reference) feedsUsing(keySet uint64) []*modelFeed {
	return slices.DeleteFunc(slices.Collect(maps.Values(m.feeds)), func(t *modelFeed) bool { return t.keySet() != keySet })
}

func (m *reference) remember(t *modelFeed, k *DedupKey, window DedupWindow, now int64) {
	if k == nil {
		return
	}
	var into *modelPage
	for _, number := range slices.Sorted(maps.Keys(m.pages)) {
		if page := m.pages[number]; page.keySet == t.keySet() && page.producer == k.Producer {
			into = page
			if number > m.pageBefore && len(m.feedsUsing(page.keySet)) > 1 {
				window = DedupWindow{} // feeds that share their keys start one page per command
			}
		}
	}
	if into == nil || window != (DedupWindow{}) {
		into = &modelPage{keySet: t.keySet(), producer: k.Producer, window: window, ids: make(map[model.Digest]uint64)}
		m.page++
		m.pages[m.page] = into
	}
	into.ids[k.ID] = m.seq
	into.last = now
}

// received reports whether an existing subscription has received the message at seq.
func (m *reference) received(t *modelFeed, seq uint64) bool {
	return slices.ContainsFunc(m.cursorsOf(t), func(k *modelCursor) bool { return k.since < seq })
}

// isDuplicate reports whether a page has the key, regardless of its window.
func (m *reference) isDuplicate(t *modelFeed, k *DedupKey) bool {
	for _, page := range m.pages {
		if k != nil && page.keySet == t.keySet() && page.producer == k.Producer && page.ids[k.ID] != 0 && m.received(t, page.ids[k.ID]) {
			return true
		}
	}
	return false
}

// maybeAddKey gives some publishes a dedup key.
func (h *history) maybeAddKey(p *StreamPublish) {
	if h.rng.IntN(3) != 0 {
		return
	}
	p.Key = &DedupKey{Producer: model.Digest{byte(h.rng.IntN(3))}, ID: model.Digest{byte(h.rng.IntN(40))}}
	if h.rng.IntN(4) == 0 {
		p.Key.Page = DedupWindow{Millis: 1 + h.rng.Uint64N(5000), Messages: 1 + h.rng.Uint64N(20)}
	}
}

func (h *history) deletePages(c *Command) {
	if h.rng.IntN(2) == 0 {
		obsolete, _ := h.a.Dedup.ObsoletePages(h.a.now, h.rng.Int64N(20_000))
		c.DeleteDedupPage = append(c.DeleteDedupPage, obsolete...)
		return
	}
	c.DeleteDedupPage = append(c.DeleteDedupPage, h.rng.Uint64N(h.model.page+2))
}

func (h *history) compareProducers() {
	h.t.Helper()
	n := 0
	for _, page := range h.model.pages {
		n += len(page.ids)
		feeds := h.model.feedsUsing(page.keySet)
		for id, seq := range page.ids {
			for _, t := range feeds {
				found, _ := h.a.Dedup.Find(t.id, &DedupKey{Producer: page.producer, ID: id}, page.window, h.a.now, nil)
				if over := h.a.now-page.last >= int64(page.window.Millis); !found && !over && h.model.received(t, seq) {
					h.t.Fatalf("ID %x of producer %x not found in %v", id, page.producer, t.view)
				}
			}
		}
	}
	if got, _ := h.a.Dedup.Usage(); got != n || len(h.a.Dedup.pages) != len(h.model.pages) {
		h.t.Fatalf("got %d IDs in %d pages, want %d in %d", got, len(h.a.Dedup.pages), n, len(h.model.pages))
	}
}
