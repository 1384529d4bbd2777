package leader

import "testing"

// The cache stays within its limit over all topics, and covers reports what it has evicted.
func TestCacheEvictsOldestFirst(t *testing.T) {
	h := messageCache{limit: 10 * (messageOverhead + 100)}
	var a, b recentMessages
	for i := range uint64(30) {
		r := &a
		if i%3 == 0 {
			r = &b
		}
		h.push(r, message{seq: i + 1, payload: make([]byte, 100)})
	}
	if h.bytes > h.limit || a.list.len()+b.list.len() != 10 {
		t.Fatalf("got %d bytes with %d and %d messages, want 10 messages within the limit", h.bytes, a.list.len(), b.list.len())
	}
	if a.covers(19) || !a.covers(20) || a.at(20) != nil || a.at(21) == nil || a.at(22) != nil || b.at(22) == nil {
		t.Fatalf("unexpected cache contents: a covers above %d, b above %d", a.base, b.base)
	}
	if m := a.after(22); m == nil || m.seq != 23 {
		t.Fatalf("after(22) = %+v, want seq 23", m)
	}
	if a.after(30) != nil || a.at(0) != nil {
		t.Fatal("found an element that was never added")
	}
	h.push(&b, message{seq: 31, payload: make([]byte, 5000)}) // larger than the whole cache
	if h.bytes != 0 || a.covers(29) || !a.covers(30) || b.covers(30) {
		t.Fatalf("%d bytes", h.bytes)
	}
}
