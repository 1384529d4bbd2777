package leader

import (
	"runtime"
	"testing"
	"weak"
)

// The payloads of one read share an allocation. It is charged until its last message is sent, and is garbage then.
func TestG07ReadAheadChargesWhatItRetains(t *testing.T) {
	const size = 64 << 10
	r, c := &readAhead{buffered: map[*cursor]struct{}{}}, new(cursor)
	read := func(seq uint64) weak.Pointer[byte] {
		b := make([]byte, size)
		r.push(c, &c.reads.ahead, []message{{seq: seq, payload: b[:size-1]}, {seq: seq + 1, payload: b[size-1:]}})
		return weak.Make(&b[0])
	}
	reads := []weak.Pointer[byte]{read(1), read(3)}
	for i, want := range []int64{2, 1, 1, 0} {
		r.sent(c, &c.reads.ahead, uint64(i+1))
		runtime.GC()
		var retained int64
		for _, p := range reads {
			if p.Value() != nil {
				retained++
			}
		}
		if retained != want || r.used/size != want {
			t.Errorf("after message %d: %d reads retained and %d charged, want %d", i+1, retained, r.used/size, want)
		}
	}
	runtime.KeepAlive(c)
}
