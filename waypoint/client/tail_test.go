package client

import (
	"bytes"
	"errors"
	"io"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// holds gives the shard the rest of what is at a position.
func (w *world) holds(seq uint64, rest []byte) {
	w.shard.mu.Lock()
	defer w.shard.mu.Unlock()
	w.shard.parts.rests[seq] = rest
}

// drink reads what there is of a large delivery, up to so many bytes.
func drink(d store.Delivery, most int) ([]byte, error) {
	synctest.Wait()
	var all []byte
	b := make([]byte, 50000)
	for len(all) < most {
		n, err := d.Tail.Read(b[:min(len(b), most-len(all))])
		all = append(all, b[:n]...)
		d.Tail.Written(n)
		if err != nil || n == 0 {
			return all, err
		}
	}
	return all, nil
}

// A large delivery is fetched as it is read, a little ahead, and goes on where it stands when the leader changes.
func TestLargeDelivery(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *world) {
		w.led()
		s, c := w.subscribe(request())
		all := pattern(5 << 20)
		w.holds(1, all)
		c.allow(s, 10, false)
		w.shard.fill(100, 2)
		synctest.Wait()
		list := c.deliveries()
		if len(list) != 2 || list[0].TailSize != uint64(len(all)) || list[1].Tail != nil {
			t.Fatalf("%+v", list)
		}
		if n := w.client.memory.bytes.Load(); n != 0 {
			t.Errorf("%d bytes are held before anybody reads", n)
		}
		d, told := list[0], 0
		d.Tail.OnReadable(func() { told++ })
		if b, err := drink(d, 1); len(b) != 0 || err != nil {
			t.Fatalf("%d bytes, %v", len(b), err)
		}
		synctest.Wait()
		if n := w.client.memory.bytes.Load(); n != rpc.MaxFetchBytes || told == 0 {
			t.Errorf("%d bytes are held, told %d times", n, told)
		}
		var got []byte
		var err error
		for term := uint64(2); err == nil; term++ {
			if term%3 == 0 {
				w.shard.lead("c", term)
				pass(time.Second)
			}
			var b []byte
			b, err = drink(d, 700000)
			got = append(got, b...)
			if n := w.client.memory.bytes.Load(); n > rpc.MaxFetchBytes+rpc.MaxPartBytes {
				t.Errorf("%d bytes are held", n)
			}
		}
		if err != io.EOF || !bytes.Equal(got, all) {
			t.Errorf("got %d bytes, %v", len(got), err)
		}
		d.Tail.Close()
		accept(s, list...)
		synctest.Wait()
		if n := w.client.memory.bytes.Load(); n != 0 || s.bytes != 0 || len(w.shard.cursor(100).confirmed) != 2 {
			t.Errorf("%d bytes are held, %d of the link, %d confirmed", n, s.bytes, len(w.shard.cursor(100).confirmed))
		}
	})
}

// Whatever ends a large delivery in the middle, its memory is free, and who waits for more hears of it.
func TestLargeDeliveryEnds(t *testing.T) {
	for name, end := range map[string]func(w *world, s *subscription, d store.Delivery){
		"given up": func(w *world, _ *subscription, _ store.Delivery) {
			w.shard.mu.Lock()
			w.shard.parts.mute = false
			delete(w.shard.parts.rests, 1)
			w.shard.mu.Unlock()
			w.shard.lead("c", 2)
			pass(time.Second)
		},
		"an answer": func(_ *world, s *subscription, d store.Delivery) { s.Outcome(d.Handle, amqp.Released{}) },
		"closed":    func(_ *world, _ *subscription, d store.Delivery) { d.Tail.Close() },
		"detached":  func(_ *world, s *subscription, _ store.Delivery) { s.Detach(store.DetachInfo{Abnormal: true}, nil) },
		"removed": func(_ *world, s *subscription, _ store.Delivery) {
			s.handleEnded(string(amqp.ErrCondResourceDeleted), "removed")
		},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, Config{}, func(t *testing.T, w *world) {
				w.led()
				s, c := w.subscribe(request())
				w.holds(1, pattern(5<<20))
				c.allow(s, 1, false)
				w.shard.fill(100, 1)
				synctest.Wait()
				d, told := c.deliveries()[0], 0
				d.Tail.OnReadable(func() { told++ })
				_, _ = drink(d, 1)
				if b, err := drink(d, 100000); len(b) != 100000 || err != nil {
					t.Fatalf("%d bytes, %v", len(b), err)
				}
				w.shard.mu.Lock()
				w.shard.parts.mute = true
				w.shard.mu.Unlock()
				if b, err := drink(d, 1<<30); len(b) == 0 || err != nil {
					t.Fatalf("%d bytes, %v", len(b), err)
				}
				before := told
				end(w, s, d)
				synctest.Wait()
				if here := name != "detached" && name != "removed"; here != (told > before) {
					t.Errorf("told %d times", told-before)
				}
				if _, err := drink(d, 1); !errors.Is(err, errTailClosed) {
					t.Error(err)
				}
				if n := w.client.memory.bytes.Load(); n != 0 {
					t.Errorf("%d bytes are held", n)
				}
			})
		})
	}
}

// While memory is used up by links that take nothing, others wait, and go on when there is room.
func TestG07FetchesAreBounded(t *testing.T) {
	run(t, Config{LinkDeliveryBytes: 2 << 20, DeliveryBytes: 2 << 20}, func(t *testing.T, w *world) {
		w.led()
		s, c := w.subscribe(request())
		all := pattern(3 << 20)
		const links = 30
		for seq := range uint64(links) {
			w.holds(seq+1, all)
		}
		c.allow(s, links, false)
		w.shard.fill(100, links)
		w.wait("deliveries", func() bool { return len(c.deliveries()) == links })
		list := c.deliveries()
		for _, d := range list {
			d.Tail.OnReadable(func() {})
			_, _ = drink(d, 1)
		}
		synctest.Wait()
		if n := w.client.memory.bytes.Load(); n < 2<<20 || n > 3<<20 {
			t.Errorf("%d bytes are held", n)
		}
		for i, d := range list {
			var got []byte
			var err error
			for idle := 0; err == nil && idle < 10; idle++ {
				var b []byte
				if b, err = drink(d, 1<<30); len(b) > 0 {
					idle = 0
				}
				got = append(got, b...)
				synctest.Wait()
			}
			if err != io.EOF || !bytes.Equal(got, all) {
				t.Fatalf("message %d: got %d bytes, %v", i, len(got), err)
			}
		}
	})
}

// Who has read all that there is of a large message and waits for memory that others hold is not to blame for what it holds besides.
func TestG07WhoIsKeptWaitingIsNotEnded(t *testing.T) {
	run(t, Config{LinkDeliveryBytes: rpc.MaxFetchBytes, DeliveryBytes: rpc.MaxFetchBytes}, func(t *testing.T, w *world) {
		w.led()
		w.holds(2, pattern(3<<20))
		waits, waiting := w.subscribe(request())
		waiting.keep = true
		w.shard.fill(100, 2)
		waiting.allow(waits, 2, false)
		req := request()
		req.LinkName = "hoards"
		hoards, hoarding := w.subscribe(req)
		w.shard.fill(101, 2)
		hoarding.allow(hoards, 2, false)
		w.wait("deliveries", func() bool { return len(waiting.deliveries()) == 2 && len(hoarding.deliveries()) == 2 })
		d, b := hoarding.deliveries()[1], make([]byte, 1)
		d.Tail.OnReadable(func() {})
		_, _ = d.Tail.Read(b)
		synctest.Wait()
		if !w.client.memory.full() {
			t.Fatal("there is memory left")
		}
		var told atomic.Bool
		d = waiting.deliveries()[1]
		d.Tail.OnReadable(func() { told.Store(true) })
		_, _ = d.Tail.Read(b)
		w.wait("more", told.Load)
		if calls := hoarding.take(); calls[len(calls)-1] != "ended amqp:resource-limit-exceeded" || waiting.err != nil {
			t.Errorf("who holds it: %v; who waits: %v", calls, waiting.err)
		}
	})
}
