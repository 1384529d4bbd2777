package client

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/test/testenv"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// source is the rest of a large publish, as a test has it come in.
type source struct {
	mu     sync.Mutex
	b      []byte
	err    error
	more   func()
	read   int
	closed int
}

func (s *source) Read(b []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed > 0 {
		panic("read after Close")
	}
	n := copy(b, s.b)
	s.b = s.b[n:]
	s.read += n
	if len(s.b) == 0 && (n < len(b) || s.err != nil && s.err != io.EOF) {
		return n, s.err
	}
	return n, nil
}

func (s *source) OnReadable(f func()) { s.more = f }

func (s *source) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed++
}

func (s *source) put(b []byte, err error) {
	s.mu.Lock()
	s.b, s.err = append(s.b, b...), err
	s.mu.Unlock()
	s.more()
}

func (s *source) state() (read, closed int) {
	synctest.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.read, s.closed
}

// large publishes a message that begins with its name, of which nothing more is there yet.
func (w *world) large(r *receipts, name string) *source {
	src := &source{}
	w.client.Publish(store.Publish{Address: "a", Payload: []byte(name), Tail: src, Receipt: &receipt{r, name}})
	return src
}

// pattern is n bytes that tell a hole, or a part that comes twice.
func pattern(n int) []byte { return longest()[:n:n] }

var longest = sync.OnceValue(func() (b []byte) {
	for i := 0; i < 5<<20; i += 8 {
		b = fmt.Appendf(b, "%07x ", i)
	}
	return b
})

func (w *world) kept() []string {
	w.shard.mu.Lock()
	defer w.shard.mu.Unlock()
	var list []string
	for _, m := range w.shard.log {
		list = append(list, m.payload)
	}
	return list
}

// wantNoneHeld checks that nothing is left of uploads, here or at the shard.
func (w *world) wantNoneHeld() {
	w.t.Helper()
	synctest.Wait()
	if n, k := w.client.uploadBudget.used.Load(), w.shard.uploadCount(); n != 0 || k != 0 {
		w.t.Errorf("%d parts are in memory, and %d uploads at the shard", n, k)
	}
	s := w.client.shardOf(1)
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.uploads) != 0 || len(s.endedUploads) != 0 || s.stream.bytes != 0 {
		w.t.Errorf("%d uploads, %d of them over, %d bytes", len(s.uploads), len(s.endedUploads), s.stream.bytes)
	}
}

// A large message goes to the shard while it comes in, and takes its place in the lane when it is there.
func TestLargePublish(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *world) {
		w.led()
		r := newReceipts()
		src := w.large(r, "large ")
		all := pattern(3<<20 + 5)
		for at := 0; at < len(all); at += 100000 {
			src.put(all[at:min(at+100000, len(all))], nil)
			synctest.Wait()
		}
		if n := len(w.shard.upload(1, 1)); n < 2<<20 {
			t.Errorf("%d bytes are kept before the end", n)
		}
		w.publish(r, "small")
		synctest.Wait()
		src.put(nil, io.EOF)
		synctest.Wait()
		want(t, r.names(), "small stored", "large  stored")
		if got := w.kept(); len(got) != 2 || got[1] != "large "+string(all) {
			t.Error("it is not kept as it was published")
		}
		if read, closed := src.state(); read != len(all) || closed != 1 {
			t.Errorf("read %d, closed %d times", read, closed)
		}
		w.wantNoneHeld()
	})
}

// Leaders come and go at any point: each message is there once and whole if it was accepted, and not there if it was refused.
func TestG04LargePublishesAreExactlyOnce(t *testing.T) {
	for seed := range testenv.Seeds(25) {
		rng := rand.New(rand.NewPCG(seed, 7))
		run(t, Config{UploadBytes: 2 << 20}, func(t *testing.T, w *world) {
			r := newReceipts()
			term := uint64(1)
			elect := func() {
				term++
				l := w.shard.lead([]string{"b", "c", "d"}[rng.IntN(3)], term)
				parts, publishes := rng.IntN(12), rng.IntN(4)
				trap := []fate{lost, keepSilent}[rng.IntN(2)]
				w.shard.mu.Lock()
				defer w.shard.mu.Unlock()
				l.parts = func(*rpc.UploadPart) fate {
					if parts--; parts == 0 {
						return trap
					}
					return keep
				}
				l.publish = func(uint64, *rpc.PublishItem) fate {
					if publishes--; publishes == 0 {
						return trap
					}
					return keep
				}
			}
			w.meta.lead("b", 1)
			elect()
			var order, names []string
			for i := range 6 {
				name := fmt.Sprint("m", i, " ")
				all := pattern(rng.IntN(2 << 20))
				src := w.large(r, name)
				names, order = append(names, name), append(order, name+string(all))
				src.put(all[:len(all)/2], nil)
				if rng.IntN(2) == 0 {
					elect()
				}
				src.put(all[len(all)/2:], io.EOF)
				pass(time.Duration(rng.IntN(500)) * time.Millisecond)
			}
			term++
			w.shard.lead("b", term)
			w.wait("answers", func() bool { return r.count() == len(order) })
			kept := w.kept()
			for i, whole := range order {
				n := 0
				for _, k := range kept {
					if k == whole {
						n++
					}
				}
				if a := r.of(names[i]).Kind; a == store.Committed && n != 1 || a == store.Rejected && n != 0 || n > 1 {
					t.Errorf("seed %d: %sis answered %v and there %d times", seed, names[i], a, n)
				}
			}
			if len(kept) > len(order) {
				t.Errorf("seed %d: %d messages are kept of %d", seed, len(kept), len(order))
			}
			w.wantNoneHeld()
		})
	}
}

func TestLargePublishIsRefusedAtItsFirstPart(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *world) {
		l := w.led()
		l.parts = func(*rpc.UploadPart) fate { return refuse }
		r := newReceipts()
		src := w.large(r, "large")
		src.put(pattern(100<<10), nil)
		synctest.Wait()
		want(t, r.names(), "large rejected")
		if e := r.of("large").Err; e.Info[infoSubscription] != "s" {
			t.Errorf("%v", e)
		}
		if _, closed := src.state(); closed != 1 {
			t.Errorf("closed %d times", closed)
		}
		w.wantNoneHeld()
	})
}

// A publisher that aborts its message gets no answer, and the shard has its disk back.
func TestLargePublishIsAborted(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *world) {
		w.led()
		r := newReceipts()
		src, other := w.large(r, "large"), w.large(r, "other")
		src.put(pattern(1<<20), nil)
		other.put(pattern(1<<20), nil)
		synctest.Wait()
		if n := w.shard.uploadCount(); n != 2 {
			t.Fatalf("%d uploads", n)
		}
		src.put(nil, errors.New("aborted"))
		synctest.Wait()
		if n := w.shard.uploadCount(); n != 1 || r.count() != 0 {
			t.Errorf("%d uploads, answers %q", n, r.names())
		}
		other.put([]byte("end"), io.EOF)
		synctest.Wait()
		want(t, r.names(), "other stored")
		w.wantNoneHeld()
	})
}

// Without a leader a large publish is refused as others are; one that is half kept has the time that a numbered one has.
func TestLargePublishWithoutALeader(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *world) {
		w.meta.lead("b", 1)
		r := newReceipts()
		w.large(r, "early").put(pattern(1<<20), nil)
		pass(6 * time.Second)
		want(t, r.names(), "early rejected")
		w.shard.lead("b", 1)
		pass(time.Second)
		half := w.large(r, "half")
		half.put(pattern(1<<20), nil)
		pass(time.Second)
		w.shard.depose()
		pass(20 * time.Second)
		want(t, r.names(), "early rejected")
		w.shard.lead("c", 2)
		half.put([]byte("end"), io.EOF)
		pass(time.Second)
		want(t, r.names(), "early rejected", "half stored")
		gone := w.large(r, "gone")
		gone.put(pattern(1<<20), nil)
		pass(time.Second)
		w.shard.depose()
		pass(40 * time.Second)
		want(t, r.names(), "early rejected", "half stored", "gone rejected")
		w.shard.lead("d", 3)
		pass(time.Second)
		w.wantNoneHeld()
	})
}

// A lane that is forgotten takes its uploads along: one that is in memory from its beginning begins again, another one is refused.
func TestLargePublishInALaneThatIsForgotten(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *world) {
		l := w.led()
		l.parts = func(m *rpc.UploadPart) fate {
			if strings.HasPrefix(m.Address, "late") {
				return keepSilent
			}
			return keep
		}
		r := newReceipts()
		half := w.large(r, "half")
		half.put(pattern(1<<20), nil)
		pass(time.Second)
		late := &source{}
		w.client.Publish(store.Publish{Address: "late", Payload: []byte("late"), Tail: late, Receipt: &receipt{r, "late"}})
		late.put(pattern(300<<10), nil)
		pass(time.Second)
		w.shard.mu.Lock()
		clear(w.shard.lanes)
		clear(w.shard.parts.uploads)
		w.shard.mu.Unlock()
		w.shard.lead("c", 2)
		pass(2 * time.Second)
		late.put([]byte("end"), io.EOF)
		pass(time.Second)
		want(t, r.names(), "half rejected", "late stored")
		if got := w.kept(); len(got) != 1 || got[0] != "late"+string(pattern(300<<10))+"end" {
			t.Errorf("%d are stored", len(got))
		}
		w.wantNoneHeld()
	})
}

// However many large messages come at once, so much of them is in memory; the rest is not read. All get on, also beside publishers that stop in the middle.
func TestG07UploadsAreBounded(t *testing.T) {
	run(t, Config{UploadBytes: 2 << 20}, func(t *testing.T, w *world) {
		l := w.led()
		l.silent = true
		r := newReceipts()
		all := pattern(1 << 20)
		var sources []*source
		for i := range 20 {
			src := w.large(r, fmt.Sprint(i))
			src.put(all, io.EOF)
			sources = append(sources, src)
		}
		read := 0
		for _, src := range sources {
			n, _ := src.state()
			read += n
		}
		if read == 0 || read > 2<<20 {
			t.Errorf("%d bytes are read", read)
		}
		w.shard.lead("c", 2)
		var slow []*source
		for i := range 20 {
			src := w.large(r, fmt.Sprint(i, string(pattern(100_000))))
			src.put([]byte("x"), nil)
			slow = append(slow, src)
		}
		w.wait("answers", func() bool { return r.count() == len(sources) })
		for _, src := range slow {
			src.put(nil, io.EOF)
		}
		w.wait("answers", func() bool { return r.count() == len(sources)+len(slow) })
		for _, m := range w.kept()[:len(sources)] {
			if !bytes.HasSuffix([]byte(m), all) {
				t.Error("one is not as it was")
			}
		}
		w.wantNoneHeld()
	})
}

// Large messages whose publishers take their time keep nobody else from publishing.
func TestG06SlowUploadsDoNotFillTheLane(t *testing.T) {
	run(t, Config{StreamBytes: rpc.MaxInlineBytes}, func(t *testing.T, w *world) {
		w.meta.captures["a"] = true
		w.led()
		w.wait("captured", func() bool { return w.client.Admit("a").Kind == store.Durable })
		r := newReceipts()
		for i := range 30 {
			w.large(r, fmt.Sprint(i, string(pattern(100_000))))
		}
		synctest.Wait()
		if a := w.client.Admit("a"); a.Kind != store.Durable {
			t.Errorf("others are told to %v", a.Kind)
		}
	})
}
