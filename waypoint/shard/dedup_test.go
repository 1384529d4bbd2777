package shard

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/waypoint/model"
)

// named publishes messages of a producer, each in an entry of its own, as a leader would: what is known is not kept again. It returns how many were kept.
func (r *replica) named(stream uint64, address, producer string, window DedupWindow, ids ...string) int {
	r.t.Helper()
	kept := 0
	for _, id := range ids {
		l, _ := r.Stream(stream)
		p := StreamPublish{Stream: stream, Number: l.Last + 1, Address: address, Payload: []byte(id), Key: &DedupKey{Producer: digest(producer), ID: digest(id)}}
		switch found, page := r.Dedup.Find(r.topicID(address), p.Key, window, r.now, nil); {
		case found:
			p.Decision, p.Payload = DecisionDuplicate, nil
		case page == 0:
			p.Key.Page = window
		}
		switch status := r.fits(Command{Publish: []StreamPublish{p}}).Publish[0].Status; status {
		case StatusStored:
			kept++
		case StatusDuplicate:
		default:
			r.t.Fatalf("publish %s: status %d", id, status)
		}
	}
	return kept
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

func TestAMessageThatComesAgainIsKnown(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.lane()
	r.start(1, "a", model.Limits{})
	r.start(2, "b", model.Limits{})
	for _, s := range []struct {
		name, address, producer, id string
		kept                        int
	}{
		{"the first", "a", "p", "1", 1},
		{"again", "a", "p", "1", 0},
		{"another", "a", "p", "2", 1},
		{"another producer's", "a", "q", "1", 1},
		{"to another address", "b", "p", "1", 1},
		{"again there", "b", "p", "1", 0},
	} {
		if got := r.named(stream, s.address, s.producer, tenMinutes, s.id); got != s.kept {
			t.Errorf("%s: %d kept, want %d", s.name, got, s.kept)
		}
		r.sameAfterRestore()
	}
	if got := r.pending(1, 0); len(got) != 3 {
		t.Errorf("%v are kept", got)
	}
	if n, bytes := r.Dedup.Usage(); n != 4 || bytes != 3*pageBytes+DedupBytes(4) {
		t.Errorf("%d messages of %d bytes are known", n, bytes)
	}
}

// What is known belongs to the topic: it outlives its messages, and goes with its last subscription.
func TestWhatIsKnownGoesWithItsTopic(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.lane()
	r.start(1, "a", model.Limits{})
	r.start(2, "a", model.Limits{})
	r.named(stream, "a", "p", tenMinutes, ids(0, 300)...) // three pages
	front, _ := r.TrimmableFront(1)
	r.confirm(1, over(front, front))
	r.confirm(2, over(front, front))
	r.fits(Command{DeleteCursor: []uint64{1}})
	if got := r.named(stream, "a", "p", tenMinutes, ids(0, 300)...); got != 0 {
		t.Errorf("%d were kept again", got)
	}
	r.fits(Command{DeleteCursor: []uint64{2}})
	if n := r.records(keyDedupPage) + r.records(keyDedupEntry); n != 0 {
		t.Errorf("%d records are left of a topic that has ended", n)
	}
	r.start(3, "a", model.Limits{})
	if got := r.named(stream, "a", "p", tenMinutes, "m1"); got != 1 {
		t.Error("a later subscription misses what was sent to an earlier one")
	}
}

// A message is known for those who have it: when only later subscriptions are left, they get it. So it is with one that was kept just before, in one page with others.
func TestWhatNobodyIsThereForAnyMoreIsNotKnown(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.lane()
	r.start(1, "a", model.Limits{})
	r.named(stream, "a", "p", tenMinutes, "1", "2")
	r.start(2, "a", model.Limits{})
	r.named(stream, "a", "p", tenMinutes, "3")
	if got := r.named(stream, "a", "p", tenMinutes, "1", "2", "3"); got != 0 {
		t.Errorf("%d were kept again while the first subscription has them", got)
	}
	r.fits(Command{DeleteCursor: []uint64{1}})
	r.sameAfterRestore()
	if got := r.named(stream, "a", "p", tenMinutes, "1", "3"); got != 1 {
		t.Errorf("%d were kept again, want the one that the second subscription has not", got)
	}
	if got := r.named(stream, "a", "p", tenMinutes, "1"); got != 0 {
		t.Error("it was kept a third time")
	}
	// Whoever says that a message is known, of a subscription that ends in the same command, is told better.
	l, _ := r.Stream(stream)
	p := StreamPublish{Stream: stream, Number: l.Last + 1, Address: "a", Decision: DecisionDuplicate, Key: &DedupKey{Producer: digest("p"), ID: digest("2")}}
	if got := r.fits(Command{Publish: []StreamPublish{p}}).Publish[0].Status; got != StatusRefused {
		t.Errorf("a message that nobody has is answered with status %d", got)
	}
}

// records counts records.
func (r *replica) records(kind keyKind) (n int) {
	r.t.Helper()
	if err := scan(r.state, kind, func(uint64, uint64, []byte) error { n++; return nil }); err != nil {
		r.t.Fatal(err)
	}
	return n
}

func (r *replica) forgetAt(now, limit int64) int {
	r.t.Helper()
	list := r.Dedup.ObsoletePages(now, limit)
	r.fits(Command{DeleteDedupPage: list})
	r.sameAfterRestore()
	return len(list)
}

func TestAWindowEndsByTime(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.lane()
	r.start(1, "a", model.Limits{})
	began := r.now
	for i := range 16 {
		r.now = began + int64(i)*60_000
		r.named(stream, "a", "p", tenMinutes, fmt.Sprint("m", i))
		r.forgetAt(r.now, 1<<30)
	}
	// At 15 minutes: what came less than 10 before is known, and not what came more than 10 and a page before.
	for i := range 16 {
		found, _ := r.Dedup.Find(r.topicID("a"), &DedupKey{Producer: digest("p"), ID: digest(fmt.Sprint("m", i))}, tenMinutes, r.now, nil)
		if age := 15 - i; age < 10 && !found || age > 12 && found {
			t.Errorf("after %d minutes: known %v", age, found)
		}
	}
	if n := len(r.Dedup.pages); n > pagesPerWindow+2 {
		t.Errorf("%d pages", n)
	}
	// It holds without being forgotten, too.
	r.now += 600_000
	if got := r.named(stream, "a", "p", tenMinutes, "m15"); got != 1 {
		t.Error("a message is known when its time has passed")
	}
	if r.forgetAt(r.now, 1<<30); len(r.Dedup.pages) != 1 {
		t.Errorf("%d pages are left, want the last", len(r.Dedup.pages))
	}
}

func TestAWindowEndsByCount(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.lane()
	r.start(1, "a", model.Limits{})
	window := DedupWindow{Millis: 600_000, Messages: 80}
	r.named(stream, "a", "other", window, ids(0, 40)...)
	for n := 0; n < 400; n += 20 {
		r.named(stream, "a", "p", window, ids(n, n+20)...)
		r.forgetAt(r.now, 1<<30)
	}
	if got := r.named(stream, "a", "p", window, ids(320, 400)...); got != 0 {
		t.Errorf("%d of the last 80 were not known", got)
	}
	if n, _ := r.Dedup.Usage(); n > 40+80+2*10 {
		t.Errorf("%d are known", n)
	}
	if got := r.named(stream, "a", "p", window, "m0"); got != 1 {
		t.Error("the first of 400 is known")
	}
	if got := r.named(stream, "a", "other", window, ids(0, 40)...); got != 0 {
		t.Errorf("%d messages of another producer were forgotten", got)
	}
}

// Whoever has most gives way: one that publishes fast costs the others nothing.
func TestMemoryOfProducersIsBounded(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.lane()
	r.start(1, "a", model.Limits{})
	for i := range 10 {
		r.named(stream, "a", fmt.Sprint("slow", i), tenMinutes, ids(0, 5)...)
	}
	r.now++
	r.named(stream, "a", "fast", tenMinutes, ids(0, 900)...)
	_, bytes := r.Dedup.Usage()
	if r.forgetAt(r.now, bytes) != 0 {
		t.Error("what there was room for was forgotten")
	}
	limit := bytes * 3 / 4
	r.forgetAt(r.now, limit)
	if _, bytes = r.Dedup.Usage(); bytes > limit || bytes < limit/2 {
		t.Errorf("%d bytes are left of at most %d", bytes, limit)
	}
	for i := range 10 {
		if got := r.named(stream, "a", fmt.Sprint("slow", i), tenMinutes, ids(0, 5)...); got != 0 {
			t.Errorf("%d messages of a slow producer were forgotten", got)
		}
	}
	if got := r.named(stream, "a", "fast", tenMinutes, ids(800, 900)...); got != 0 {
		t.Errorf("%d of the fast one's last were forgotten", got)
	}
	// With nothing but small ones the oldest go.
	for i := range 100 {
		r.now++
		r.named(stream, "a", fmt.Sprint("once", i), tenMinutes, "m")
	}
	r.forgetAt(r.now, 60*(pageBytes+dedupEntryBytes))
	if got := r.named(stream, "a", "once99", tenMinutes, "m"); got != 0 {
		t.Error("the newest was forgotten")
	}
}

// When all publish as fast and there is no room for what they were promised, each keeps what it has just sent.
func TestNobodyLosesWhatItHasJustSent(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.lane()
	r.start(1, "a", model.Limits{})
	window := DedupWindow{Millis: 600_000, Messages: 100_000}
	const producers, step, rounds = 8, 50, 30
	for n := range rounds {
		for i := range producers {
			r.now++
			r.named(stream, "a", fmt.Sprint("p", i), window, ids(n*step, (n+1)*step)...)
		}
	}
	_, bytes := r.Dedup.Usage()
	for _, s := range []struct {
		most int64
		kept int // of each one's last messages
	}{{bytes * 9 / 10, minRetainedIDs}, {bytes / 2, minPageMessages}} {
		r.forgetAt(r.now, s.most)
		if _, bytes := r.Dedup.Usage(); bytes > s.most {
			t.Errorf("%d bytes are left of at most %d", bytes, s.most)
		}
		for i := range producers {
			for _, id := range ids(rounds*step-s.kept, rounds*step) {
				if found, _ := r.Dedup.Find(r.topicID("a"), &DedupKey{Producer: digest(fmt.Sprint("p", i)), ID: digest(id)}, window, r.now, nil); !found {
					t.Fatalf("%s of p%d, which is one of its last %d, was forgotten with room for %d bytes", id, i, s.kept, s.most)
				}
			}
		}
	}
}

// A message that is new is looked for in each page, so there are few, however many messages there are.
func TestPagesGrow(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	r.start(1, "a", model.Limits{})
	window, key := DedupWindow{Millis: 600_000, Messages: 100_000}, DedupKey{Producer: digest("p")}
	for n := range uint64(window.Messages) {
		binary.BigEndian.PutUint64(key.ID[:], n)
		_, page := r.Dedup.Find(r.topicID("a"), &key, window, r.now, nil)
		if page == 0 {
			page = r.Dedup.addPage(r.topics[Unfiltered("a")], n+1, key.Producer, window).number
		}
		r.Dedup.addID(r.Dedup.pages[page], key.ID, n+1, r.now)
	}
	if n := len(r.Dedup.pages); n > 40 {
		t.Errorf("%d pages", n)
	}
}

// Publishes without a name write no more than they did.
func TestNamesCostOthersNothing(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.lane()
	r.start(1, "a", model.Limits{})
	r.fits(publishes(stream, 1, 10, 100, "a"))
	if w := r.put.writes; len(w) != 3 {
		t.Errorf("wrote %v, want messages, lane and header", w)
	}
}

// modelPage is what a page has, by the messages' ids.
type modelPage struct {
	topic    *modelTopic
	producer model.Digest
	window   DedupWindow
	last     int64
	ids      map[model.Digest]uint64 // their seqs
}

func (m *reference) remember(t *modelTopic, k *DedupKey, window DedupWindow, now int64) {
	if k == nil {
		return
	}
	var into *modelPage
	for _, number := range slices.Sorted(maps.Keys(m.pages)) {
		if page := m.pages[number]; page.topic == t && page.producer == k.Producer {
			into = page
		}
	}
	if into == nil || window != (DedupWindow{}) {
		into = &modelPage{topic: t, producer: k.Producer, window: window, ids: make(map[model.Digest]uint64)}
		m.pages[m.seq] = into
	}
	into.ids[k.ID] = m.seq
	into.last = now
}

// has says whether a subscription is there for which the topic has kept what has this seq.
func (m *reference) has(t *modelTopic, seq uint64) bool {
	i, _ := slices.BinarySearchFunc(t.messages, seq, func(x modelMessage, seq uint64) int { return cmp.Compare(x.seq, seq) })
	return slices.ContainsFunc(m.on(t), func(k *modelCursor) bool { return k.start <= i })
}

// knows says whether a message is in a page, whatever its time.
func (m *reference) knows(t *modelTopic, k *DedupKey) bool {
	for _, page := range m.pages {
		if k != nil && page.topic == t && page.producer == k.Producer && page.ids[k.ID] != 0 && m.has(t, page.ids[k.ID]) {
			return true
		}
	}
	return false
}

// name gives a publish a key, now and then.
func (h *history) name(p *StreamPublish) {
	if h.rng.IntN(3) != 0 {
		return
	}
	p.Key = &DedupKey{Producer: model.Digest{byte(h.rng.IntN(3))}, ID: model.Digest{byte(h.rng.IntN(40))}}
	if h.rng.IntN(4) == 0 {
		p.Key.Page = DedupWindow{Millis: 1 + h.rng.Uint64N(5000), Messages: 1 + h.rng.Uint64N(20)}
	}
}

func (h *history) forget(c *Command) {
	if h.rng.IntN(2) == 0 {
		c.DeleteDedupPage = append(c.DeleteDedupPage, h.a.Dedup.ObsoletePages(h.a.now, h.rng.Int64N(20_000))...)
		return
	}
	c.DeleteDedupPage = append(c.DeleteDedupPage, h.rng.Uint64N(h.model.seq+2))
}

func (h *history) compareProducers() {
	h.t.Helper()
	n := 0
	for _, page := range h.model.pages {
		n += len(page.ids)
		for id, seq := range page.ids {
			found, _ := h.a.Dedup.Find(page.topic.id, &DedupKey{Producer: page.producer, ID: id}, page.window, h.a.now, nil)
			if over := h.a.now-page.last >= int64(page.window.Millis); !found && !over && h.model.has(page.topic, seq) {
				h.t.Fatalf("message %x of producer %x is not known in %v", id, page.producer, page.topic.view)
			}
		}
	}
	if got, _ := h.a.Dedup.Usage(); got != n || len(h.a.Dedup.pages) != len(h.model.pages) {
		h.t.Fatalf("%d messages in %d pages are known, want %d in %d", got, len(h.a.Dedup.pages), n, len(h.model.pages))
	}
}
