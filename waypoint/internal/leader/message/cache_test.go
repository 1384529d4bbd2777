package message

import "testing"

// The cache stays within its limit over all feeds, and covers reports what it has evicted.
func TestCacheEvictsOldestFirst(t *testing.T) {
	h := Cache{limit: 10 * (Overhead + 100)}
	var a, b Recent
	for i := range uint64(30) {
		r := &a
		if i%3 == 0 {
			r = &b
		}
		h.Push(r, Message{Seq: i + 1, Payload: make([]byte, 100)})
	}
	if h.bytes > h.limit || a.list.Len()+b.list.Len() != 10 {
		t.Fatalf("got %d bytes with %d and %d messages, want 10 messages within the limit", h.bytes, a.list.Len(), b.list.Len())
	}
	if a.Covers(19) || !a.Covers(20) || a.At(20) != nil || a.At(21) == nil || a.At(22) != nil || b.At(22) == nil {
		t.Fatalf("unexpected cache contents: a covers above %d, b above %d", a.base, b.base)
	}
	if m := a.After(22); m == nil || m.Seq != 23 {
		t.Fatalf("after(22) = %+v, want seq 23", m)
	}
	if a.After(30) != nil || a.At(0) != nil {
		t.Fatal("found an element that was never added")
	}
	h.Push(&b, Message{Seq: 31, Payload: make([]byte, 5000)}) // larger than the whole cache
	if h.bytes != 0 || a.Covers(29) || !a.Covers(30) || b.Covers(30) {
		t.Fatalf("%d bytes", h.bytes)
	}
}
