package storeclient

import (
	"bytes"
	"errors"
	"io"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// setTail gives the message at a position a tail.
func (w *harness) setTail(seq uint64, tail []byte) {
	w.shard.mu.Lock()
	defer w.shard.mu.Unlock()
	w.shard.parts.tails[seq] = tail
}

// readTail reads up to limit available bytes of a delivery's tail.
func readTail(d store.Delivery, limit int) ([]byte, error) {
	synctest.Wait()
	var all []byte
	b := make([]byte, 50000)
	for len(all) < limit {
		n, err := d.Tail.Read(b[:min(len(b), limit-len(all))])
		all = append(all, b[:n]...)
		d.Tail.Written(n)
		if err != nil || n == 0 {
			return all, err
		}
	}
	return all, nil
}

// A tail is fetched slightly ahead of the reader, and continues at the same offset after a leader change.
func TestTailIsFetchedAheadOfTheReaderAcrossLeaderChanges(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		s, c := w.subscribe(request())
		all := pattern(5 << 20)
		w.setTail(1, all)
		c.allow(s, 10, false)
		w.shard.fill(100, 2)
		synctest.Wait()
		list := c.deliveries()
		if len(list) != 2 || list[0].TailSize != uint64(len(all)) || list[1].Tail != nil {
			t.Fatalf("%+v", list)
		}
		if n := w.client.memory.bytes.Load(); n != 0 {
			t.Errorf("got %d bytes in memory before the first read", n)
		}
		d, notified := list[0], 0
		d.Tail.OnReadable(func() { notified++ })
		if b, err := readTail(d, 1); len(b) != 0 || err != nil {
			t.Fatalf("%d bytes, %v", len(b), err)
		}
		synctest.Wait()
		if n := w.client.memory.bytes.Load(); n != rpc.MaxFetchBytes || notified == 0 {
			t.Errorf("got %d bytes in memory, %d callbacks", n, notified)
		}
		var got []byte
		var err error
		for term := uint64(2); err == nil; term++ {
			if term%3 == 0 {
				w.shard.lead("c", term)
				advance(time.Second)
			}
			var b []byte
			b, err = readTail(d, 700000)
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
		if n := w.client.memory.bytes.Load(); n != 0 || s.usage.bytes != 0 || len(w.shard.cursor(100).acked) != 2 {
			t.Errorf("got %d bytes in memory, %d for the link, %d acknowledged", n, s.usage.bytes, len(w.shard.cursor(100).acked))
		}
	})
}

// However a large delivery ends early, its memory is released and a waiting reader is woken.
func TestLargeDeliveryThatEndsEarlyReleasesItsMemory(t *testing.T) {
	for name, end := range map[string]func(w *harness, s *subscription, d store.Delivery){
		"dropped": func(w *harness, _ *subscription, _ store.Delivery) {
			w.shard.mu.Lock()
			w.shard.parts.mute = false
			delete(w.shard.parts.tails, 1)
			w.shard.mu.Unlock()
			w.shard.lead("c", 2)
			advance(time.Second)
		},
		"an answer": func(_ *harness, s *subscription, d store.Delivery) { s.Outcome(d.Handle, amqp.Released{}) },
		"closed":    func(_ *harness, _ *subscription, d store.Delivery) { d.Tail.Close() },
		"detached":  func(_ *harness, s *subscription, _ store.Delivery) { s.Detach(store.DetachInfo{Abnormal: true}, nil) },
		"removed": func(_ *harness, s *subscription, _ store.Delivery) {
			s.handleEnded(string(amqp.ErrCondResourceDeleted), "removed")
		},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, Config{}, func(t *testing.T, w *harness) {
				w.startLeaders()
				s, c := w.subscribe(request())
				w.setTail(1, pattern(5<<20))
				c.allow(s, 1, false)
				w.shard.fill(100, 1)
				synctest.Wait()
				d, notified := c.deliveries()[0], 0
				d.Tail.OnReadable(func() { notified++ })
				_, _ = readTail(d, 1)
				if b, err := readTail(d, 100000); len(b) != 100000 || err != nil {
					t.Fatalf("%d bytes, %v", len(b), err)
				}
				w.shard.mu.Lock()
				w.shard.parts.mute = true
				w.shard.mu.Unlock()
				if b, err := readTail(d, 1<<30); len(b) == 0 || err != nil {
					t.Fatalf("%d bytes, %v", len(b), err)
				}
				before := notified
				end(w, s, d)
				synctest.Wait()
				if here := name != "detached" && name != "removed"; here != (notified > before) {
					t.Errorf("got %d callbacks", notified-before)
				}
				if _, err := readTail(d, 1); !errors.Is(err, errTailClosed) {
					t.Error(err)
				}
				if n := w.client.memory.bytes.Load(); n != 0 {
					t.Errorf("%d bytes are held", n)
				}
			})
		})
	}
}

// While stuck links exhaust the memory, other fetches wait, and resume when it is released.
func TestG07FetchesAreBounded(t *testing.T) {
	testenv.Slow(t)
	run(t, Config{LinkDeliveryBytes: 2 << 20, DeliveryBytes: 2 << 20}, func(t *testing.T, w *harness) {
		w.startLeaders()
		s, c := w.subscribe(request())
		all := pattern(3 << 20)
		const links = 30
		for seq := range uint64(links) {
			w.setTail(seq+1, all)
		}
		c.allow(s, links, false)
		w.shard.fill(100, links)
		w.wait("deliveries", func() bool { return len(c.deliveries()) == links })
		list := c.deliveries()
		for _, d := range list {
			d.Tail.OnReadable(func() {})
			_, _ = readTail(d, 1)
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
				if b, err = readTail(d, 1<<30); len(b) > 0 {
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

// A link that has read all it has of a tail and waits for others' memory is not considered stuck.
func TestG07StarvedLinkIsNotEnded(t *testing.T) {
	run(t, Config{LinkDeliveryBytes: rpc.MaxFetchBytes, DeliveryBytes: rpc.MaxFetchBytes}, func(t *testing.T, w *harness) {
		w.startLeaders()
		w.setTail(2, pattern(3<<20))
		waits, waiting := w.subscribe(request())
		waiting.retain = true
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
			t.Fatal("memory is not exhausted")
		}
		var notified atomic.Bool
		d = waiting.deliveries()[1]
		d.Tail.OnReadable(func() { notified.Store(true) })
		_, _ = d.Tail.Read(b)
		w.wait("more", notified.Load)
		if calls := hoarding.take(); calls[len(calls)-1] != "ended amqp:resource-limit-exceeded" || waiting.err != nil {
			t.Errorf("stuck link: %v; starved link: %v", calls, waiting.err)
		}
	})
}
