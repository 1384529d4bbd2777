package leader

import (
	"runtime"
	"testing"
	"weak"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// The payloads of one read share an allocation. It is charged until its last message is sent, and is garbage then.
func TestG07ReadAheadChargesWhatItRetains(t *testing.T) {
	const size = 64 << 10
	r, c := &readAhead{buffered: map[*cursor]struct{}{}}, new(cursor)
	read := func(seq uint64) weak.Pointer[byte] {
		b := make([]byte, size)
		r.push(c, []message.Message{{Seq: seq, Payload: b[:size-1]}, {Seq: seq + 1, Payload: b[size-1:]}})
		return weak.Make(&b[0])
	}
	reads := []weak.Pointer[byte]{read(1), read(3)}
	for i, want := range []int64{2, 1, 1, 0} {
		r.passed(c, uint64(i+1))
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

// A cursor that cannot send would have to yield what it reads to the other cursors, and read it again later.
func TestClosedWindowReadsNothing(t *testing.T) {
	withShard(t, func(c *Config) { c.CacheBytes = 1 }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		ts.connect("r1", 1).publishN("news", 10, 1000)
		c := ts.connectWithoutWindow("r2")
		c.attach(sub, 1, 100)
		ts.wait()
		if n := ts.leader.Status().ReadBytes; n != 0 {
			t.Errorf("%d bytes are read ahead without a window", n)
		}
		c.send(&pb.DeliveryWindow{Bytes: 1 << 20})
		if n := len(c.deliveries()); n != 10 {
			t.Errorf("got %d deliveries after the window opened, want 10", n)
		}
	})
}

// memoryForOneRead turns the cache off, and allows one read at a time.
func memoryForOneRead(c *Config) {
	c.CacheBytes = 1
	c.ReadBytes = message.ChunkBytes
}

// A cursor whose consumer is faster than the disk must not keep the memory until its backlog is empty.
func TestG15BacklogsShareReadMemory(t *testing.T) {
	withShard(t, memoryForOneRead, func(t *testing.T, ts *testShard) {
		const n = 900
		var subs []uint64
		for range 4 {
			subs = append(subs, ts.subscribe("news", model.Limits{}))
		}
		ts.connect("r1", 1).publishN("news", n, 2000)
		c := ts.connectWithoutWindow("r2")
		for _, sub := range subs {
			c.attach(sub, 1, n)
		}
		ts.wait()
		c.send(&pb.DeliveryWindow{Bytes: 1 << 30})

		all := c.deliveries()
		if len(all) != n*len(subs) {
			t.Fatalf("got %d deliveries, want %d", len(all), n*len(subs))
		}
		firstHalf := map[uint64]int{}
		for _, d := range all[:len(all)/2] {
			firstHalf[d.Sub]++
		}
		for _, sub := range subs {
			if firstHalf[sub] < n/4 {
				t.Errorf("subscription %d got %d of the first half of the deliveries, want about %d", sub, firstHalf[sub], n/2)
			}
		}
	})
}
