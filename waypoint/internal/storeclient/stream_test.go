package storeclient

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// check verifies the shard's log against the results: each committed publish appears once and in order, and no rejected
// one appears.
func check(t *testing.T, s *fakeShard, r *receipts, order []string) {
	t.Helper()
	s.mu.Lock()
	defer s.mu.Unlock()
	place := map[string]int{}
	for i, name := range order {
		place[name] = i
	}
	in := map[string]bool{}
	last := -1
	for _, m := range s.log {
		if in[m.payload] {
			t.Errorf("%s is duplicated", m.payload)
		}
		in[m.payload] = true
		at, ok := place[m.payload]
		if !ok {
			t.Errorf("%q was never published", m.payload)
		} else if at < last {
			t.Errorf("%s comes after %s", m.payload, order[last])
		}
		last = max(last, at)
	}
	for _, name := range order {
		switch a := r.got[name]; a.Kind {
		case store.Committed:
			// An unmatched publish whose result was lost also completes as committed.
			if !in[name] && !s.unmatched[name] {
				t.Errorf("%s was committed but is missing", name)
			}
		case store.Rejected, store.Unmatched:
			if in[name] {
				t.Errorf("%s has result %v but is stored", name, a.Kind)
			}
		case store.Unknown:
		default:
			t.Errorf("%s has no result", name)
		}
	}
}

// Leaders fail at arbitrary points around commit and acknowledgment. No publish is lost, duplicated or reordered, and
// every result is true.
func TestG04StreamIsExactlyOnceInOrder(t *testing.T) {
	for seed := range testenv.Seeds(200) {
		rng := rand.New(rand.NewPCG(seed, 1))
		run(t, Config{}, func(t *testing.T, w *harness) {
			r := newReceipts()
			var order []string
			term := uint64(1)
			nodes := []string{"b", "c", "d"}
			elect := func() {
				term++
				own := rand.New(rand.NewPCG(seed, term))
				l := w.shard.lead(nodes[rng.IntN(len(nodes))], term)
				w.shard.mu.Lock()
				defer w.shard.mu.Unlock()
				// Each leader fails in a random way, or not at all.
				var trap publishAction
				after := -1
				if rng.IntN(4) > 0 {
					after = rng.IntN(40)
					trap = []publishAction{lost, keepSilent}[rng.IntN(2)]
				}
				l.publish = func(stream uint64, item *rpc.PublishItem) publishAction {
					if after--; after == -1 {
						return trap
					}
					switch own.IntN(12) {
					case 0:
						return refuse
					case 1:
						return noView
					}
					return keep
				}
			}
			for len(order) < 300 {
				for range rng.IntN(30) {
					name := fmt.Sprintf("p%d", len(order))
					order = append(order, name)
					w.publish(r, name)
				}
				switch rng.IntN(6) {
				case 0:
					elect()
				case 1:
					w.shard.depose()
				case 2:
					w.fabric.DropNext("r", nodes[rng.IntN(len(nodes))], 1)
				case 3:
					for _, n := range nodes {
						w.fabric.DropNext(n, "r", 1)
					}
				case 4:
					advance(time.Duration(rng.IntN(500)) * time.Millisecond)
				}
				if rng.IntN(2) == 0 {
					synctest.Wait()
				}
			}
			elect()
			w.shard.mu.Lock()
			w.shard.leader.publish = nil
			w.shard.mu.Unlock()
			w.wait("all results", func() bool { return r.count() == len(order) })
			check(t, w.shard, r, order)
			for name, a := range r.got {
				if a.Kind == store.Unknown {
					t.Errorf("%s is unknown", name)
				}
				if a.Kind == store.Rejected && a.Err.Condition != amqp.ErrCondResourceLimitExceeded &&
					a.Err.Condition != amqp.ErrCondInternalError {
					t.Errorf("%s: %v", name, a.Err)
				}
			}
			if s := w.client.Status().Shards[0]; s.Unanswered != 0 || s.Bytes != 0 {
				t.Errorf("the stream is not empty: %+v", s)
			}
			w.wait("refusals are acknowledged", func() bool {
				w.shard.mu.Lock()
				defer w.shard.mu.Unlock()
				for _, l := range w.shard.streams {
					if len(l.refused) > 0 {
						return false
					}
				}
				return true
			})
		})
		if t.Failed() {
			t.Logf("seed %d", seed)
			return
		}
	}
}

func TestPublishIsReportedAsStoredRejectedOrUnmatched(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		l := w.shard.lead("b", 1)
		l.publish = func(_ uint64, item *rpc.PublishItem) publishAction {
			return map[string]publishAction{"kept": keep, "refused": refuse, "unwanted": noView}[string(item.Payload)]
		}
		r := newReceipts()
		for _, name := range []string{"kept", "refused", "unwanted"} {
			w.publish(r, name)
		}
		synctest.Wait()
		want(t, r.names(), "kept stored", "refused rejected", "unwanted unmatched")
		w.shard.mu.Lock()
		for _, stream := range w.shard.streams {
			if len(stream.refused) != 0 {
				t.Error("the refusal is not acknowledged")
			}
		}
		w.shard.mu.Unlock()
		err := r.of("refused").Err
		if err.Condition != amqp.ErrCondResourceLimitExceeded || err.Info[infoSubscription] != "s" || err.Info[infoReason] != "limit" ||
			err.Info[infoLimit] != uint64(10) || err.Info[infoUsed] != uint64(11) {
			t.Errorf("%+v", err)
		}
	})
}

// Without a leader, an unsent publish is rejected after a timeout. A sent one is not, because it may be stored.
func TestG09UnsentPublishIsRejectedAfterTheLeaderTimeout(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		r := newReceipts()
		w.publish(r, "a")
		advance(4 * time.Second)
		w.publish(r, "b")
		if r.count() != 0 {
			t.Fatalf("got immediate results %q", r.names())
		}
		advance(1100 * time.Millisecond)
		want(t, r.names(), "a rejected")
		err := r.of("a").Err
		if err.Condition != amqp.ErrCondInternalError || err.Info[infoReason] != "no-quorum" || err.Info[infoShard] != uint32(1) {
			t.Errorf("%+v", err)
		}
		w.shard.lead("b", 1)
		w.wait("b is stored", func() bool { return r.count() == 2 })
		want(t, r.names(), "a rejected", "b stored")
		w.publish(r, "c")
		synctest.Wait()
		check(t, w.shard, r, []string{"a", "b", "c"})
	})
}

// A sent publish that times out is unknown, and keeps its sequence number as a canceled entry.
func TestTimedOutPublishIsCanceled(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		r := newReceipts()
		first := w.shard.lead("b", 1)
		first.publish = func(_ uint64, item *rpc.PublishItem) publishAction {
			return map[string]publishAction{"b": keepSilent}[string(item.Payload)]
		}
		for _, name := range []string{"a", "b"} {
			w.publish(r, name)
		}
		synctest.Wait()
		w.publish(r, "c") // sent to a leader that has become silent
		synctest.Wait()
		want(t, r.names(), "a stored")
		advance(29 * time.Second)
		w.publish(r, "d")
		want(t, r.names(), "a stored")
		advance(1100 * time.Millisecond)
		want(t, r.names(), "a stored", "b unknown", "c unknown")
		if s := w.client.Status().Shards[0]; s.Unanswered != 3 {
			t.Errorf("%+v", s)
		}
		w.shard.lead("c", 2)
		w.wait("d is stored", func() bool { return r.count() == 4 })
		want(t, r.names(), "a stored", "b unknown", "c unknown", "d stored")
		// b was committed before it was canceled; c was not.
		var log []string
		for _, m := range w.shard.log {
			log = append(log, fmt.Sprintf("%d %s", m.n, m.payload))
		}
		want(t, log, "1 a", "2 b", "4 d")
		if s := w.client.Status().Shards[0]; s.Unanswered != 0 || s.Bytes != 0 {
			t.Errorf("%+v", s)
		}
	})
}

func TestExpiredStreamIsReplacedAndSentPublishesAreUnknown(t *testing.T) {
	for _, explicit := range []bool{true, false} {
		t.Run(fmt.Sprintf("explicit=%v", explicit), func(t *testing.T) {
			run(t, Config{}, func(t *testing.T, w *harness) {
				r := newReceipts()
				l := w.shard.lead("b", 1)
				l.publish = func(uint64, *rpc.PublishItem) publishAction { return lost }
				w.publish(r, "a")
				synctest.Wait()
				w.shard.depose()
				w.publish(r, "b") // waits without a number
				synctest.Wait()
				w.shard.mu.Lock()
				stream := w.shard.index
				clear(w.shard.streams)
				w.shard.mu.Unlock()
				w.shard.expiresStreams = explicit
				w.shard.lead("c", 2)
				w.wait("both results", func() bool { return r.count() == 2 })
				want(t, r.names(), "a unknown", "b stored")
				if s := w.client.Status().Shards[0]; s.Stream == stream || s.Stream == 0 {
					t.Errorf("got stream %d after %d", s.Stream, stream)
				}
			})
		})
	}
}

// If a leader has lost publishes that were acknowledged, the unanswered ones are unknown.
func TestMismatchedStreamIsUnknown(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		r := newReceipts()
		l := w.shard.lead("b", 1)
		l.publish = func(_ uint64, item *rpc.PublishItem) publishAction {
			if string(item.Payload) == "c" {
				return lost
			}
			return keep
		}
		for _, name := range []string{"a", "b", "c"} {
			w.publish(r, name)
		}
		synctest.Wait()
		w.shard.depose()
		w.shard.mu.Lock()
		for _, stream := range w.shard.streams {
			stream.last = 1
		}
		w.shard.mu.Unlock()
		w.shard.lead("c", 2)
		w.wait("all results", func() bool { return r.count() == 3 })
		want(t, r.names(), "a stored", "b stored", "c unknown")
	})
}

func TestFullStreamBlocksPublishers(t *testing.T) {
	for _, test := range []struct {
		name string
		cfg  Config
		size int
		n    int // publishes that fill the stream
	}{
		{"messages", Config{StreamMessages: 40}, 1, 40},
		{"bytes", Config{StreamBytes: 4 << 20}, 1<<20 - 100, 5},
	} {
		t.Run(test.name, func(t *testing.T) {
			run(t, test.cfg, func(t *testing.T, w *harness) {
				w.meta.durable["a"] = true
				w.meta.lead("b", 1)
				w.wait("captured", func() bool { return w.client.Admit("a").Kind == store.Durable })
				r := newReceipts()
				put := func(i int) {
					w.client.Publish(store.Publish{Address: "a", Payload: make([]byte, test.size), Receipt: &receipt{r, fmt.Sprint(i)}})
				}
				for i := range test.n {
					if v := w.client.Admit("a").Kind; v != store.Durable {
						t.Fatalf("publish %d: %v", i, v)
					}
					put(i)
				}
				if v := w.client.Admit("a").Kind; v != store.Wait {
					t.Fatalf("full stream: got %v, want wait", v)
				}
				// Unnumbered publishes count too. A leader drains the stream, which notifies the router.
				before := w.admissionChanges.Load()
				w.shard.lead("b", 1)
				w.wait("answered", func() bool { return r.count() == test.n })
				synctest.Wait()
				if w.admissionChanges.Load() == before {
					t.Error("OnChange was not called")
				}
				if v := w.client.Admit("a").Kind; v != store.Durable {
					t.Errorf("empty stream: got %v, want durable", v)
				}
			})
		})
	}
}

func TestStreamIsBoundedWithoutAdmit(t *testing.T) {
	run(t, Config{StreamMessages: 10}, func(t *testing.T, w *harness) {
		r := newReceipts()
		for i := range 30 {
			w.publish(r, fmt.Sprint(i))
		}
		if r.count() != 10 {
			t.Fatalf("got %d immediate rejections", r.count())
		}
		if err := r.of("25").Err; err.Condition != amqp.ErrCondResourceLimitExceeded || err.Info[infoReason] != "stream-full" {
			t.Errorf("%+v", err)
		}
		big := newReceipts()
		w.client.Publish(store.Publish{Address: "a", Payload: make([]byte, rpc.MaxInlineBytes+1), Receipt: &receipt{big, "big"}})
		if err := big.of("big").Err; err == nil || err.Condition != amqp.ErrCondMessageSizeExceeded {
			t.Errorf("%+v", err)
		}
	})
}

func TestAddressRefusalsLastUntilClearedOrTheSessionEnds(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.meta.durable["a"] = true
		w.meta.lead("b", 1)
		l := w.shard.lead("b", 1)
		w.wait("captured", func() bool { return w.client.Admit("a").Kind == store.Durable })
		send := func(m rpc.Message) {
			w.shard.mu.Lock()
			defer w.shard.mu.Unlock()
			l.session.Send(m)
			l.session.Flush()
		}
		w.wait("a session", func() bool { return w.client.Status().Shards[0].Leader == "b" })
		send(&pb.AddressStatus{Refusing: []*pb.AddressRefusal{{Address: "a",
			Refusal: &pb.Refusal{Condition: "amqp:resource-limit-exceeded", Subscription: "s", Reason: uint32(model.ReasonLimit)}}}})
		synctest.Wait()
		before := w.admissionChanges.Load()
		a := w.client.Admit("a")
		if a.Kind != store.Reject || a.Err.Info[infoSubscription] != "s" {
			t.Fatalf("%+v", a)
		}
		send(&pb.AddressStatus{Cleared: []string{"a"}})
		synctest.Wait()
		if a := w.client.Admit("a"); a.Kind != store.Durable || w.admissionChanges.Load() == before {
			t.Fatalf("%+v, %d changes", a, w.admissionChanges.Load()-before)
		}
		// Selector refusals last until they are cleared, independently of refusals of the whole address.
		send(&pb.SelectorStatus{Address: "a", Selector: "JMSPriority = 4", Refusal: &pb.Refusal{Subscription: "s"}})
		send(&pb.SelectorStatus{Address: "a", Selector: "JMSPriority = 5", Refusal: &pb.Refusal{Subscription: "t"}})
		send(&pb.SelectorStatus{Address: "a", Selector: "JMSPriority = 5"})
		send(&pb.AddressStatus{Cleared: []string{"b"}})
		synctest.Wait()
		if a := w.client.Admit("a"); a.Kind != store.Durable || a.Check == nil || a.Check(0, new(amqp.Sections)) == nil {
			t.Fatalf("%+v", a)
		}
		send(&pb.SelectorStatus{Address: "a", Selector: "JMSPriority = 4"})
		synctest.Wait()
		if a := w.client.Admit("a"); a.Kind != store.Durable || a.Check != nil {
			t.Fatalf("%+v", a)
		}
		// A new session starts without refusals.
		send(&pb.AddressStatus{Refusing: []*pb.AddressRefusal{{Address: "a"}}})
		synctest.Wait()
		w.shard.lead("c", 2)
		w.wait("admitted by the new leader", func() bool { return w.client.Admit("a").Kind == store.Durable })
	})
}

func TestCloseAnswersEverything(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		r := newReceipts()
		l := w.shard.lead("b", 1)
		l.publish = func(uint64, *rpc.PublishItem) publishAction { return lost }
		w.publish(r, "sent")
		synctest.Wait()
		w.shard.depose()
		w.publish(r, "waiting")
		w.client.Close()
		want(t, r.names(), "sent unknown", "waiting rejected")
		w.publish(r, "late")
		want(t, r.names(), "sent unknown", "waiting rejected", "late rejected")
	})
}

func TestDrainWaitsForUnansweredPublishes(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		r := newReceipts()
		w.publish(r, "a")
		done := make(chan error, 1)
		go func() { done <- w.client.Drain(t.Context()) }()
		advance(time.Second)
		if len(done) != 0 {
			t.Fatal("Drain returned with a publish unanswered")
		}
		w.shard.lead("b", 1)
		if err := <-done; err != nil || r.count() != 1 {
			t.Fatal(err, r.names())
		}
	})
}

// A long stream is resent in packets of bounded size.
func TestResendIsWholeAndInOrder(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		r := newReceipts()
		l := w.shard.lead("b", 1)
		l.publish = func(uint64, *rpc.PublishItem) publishAction { return lost }
		var order []string
		for i := range 3000 {
			name := fmt.Sprintf("%d%s", i, strings.Repeat("x", i%997))
			order = append(order, name)
			w.publish(r, name)
		}
		synctest.Wait()
		w.shard.lead("c", 2)
		w.wait("all stored", func() bool { return r.count() == len(order) })
		check(t, w.shard, r, order)
		if len(w.shard.log) != len(order) {
			t.Fatalf("%d in the log", len(w.shard.log))
		}
	})
}

// TestStreamQueueAgreesWithAPlainSlice compares the queue's index arithmetic with a plain slice.
func TestStreamQueueAgreesWithAPlainSlice(t *testing.T) {
	rng := testenv.Rand(7)
	now := time.Now()
	l := publishStream{shard: 1, id: 9}
	r := newReceipts()
	var model []string
	next, size := 0, func() (n int64) {
		for i := range l.len() {
			n += l.at(i).bytes()
		}
		return n
	}
	for range 20000 {
		switch rng.IntN(5) {
		case 0, 1:
			name := fmt.Sprint(next)
			next++
			model = append(model, name)
			l.push(entry{address: "a", payload: []byte(name), receipt: &receipt{r, name}, since: now})
		case 2:
			for _, item := range l.next(nil, rng.IntN(500), now) {
				if at := int(item.StreamSeq - l.first()); !bytes.Equal(item.Payload, []byte(model[at])) {
					t.Fatalf("number %d is %q, want %q", item.StreamSeq, item.Payload, model[at])
				}
			}
		case 3:
			if l.sent > 0 {
				n := 1 + rng.IntN(l.sent)
				if err := l.handleAck(&rpc.PublishAck{Through: l.first() + uint64(n) - 1}); err != nil {
					t.Fatal(err)
				}
				model = model[n:]
			}
		case 4:
			n := rng.IntN(l.numbered + 1)
			if err := l.handleWelcome(&pb.Welcome{Stream: 9, LastSeq: l.first() + uint64(n) - 1}); err != nil {
				t.Fatal(err)
			}
			model = model[n:]
		}
		if l.len() != len(model) || l.bytes != size() || l.sent > l.numbered || l.numbered > l.len() {
			t.Fatalf("%d entries, want %d; %d bytes, want %d; sent %d, numbered %d", l.len(), len(model), l.bytes, size(), l.sent,
				l.numbered)
		}
	}
}

// Numbered publishes stay in a full stream until there is a leader, however long that takes. New publishes are rejected
// after the usual timeout instead of waiting forever.
func TestG09FullStreamWithoutLeaderRejects(t *testing.T) {
	run(t, Config{StreamMessages: 8}, func(t *testing.T, w *harness) {
		w.meta.durable["a"] = true
		w.waitLeased()
		l := w.shard.lead("b", 1)
		w.wait("admitted", func() bool { return w.admit("a") == store.Durable })
		l.publish = func(uint64, *rpc.PublishItem) publishAction { return lost }
		r := newReceipts()
		for i := range 8 {
			w.publish(r, fmt.Sprint(i))
		}
		synctest.Wait()
		w.shard.depose()
		advance(4900 * time.Millisecond)
		if v := w.admit("a"); v != store.Wait {
			t.Fatalf("before the leader timeout: got %v, want wait", v)
		}
		before := w.admissionChanges.Load()
		advance(200 * time.Millisecond)
		a := w.client.Admit("a")
		if a.Kind != store.Reject || a.Err.Condition != amqp.ErrCondInternalError || a.Err.Info[infoReason] != "no-quorum" {
			t.Fatalf("%+v %+v", a, a.Err)
		}
		if w.admissionChanges.Load() == before {
			t.Error("no admission callback")
		}
		advance(time.Minute) // all entries are canceled by now, but still queued
		if v := w.admit("a"); v != store.Reject {
			t.Errorf("a minute later: %v", v)
		}
		before = w.admissionChanges.Load()
		w.shard.lead("c", 2)
		w.wait("admitted again", func() bool { return w.admit("a") == store.Durable && w.admissionChanges.Load() > before })
	})
}

// A withdrawn publish reaches the next leader as canceled. By then another node may have published the message, and its
// deduplication key may have expired.
func TestWithdrawnPublishIsCanceled(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		r := newReceipts()
		ended := make(chan struct{})
		publish := func(name string) {
			w.client.Publish(store.Publish{Address: "a", Payload: []byte(name), Receipt: &receipt{r, name}, Cancel: ended})
		}
		first := w.shard.lead("b", 1)
		first.publish = func(uint64, *rpc.PublishItem) publishAction { return lost }
		publish("sent")
		synctest.Wait()
		w.shard.depose()
		publish("waiting")
		w.publish(r, "other")
		close(ended)
		w.shard.lead("c", 2)
		w.wait("all results", func() bool { return r.count() == 3 })
		want(t, w.storedPayloads(), "other")
	})
}

// A new leader cannot tell whether only a history has stored a broker's message.
func TestG01LostResultLeavesABrokerMessageToItsReceiver(t *testing.T) {
	var ps publishStream
	ps.id, ps.last, ps.numbered = 1, 1, 1
	ps.append(newEntry(&store.Publish{User: store.BridgeUser, HasReceiver: true, Receipt: ignoredReceipt{}}, false))
	if err := ps.handleWelcome(&pb.Welcome{Stream: 1, LastSeq: 1}); err != nil {
		t.Fatal(err)
	}
	if len(ps.results) != 1 || ps.results[0].result.Kind != store.Unmatched {
		t.Errorf("got %+v, want one unmatched result", ps.results)
	}
}

type ignoredReceipt struct{}

func (ignoredReceipt) Done(store.Result) {}

// A publish can be admitted just before its shard loses the leader.
func TestG16UnsentPublishOutlastsASlowFailover(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.meta.durable["a"] = true
		w.waitLeased()
		r := newReceipts()
		w.client.Publish(store.Publish{Address: "a", Payload: []byte("x"), Receipt: &receipt{r, "waits"}, Wait: store.WaitForRecovery})
		w.publish(r, "fails")
		advance(store.FailoverTime)

		w.shard.lead("b", 1)
		w.wait("the results", func() bool { return r.count() == 2 })
		if waits, fails := r.of("waits").Kind, r.of("fails").Kind; waits != store.Committed || fails != store.Rejected {
			t.Errorf("got %v and %v, want stored and rejected", waits, fails)
		}
	})
}
