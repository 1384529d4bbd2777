package storeclient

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

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// fakeTail is a store.Tail that the test feeds.
type fakeTail struct {
	mu     sync.Mutex
	b      []byte
	err    error
	more   func()
	read   int
	closed int
}

func (s *fakeTail) Read(b []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed > 0 {
		panic("read after Close")
	}
	n := copy(b, s.b)
	s.b = s.b[n:]
	s.read += n
	if len(s.b) == 0 && (n < len(b) || (s.err != nil && s.err != io.EOF)) {
		return n, s.err
	}
	return n, nil
}

func (s *fakeTail) OnReadable(f func()) { s.more = f }

func (s *fakeTail) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed++
}

func (s *fakeTail) put(b []byte, err error) {
	s.mu.Lock()
	s.b, s.err = append(s.b, b...), err
	s.mu.Unlock()
	s.more()
}

func (s *fakeTail) state() (read, closed int) {
	synctest.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.read, s.closed
}

// large publishes a large message whose head is its name and whose tail is still empty.
func (w *harness) large(r *receipts, name string) *fakeTail {
	src := &fakeTail{}
	w.client.Publish(store.Publish{Address: "a", Payload: []byte(name), Tail: src, Receipt: &receipt{r, name}})
	return src
}

// pattern returns n bytes in which a missing or repeated part is detectable.
func pattern(n int) []byte { return longest()[:n:n] }

var longest = sync.OnceValue(func() (b []byte) {
	for i := 0; i < 5<<20; i += 8 {
		b = fmt.Appendf(b, "%07x ", i)
	}
	return b
})

func (w *harness) storedPayloads() []string {
	w.shard.mu.Lock()
	defer w.shard.mu.Unlock()
	var list []string
	for _, m := range w.shard.log {
		list = append(list, m.payload)
	}
	return list
}

// wantNoUploads checks that no upload is left in the client or the shard.
func (w *harness) wantNoUploads() {
	w.t.Helper()
	synctest.Wait()
	if n, k := w.client.uploadBudget.used.Load(), w.shard.uploadCount(); n != 0 || k != 0 {
		w.t.Errorf("%d parts are in memory, and %d uploads at the shard", n, k)
	}
	s := w.client.shardOf(1)
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.uploads) != 0 || len(s.endedUploads) != 0 || s.stream.bytes != 0 {
		w.t.Errorf("got %d uploads, %d ended, %d bytes", len(s.uploads), len(s.endedUploads), s.stream.bytes)
	}
}

// A large message is uploaded as it arrives, and enters the stream when it is complete.
func TestLargePublishIsUploadedEarlyAndOrderedWhenComplete(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		r := newReceipts()
		src := w.large(r, "large ")
		all := pattern(3<<20 + 5)
		for at := 0; at < len(all); at += 100000 {
			src.put(all[at:min(at+100000, len(all))], nil)
			synctest.Wait()
		}
		if n := len(w.shard.upload(1, 1)); n < 2<<20 {
			t.Errorf("got %d bytes committed before the end", n)
		}
		w.publish(r, "small")
		synctest.Wait()
		src.put(nil, io.EOF)
		synctest.Wait()
		want(t, r.names(), "small stored", "large  stored")
		if got := w.storedPayloads(); len(got) != 2 || got[1] != "large "+string(all) {
			t.Error("the stored message differs from the published one")
		}
		if read, closed := src.state(); read != len(all) || closed != 1 {
			t.Errorf("read %d, closed %d times", read, closed)
		}
		w.wantNoUploads()
	})
}

// Despite leader failures, each committed message is stored once and whole, and no rejected one is stored.
func TestG04LargePublishesAreExactlyOnce(t *testing.T) {
	testenv.Slow(t)
	for seed := range testenv.Seeds(25) {
		rng := rand.New(rand.NewPCG(seed, 7))
		run(t, Config{UploadBytes: 2 << 20}, func(t *testing.T, w *harness) {
			r := newReceipts()
			term := uint64(1)
			elect := func() {
				term++
				l := w.shard.lead([]string{"b", "c", "d"}[rng.IntN(3)], term)
				parts, publishes := rng.IntN(12), rng.IntN(4)
				trap := []publishAction{lost, keepSilent}[rng.IntN(2)]
				w.shard.mu.Lock()
				defer w.shard.mu.Unlock()
				l.parts = func(*rpc.UploadPart) publishAction {
					if parts--; parts == 0 {
						return trap
					}
					return keep
				}
				l.publish = func(uint64, *rpc.PublishItem) publishAction {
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
				advance(time.Duration(rng.IntN(500)) * time.Millisecond)
			}
			term++
			w.shard.lead("b", term)
			w.wait("answers", func() bool { return r.count() == len(order) })
			kept := w.storedPayloads()
			for i, whole := range order {
				n := 0
				for _, k := range kept {
					if k == whole {
						n++
					}
				}
				if a := r.of(names[i]).Kind; (a == store.Committed && n != 1) || (a == store.Rejected && n != 0) || n > 1 {
					t.Errorf("seed %d: %shas result %v and is stored %d times", seed, names[i], a, n)
				}
			}
			if len(kept) > len(order) {
				t.Errorf("seed %d: %d of %d messages are stored", seed, len(kept), len(order))
			}
			w.wantNoUploads()
		})
	}
}

func TestLargePublishIsRefusedAtItsFirstPart(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		l := w.startLeaders()
		l.parts = func(*rpc.UploadPart) publishAction { return refuse }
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
		w.wantNoUploads()
	})
}

// publishInSequence publishes large messages as a router does: each as soon as the store has read the one before. The tails
// have the given sizes, and the messages are named by their numbers.
func (w *harness) publishInSequence(r *receipts, sizes ...int) {
	var after store.Predecessor
	for i, size := range sizes {
		name, read := fmt.Sprint(i+1), make(chan store.Predecessor, 1)
		w.client.Publish(store.Publish{
			Address: "a", Payload: []byte(name), Tail: &fakeTail{b: pattern(size), err: io.EOF}, Receipt: &receipt{r, name},
			After: after, TailRead: func(p store.Predecessor) { read <- p },
		})
		after = <-read
	}
	synctest.Wait()
}

func TestG03LargePublishesThatOverlapStayInOrder(t *testing.T) {
	for _, test := range []struct {
		name  string
		first *pb.UploadAck
		want  []string
	}{
		{"stored", &pb.UploadAck{Upload: 1, Through: 1000}, []string{"2 rejected", "1 stored", "3 stored"}},
		{
			"at a limit", &pb.UploadAck{Upload: 1, Refusal: &pb.Refusal{Subscription: "s", Reason: uint32(model.ReasonLimit)}},
			[]string{"2 rejected", "1 rejected", "3 stored"},
		},
		{
			"in an outage", &pb.UploadAck{Upload: 1, Refusal: &pb.Refusal{Reason: uint32(model.ReasonMemory)}},
			[]string{"2 rejected", "1 rejected", "3 rejected"},
		},
	} {
		t.Run(test.name, func(t *testing.T) {
			run(t, Config{}, func(t *testing.T, w *harness) {
				// The first upload gets no answer for now, the second is refused for good, and the third is complete.
				l := w.startLeaders()
				l.parts = func(m *rpc.UploadPart) publishAction {
					return map[uint64]publishAction{1: keepUnanswered, 2: refuse, 3: keep}[m.Upload]
				}
				r := newReceipts()
				w.publishInSequence(r, 1000, 1000, 1000)
				want(t, r.names(), "2 rejected")

				l.session.Send(test.first)
				l.session.Flush()
				synctest.Wait()
				want(t, r.names(), test.want...)
				w.wantNoUploads()
			})
		})
	}
}

func TestG03LargePublishWaitsForTheResultOfThePreviousHead(t *testing.T) {
	refuseFirst := func(reason model.Reason) func(*fakeLeader) {
		return func(l *fakeLeader) {
			refusal := rpc.PublishException{StreamSeq: 1, Refusal: &pb.Refusal{Reason: uint32(reason)}}
			l.session.Send(&rpc.PublishAck{Through: 1, Exceptions: []rpc.PublishException{refusal}})
			l.session.Flush()
		}
	}
	for _, test := range []struct {
		name   string
		answer func(*fakeLeader)
		want   []string
	}{
		{"at a limit", refuseFirst(model.ReasonLimit), []string{"1 rejected", "2 stored", "3 stored"}},
		{"in an outage", refuseFirst(model.ReasonMemory), []string{"1 rejected", "2 rejected", "3 rejected"}},
		{"unknown", func(*fakeLeader) { time.Sleep(publishTimeout + time.Second) }, []string{"1 unknown", "2 rejected", "3 rejected"}},
	} {
		t.Run(test.name, func(t *testing.T) {
			run(t, Config{}, func(t *testing.T, w *harness) {
				// The first head gets no answer for now, but the leader goes on with the other messages.
				l := w.startLeaders()
				l.publish = func(_ uint64, item *rpc.PublishItem) publishAction {
					if item.StreamSeq == 1 {
						return keepUnanswered
					}
					return keep
				}
				r := newReceipts()
				w.publishInSequence(r, 1000, 1000, 1000)
				want(t, r.names())

				test.answer(l)
				synctest.Wait()
				want(t, r.names(), test.want...)
			})
		})
	}
}

// An aborted message gets no result, and the shard discards its parts.
func TestLargePublishIsAborted(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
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
		w.wantNoUploads()
	})
}

// Without a leader a large publish is rejected like any other. A partly uploaded one gets the longer timeout of a sent
// publish.
func TestLargePublishWithoutALeaderIsRejectedAfterATimeout(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.meta.lead("b", 1)
		r := newReceipts()
		w.large(r, "early").put(pattern(1<<20), nil)
		advance(6 * time.Second)
		want(t, r.names(), "early rejected")
		w.shard.lead("b", 1)
		advance(time.Second)
		half := w.large(r, "half")
		half.put(pattern(1<<20), nil)
		advance(time.Second)
		w.shard.depose()
		advance(20 * time.Second)
		want(t, r.names(), "early rejected")
		w.shard.lead("c", 2)
		half.put([]byte("end"), io.EOF)
		advance(time.Second)
		want(t, r.names(), "early rejected", "half stored")
		gone := w.large(r, "gone")
		gone.put(pattern(1<<20), nil)
		advance(time.Second)
		w.shard.depose()
		advance(40 * time.Second)
		want(t, r.names(), "early rejected", "half stored", "gone rejected")
		w.shard.lead("d", 3)
		advance(time.Second)
		w.wantNoUploads()
	})
}

// When the stream expires, an upload that is entirely in memory restarts, and any other is rejected.
func TestUploadInAnExpiredStreamRestartsOnlyIfStillInMemory(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		l := w.startLeaders()
		l.parts = func(m *rpc.UploadPart) publishAction {
			if strings.HasPrefix(m.Address, "late") {
				return keepSilent
			}
			return keep
		}
		r := newReceipts()
		half := w.large(r, "half")
		half.put(pattern(1<<20), nil)
		advance(time.Second)
		late := &fakeTail{}
		w.client.Publish(store.Publish{Address: "late", Payload: []byte("late"), Tail: late, Receipt: &receipt{r, "late"}})
		late.put(pattern(300<<10), nil)
		advance(time.Second)
		w.shard.mu.Lock()
		clear(w.shard.streams)
		clear(w.shard.parts.uploads)
		w.shard.mu.Unlock()
		w.shard.lead("c", 2)
		advance(2 * time.Second)
		late.put([]byte("end"), io.EOF)
		advance(time.Second)
		want(t, r.names(), "half rejected", "late stored")
		if got := w.storedPayloads(); len(got) != 1 || got[0] != "late"+string(pattern(300<<10))+"end" {
			t.Errorf("%d are stored", len(got))
		}
		w.wantNoUploads()
	})
}

// Concurrent large messages use bounded memory. All make progress, even alongside publishers that stall midway.
func TestG07UploadsAreBounded(t *testing.T) {
	run(t, Config{UploadBytes: 2 << 20}, func(t *testing.T, w *harness) {
		l := w.startLeaders()
		l.silent = true
		r := newReceipts()
		all := pattern(1 << 20)
		var sources []*fakeTail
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
		var slow []*fakeTail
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
		for _, m := range w.storedPayloads()[:len(sources)] {
			if !bytes.HasSuffix([]byte(m), all) {
				t.Error("a stored message is corrupt")
			}
		}
		w.wantNoUploads()
	})
}

func TestG06SlowUploadsDoNotFillStream(t *testing.T) {
	run(t, Config{StreamBytes: rpc.MaxInlineBytes}, func(t *testing.T, w *harness) {
		w.meta.durable["a"] = true
		w.startLeaders()
		w.wait("captured", func() bool { return w.client.Admit("a").Kind == store.Durable })
		r := newReceipts()
		for i := range 30 {
			w.large(r, fmt.Sprint(i, string(pattern(100_000))))
		}
		synctest.Wait()
		if a := w.client.Admit("a"); a.Kind != store.Durable {
			t.Errorf("other publishers: got %v, want durable", a.Kind)
		}
	})
}
