package leader

import (
	"runtime"
	"slices"
	"testing"
	"time"
	"weak"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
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
		ts.connect("r1", 1).publishN("news", bodySet{count: 10, size: 1000})
		c := ts.connectWithoutWindow("r2")
		c.attach(attachment{sub: sub, gen: 1, credit: 100})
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
		ts.connect("r1", 1).publishN("news", bodySet{count: n, size: 2000})
		c := ts.connectWithoutWindow("r2")
		for _, sub := range subs {
			c.attach(attachment{sub: sub, gen: 1, credit: n})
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

// readTime is how long each read takes with oneSlowRead.
const readTime = time.Millisecond

func oneSlowRead(c *Config) {
	memoryForOneRead(c)
	c.TestHook = func(point string) {
		if point == "read" {
			time.Sleep(readTime)
		}
	}
}

// competeForReads starts two backlogs that need about 120 reads together, and returns their consumer.
func (ts *testShard) competeForReads() *fakeClient {
	const n = 60 * maxQuantumMessages
	limits := model.Limits{MaxInFlight: n}
	subs := []uint64{ts.subscribe("deep", limits), ts.subscribe("deep", limits)}
	c := ts.connect("competitor", 1)
	for range n / maxQuantumMessages {
		c.publishN("deep", bodySet{count: maxQuantumMessages, size: 1})
	}
	for _, sub := range subs {
		c.attach(attachment{sub: sub, gen: 1, credit: n})
	}
	return c
}

func TestG14LowCreditPassesDelayedMessagesWhileReadMemoryIsShort(t *testing.T) {
	withShard(t, oneSlowRead, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		worker := ts.connect("r1", 1)
		worker.publish("jobs", slices.Repeat([]string{delayedBy(t, time.Hour)}, 100)...)
		worker.publish("jobs", colored("red", 1))
		ts.competeForReads()

		worker.attachAll(attachments{sub: sub, links: 1, credit: 1})
		ts.sleep(40 * readTime)
		if len(worker.deliveries()) != 1 {
			t.Error("the message behind 100 delayed ones was not delivered within 40 reads")
		}
	})
}

func TestG14ConsumersTakeTurnsWhileReadMemoryIsShort(t *testing.T) {
	withShard(t, oneSlowRead, func(t *testing.T, ts *testShard) {
		const n = 200
		sub := ts.subscribeShared("jobs", model.Limits{})
		publisher := ts.connect("r1", 1)
		red := ts.connect("red", 1)
		blue := ts.connect("blue", 1)
		for range n {
			publisher.publish("jobs", colored("red", 16_000))
		}
		// The blue consumer passes the red messages now, so it needs only one read later.
		publisher.publish("jobs", colored("blue", 1))
		blue.attachSelecting(sub, "blue", 1)
		ts.sleep(time.Second)
		blue.accept(onLink{sub: sub, gen: 1}, blue.deliveries()...)
		// The green consumer makes the scan pass the next blue message too.
		publisher.attachSelecting(sub, "green", 1)
		ts.sleep(time.Second)
		publisher.publish("jobs", colored("blue", 1), colored("red", 1))
		red.attachSelecting(sub, "red", 0)
		ts.sleep(time.Second)
		ts.competeForReads()
		ts.sleep(5 * readTime)

		blue.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 2})
		red.send(&pb.Credit{Sub: sub, Gen: 1, Limit: n})
		ts.sleep(10 * readTime)
		if len(blue.deliveries()) != 1 {
			t.Errorf("within 10 reads, the blue consumer got no message and the red one got %d", len(red.deliveries()))
		}
	})
}

func TestG15UsersTakeTurnsAtReadMemory(t *testing.T) {
	withShard(t, memoryForOneRead, func(t *testing.T, ts *testShard) {
		var subs []uint64
		for range 20 {
			subs = append(subs, ts.subscribeOwned("news", "bob"))
		}
		alices := ts.subscribeOwned("news", "alice")
		subs = append(subs, alices)
		ts.connect("r1", 1).publish("news", "1")
		c := ts.connect("r2", 1)
		for _, sub := range subs {
			c.attach(attachment{sub: sub, gen: 1, credit: 0})
		}

		gate := make(chan struct{})
		for range message.ReaderGoroutines {
			ts.leader.reader.Do(message.NoUser, func(*shard.Machine) { <-gate })
		}
		ts.wait()
		for _, sub := range subs {
			c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 1})
			ts.wait()
		}
		close(gate)
		all := c.deliveries()
		place := slices.IndexFunc(all, func(d rpc.Deliver) bool { return d.Sub == alices })
		if len(all) != len(subs) || place > 3 {
			t.Errorf("alice's message came after %d others of %d", place, len(all))
		}
	})
}
