package storeclient

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

func request() store.SubscribeRequest {
	return store.SubscribeRequest{
		Owner: "alice", ContainerID: "c1", LinkName: "l1",
		Source: &amqp.Source{Address: "a", Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever},
	}
}

// subscribe opens a link and waits for the response.
func (w *harness) subscribe(req store.SubscribeRequest) (*subscription, *consumer) {
	w.t.Helper()
	c := &consumer{t: w.t}
	s := w.client.Subscribe(req, c).(*subscription)
	w.wait("an answer", func() bool { c.mu.Lock(); defer c.mu.Unlock(); return len(c.calls) > 0 })
	return s, c
}

// startLeaders makes node "b" the leader of meta and the shard.
func (w *harness) startLeaders() *fakeLeader {
	w.meta.lead("b", 1)
	return w.shard.lead("b", 1)
}

func accept(s *subscription, list ...store.Delivery) {
	for _, d := range list {
		s.Outcome(d.Handle, amqp.Accepted{})
	}
}

func TestSubscribeAttachesAndDeliversWithinCredit(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.shard.limits = model.Limits{MaxMessages: 1000, MaxAgeMS: model.Unlimited}
		w.startLeaders()
		req := request()
		req.Properties = map[amqp.Symbol]any{"posthouse:max-messages": int32(5), PropertyOverflow: "reject", "other": 1}
		req.Source.Filter = amqp.FilterSet{{Name: "f"}}
		s, c := w.subscribe(req)
		want(t, c.take(), "attached")
		if o := w.meta.opened[0]; rpc.Limits(o.Limits).MaxMessages != 5 ||
			rpc.Limits(o.Limits).Overflow != model.OverflowReject || o.Identity.Owner != "alice" || o.Terminus.Durable != 2 ||
			o.Terminus.ExpiryPolicy != "never" || o.Router != "r" || o.Incarnation != 1 {
			t.Errorf("%+v", o)
		}
		i := c.info
		if i.Name != "name" || i.Source.Address != "a" || i.Source.Durable != 2 || i.Source.ExpiryPolicy != "never" ||
			len(i.Source.Filter) != 0 {
			t.Errorf("%+v", i)
		}
		if i.Properties["posthouse:max-messages"] != uint64(1000) || i.Properties["posthouse:max-age"] != nil {
			t.Errorf("%+v", i)
		}
		w.shard.fill(100, 5)
		want(t, c.take())
		c.allow(s, 3, false)
		want(t, c.take(), "deliver 1", "deliver 2", "deliver 3")
		accept(s, c.got...)
		want(t, c.take(), "settled 1", "settled 2", "settled 3")
		c.allow(s, 10, false)
		want(t, c.take(), "deliver 4", "deliver 5")
		d := c.got[3]
		if string(d.Payload) != "m4" || d.Redelivered || d.DeliveryCount != 0 || d.Handle.Shard != 1 {
			t.Errorf("%+v", d)
		}
		if n := w.client.Status().DeliveryBytes; n != 0 {
			t.Errorf("%d bytes held", n)
		}
	})
}

func TestLeaderLearnsWhenAcknowledgementsAreAwaited(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders().noOutcomeAcks = true
		wantMayWait := func(when string, want bool) {
			t.Helper()
			synctest.Wait()
			w.shard.mu.Lock()
			defer w.shard.mu.Unlock()
			var last *pb.Credit
			for _, m := range w.shard.seen {
				if credit, ok := m.(*pb.Credit); ok {
					last = credit
				}
			}
			if last.GetAcksMayWait() != want {
				t.Errorf("%s, the last credit is %v, want AcksMayWait %t", when, last, want)
			}
		}
		req := request()
		req.SettlesFirst = true
		req.UnsettledBound = &store.UnsettledBound{Max: 2}
		s, c := w.subscribe(req)
		w.shard.fill(100, 2)
		c.allow(s, 1, false)
		want(t, c.take(), "attached", "deliver 1")
		accept(s, c.got...)
		wantMayWait("at first", true)

		s.requestCommit()
		wantMayWait("while a browser waits", false)
		c.allow(s, 0, false)
		wantMayWait("afterwards", true)

		c.allow(s, 1, false)
		wantMayWait("while the link is short of records", false)
	})
}

func TestRefusedSubscribeReportsTheReason(t *testing.T) {
	for _, test := range []struct {
		name  string
		props map[amqp.Symbol]any
		err   error
		want  string
		text  string
	}{
		{"unknown property", map[amqp.Symbol]any{"posthouse:max-msgs": 1}, nil, "refused amqp:invalid-field", "posthouse:max-msgs"},
		{"bad value", map[amqp.Symbol]any{"posthouse:max-age": "soon"}, nil, "refused amqp:invalid-field", "7d"},
		{"by meta", nil, &rpc.Error{Condition: "amqp:unauthorized-access", Description: "not yours",
			Info: map[string]string{"k": "v"}}, "refused amqp:unauthorized-access", "not yours"},
	} {
		t.Run(test.name, func(t *testing.T) {
			run(t, Config{}, func(t *testing.T, w *harness) {
				w.startLeaders()
				w.meta.openErr = test.err
				req := request()
				req.Properties = test.props
				_, c := w.subscribe(req)
				want(t, c.take(), test.want)
				if got := c.err.Error(); !contains(got, test.text) {
					t.Errorf("%q", got)
				}
			})
		})
	}
}

func contains(s, part string) bool {
	for i := 0; i+len(part) <= len(s); i++ {
		if s[i:i+len(part)] == part {
			return true
		}
	}
	return false
}

func TestSubscribeWithoutAClusterTimesOut(t *testing.T) {
	run(t, Config{OpenTimeout: 10 * time.Second}, func(t *testing.T, w *harness) {
		_, c := w.subscribe(request())
		want(t, c.take(), "refused amqp:internal-error")
		if d := time.Since(w.start); d < 10*time.Second || d > 11*time.Second {
			t.Errorf("after %v", d)
		}
	})
}

// Despite leader changes, broken sessions and lost responses, the consumer sees each message once, in order and within
// its credit, and each is acknowledged once.
func TestG04LeaderMoveIsInvisible(t *testing.T) {
	testenv.Slow(t)
	for seed := range testenv.Seeds(150) {
		rng := rand.New(rand.NewPCG(seed, 2))
		run(t, Config{LinkDeliveryBytes: 40}, func(t *testing.T, w *harness) {
			w.startLeaders()
			s, c := w.subscribe(request())
			c.take()
			const total = 200
			filled, term := 0, uint64(1)
			unsettled := []store.Delivery{}
			taken := 0
			elect := func() {
				term++
				l := w.shard.lead([]string{"b", "c", "d"}[rng.IntN(3)], term)
				w.shard.mu.Lock()
				l.noOutcomeAcks = rng.IntN(3) == 0
				w.shard.mu.Unlock()
			}
			for filled < total || taken < total {
				got := c.deliveries()
				unsettled = append(unsettled, got[taken:]...)
				taken = len(got)
				switch rng.IntN(9) {
				case 0, 1:
					n := min(rng.IntN(20), total-filled)
					filled += n
					w.shard.fill(100, n)
				case 2, 3, 4:
					drain := rng.IntN(8) == 0
					c.allow(s, uint32(rng.IntN(30)), drain)
					if !drain {
						break
					}
					if rng.IntN(2) == 0 {
						elect()
					}
					w.wait("drained", func() bool { c.mu.Lock(); defer c.mu.Unlock(); return !c.draining })
				case 5, 6:
					for range rng.IntN(10) {
						if len(unsettled) == 0 {
							break
						}
						i := rng.IntN(len(unsettled))
						s.Outcome(unsettled[i].Handle, amqp.Accepted{})
						unsettled = slices.Delete(unsettled, i, i+1)
					}
				case 7:
					elect()
				case 8:
					w.fabric.DropNext("r", "b", 1)
					w.fabric.DropNext("c", "r", 1)
				}
				if rng.IntN(2) == 0 {
					advance(time.Duration(rng.IntN(300)) * time.Millisecond)
				}
			}
			for _, d := range unsettled {
				s.Outcome(d.Handle, amqp.Accepted{})
			}
			w.shard.lead("b", term+1) // a leader that acknowledges all its commits
			w.wait("all settled", func() bool { s.mu.Lock(); defer s.mu.Unlock(); return len(s.deliveries.unacked) == 0 })
			for i, d := range c.got {
				if d.Handle.Seq != uint64(i+1) {
					t.Fatalf("delivery %d is message %d", i+1, d.Handle.Seq)
				}
			}
			cur := w.shard.cursors[100]
			if len(cur.acked) != total || len(cur.open) != 0 {
				t.Errorf("got %d acknowledged, %d left", len(cur.acked), len(cur.open))
			}
			for seq, o := range cur.outcomes {
				if len(o) != 1 || o[0] != rpc.Accepted {
					t.Errorf("message %d: %v", seq, o)
				}
			}
			if c.err != nil || w.client.Status().DeliveryBytes != 0 {
				t.Error(c.err, w.client.Status().DeliveryBytes)
			}
		})
		if t.Failed() {
			t.Logf("seed %d", seed)
			return
		}
	}
}

// A new leader gets the unacknowledged deliveries, the remaining credit, and the uncommitted outcomes again.
func TestUnsettledIsHandedOver(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		l := w.startLeaders()
		s, c := w.subscribe(request())
		w.shard.fill(100, 5)
		c.allow(s, 10, false)
		c.take()
		accept(s, c.got[0])
		synctest.Wait()
		w.shard.mu.Lock()
		l.noOutcomeAcks = true // the router does not learn of further commits
		w.shard.mu.Unlock()
		accept(s, c.got[1])
		synctest.Wait()
		w.shard.mu.Lock()
		w.shard.seen = nil
		w.shard.mu.Unlock()
		w.shard.lead("c", 2)
		want(t, c.take(), "settled 1", "unconfirmed 2") // the new leader cannot tell who has settled 2
		a := w.shard.messages("Attach")[0].(*pb.Attach)
		unacked := []*pb.UnackedDelivery{{Seq: 2}, {Seq: 3}, {Seq: 4}, {Seq: 5}}
		if !proto.Equal(&pb.Attach{Unacked: a.Unacked}, &pb.Attach{Unacked: unacked}) || a.Credit != 5 || a.Name != "name" {
			t.Errorf("%+v", a)
		}
		o := w.shard.messages("Outcome")
		if len(o) != 1 || len(o[0].(*rpc.Outcome).Items) != 1 || o[0].(*rpc.Outcome).Items[0].Seq != 2 {
			t.Errorf("%+v", o)
		}
		w.shard.fill(100, 3)
		want(t, c.take(), "deliver 6", "deliver 7", "deliver 8")
	})
}

// A new leader learns which messages are undeliverable on the link, including from uncommitted outcomes. The list is
// bounded, and a message that is delivered again leaves it.
func TestUndeliverableHereIsHandedOver(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		l := w.startLeaders()
		s, c := w.subscribe(request())
		w.shard.fill(100, 5)
		c.allow(s, 10, false)
		c.take()
		l.links[100].limit = 0 // prevent redelivery
		s.Outcome(c.got[0].Handle, amqp.Modified{UndeliverableHere: true})
		s.Outcome(c.got[1].Handle, amqp.Modified{UndeliverableHere: true, DeliveryFailed: true})
		s.Outcome(c.got[2].Handle, amqp.Modified{DeliveryFailed: true})
		want(t, c.take(), "settled 1", "settled 2", "settled 3")
		w.shard.mu.Lock()
		l.noOutcomeAcks = true
		w.shard.mu.Unlock()
		s.Outcome(c.got[3].Handle, amqp.Modified{UndeliverableHere: true})
		synctest.Wait()
		again := func(term uint64, parked string) {
			t.Helper()
			w.shard.mu.Lock()
			w.shard.seen = nil
			w.shard.mu.Unlock()
			w.shard.lead("c", term)
			w.wait("attached", func() bool { return len(w.shard.messages("Attach")) > 0 })
			if a := w.shard.messages("Attach")[0].(*pb.Attach); fmt.Sprint(a.Parked) != parked {
				t.Errorf("parked: %v, want %s", a.Parked, parked)
			}
		}
		again(2, "[1 2 4]")
		calls := c.take()
		// settlements and deliveries are not ordered with each other
		slices.Sort(calls)
		// the fake leader ignores parked positions
		want(t, calls, "deliver 1", "deliver 2", "deliver 3", "deliver 4", "settled 4")
		again(3, "[]")
	})
}

func TestG07ParkedPositionsAreBoundedAndCharged(t *testing.T) {
	var s subscription
	var account recordAccount
	for seq := range uint64(maxParked + 32) {
		s.deliveries.parked.add(seq)
	}
	s.deliveries.parked.charge(&account)
	list := s.parkedPositions()
	if len(list) != maxParked/2+32 || list[0] != maxParked/2 || account.count.Load() != int64(len(list)/parkedPerRecord) {
		t.Errorf("got %d positions from %d on, charged as %d records", len(list), list[0], account.count.Load())
	}
	s.deliveries.parked.clear()
	s.deliveries.parked.charge(&account)
	if n := account.count.Load(); n != 0 {
		t.Errorf("%d records stay charged", n)
	}
}

// The part of a reattach that does not fit in Attach is sent before it.
func TestLargeReattachIsSplit(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		s, c := w.subscribe(request())
		w.shard.fill(100, 5)
		c.allow(s, 5, false)
		c.take()
		const parked = 2*rpc.MaxUnackedPerMessage + 7
		s.mu.Lock()
		for seq := range uint64(parked) {
			s.deliveries.parked.add(1000 + seq)
		}
		s.mu.Unlock()
		w.shard.lead("c", 2)
		w.wait("attached", func() bool { return len(w.shard.messages("Attach")) > 1 })
		a := w.shard.messages("Attach")[1].(*pb.Attach)
		before := w.shard.messages("AttachPrefix")
		held, all := len(a.Unacked), []uint64{}
		for _, m := range before {
			held += len(m.(*pb.AttachPrefix).Unacked)
			all = append(all, m.(*pb.AttachPrefix).Parked...)
		}
		all = append(all, a.Parked...)
		if len(before) != 2 || held != 5 || len(all) != parked || !slices.IsSorted(all) || len(a.Parked) > rpc.MaxUnackedPerMessage {
			t.Errorf("got %d prefix messages, %d unacknowledged, %d parked", len(before), held, len(all))
		}
	})
}

func TestG11RetryDelayIsPassedOnOrRefused(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		s, c := w.subscribe(request())
		w.shard.fill(100, 4)
		c.allow(s, 4, false)
		c.take()
		for i, annotations := range []map[amqp.Symbol]any{
			{amqp.AnnotationDeliveryDelay: uint32(1500)},
			{amqp.AnnotationDeliveryTime: time.Now().Add(time.Minute)},
			{amqp.AnnotationDeliveryTime: int64(1), "x-opt-a": "b"},
			{amqp.AnnotationDeliveryDelay: "soon"},
		} {
			s.Outcome(c.got[i].Handle, amqp.Modified{MessageAnnotations: annotations})
		}
		synctest.Wait()
		var got []string
		for _, m := range w.shard.messages("Outcome") {
			for _, i := range m.(*rpc.Outcome).Items {
				got = append(got, fmt.Sprintf("%d ms, annotated %v", i.Delay, len(i.Encoded) > 0))
			}
		}
		want(t, got, "1500 ms, annotated false", "60000 ms, annotated false", "1 ms, annotated true", "0 ms, annotated false")
		if events := fmt.Sprint(c.take()); !strings.Contains(events, string(amqp.ErrCondInvalidField)) {
			t.Errorf("the invalid delay has not ended the link: %s", events)
		}
	})
}

func TestOnlyValidOutcomesReachTheShard(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		req := request()
		req.Source.DefaultOutcome = amqp.Modified{DeliveryFailed: true}
		s, c := w.subscribe(req)
		w.shard.fill(100, 7)
		c.allow(s, 7, false)
		c.take()
		annotations := map[amqp.Symbol]any{"x-opt-a": "b"}
		for i, state := range []amqp.DeliveryState{
			amqp.Accepted{}, amqp.Released{}, amqp.Rejected{Error: &amqp.Error{Condition: "x:y"}},
			amqp.Modified{DeliveryFailed: true, UndeliverableHere: true, MessageAnnotations: annotations},
			nil, amqp.Received{}, amqp.Rejected{},
		} {
			s.Outcome(c.got[i].Handle, state)
		}
		s.Outcome(c.got[0].Handle, amqp.Released{})                // already settled
		s.Outcome(store.Handle{Seq: 99}, amqp.Accepted{})          // never delivered
		s.Outcome(store.Handle{Seq: 6, Count: 3}, amqp.Accepted{}) // another attempt
		synctest.Wait()
		var got []string
		extras := map[uint64][]byte{}
		for _, m := range w.shard.messages("Outcome") { // the batching depends on scheduling
			for _, i := range m.(*rpc.Outcome).Items {
				got = append(got, fmt.Sprintf("%d %v %d %v", i.Seq, i.State, i.Flags, len(i.Encoded) > 0))
				extras[i.Seq] = i.Encoded
			}
		}
		want(t, got, "1 accepted 0 false", "2 released 0 false", "3 rejected 0 true", "4 modified 3 true", "5 modified 5 false",
			"7 rejected 0 false")
		if state, _, err := amqp.DecodeState(extras[4]); err != nil || state.(amqp.Modified).MessageAnnotations["x-opt-a"] != "b" {
			t.Errorf("%v %v", state, err)
		}
		// The returned messages are redelivered.
		c.allow(s, 10, false)
		want(t, c.take(), "settled 1", "settled 2", "settled 3", "settled 4", "settled 5", "settled 7", "deliver 2", "deliver 4",
			"deliver 5")
		if d := c.got[8]; !d.Redelivered || d.DeliveryCount != 1 || !bytes.Equal(d.Annotations, extras[4]) || c.got[9].Annotations != nil {
			t.Errorf("%+v", d)
		}
	})
}

func TestDrainDeliversWhatIsAvailableAndUsesUpTheCredit(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		s, c := w.subscribe(request())
		c.take()
		c.allow(s, 5, true)
		want(t, c.take(), "drained")
		w.shard.fill(100, 3)
		want(t, c.take()) // a drained link has no credit
		c.allow(s, 2, true)
		want(t, c.take(), "deliver 1", "deliver 2", "drained")
		c.allow(s, 5, true)
		want(t, c.take(), "deliver 3", "drained")
		c.allow(s, 0, true)
		want(t, c.take(), "drained")
		// Without drain, Drained is not called and credit works as before.
		c.allow(s, 2, false)
		w.shard.fill(100, 3)
		want(t, c.take(), "deliver 4", "deliver 5")
		c.allow(s, 1, false)
		want(t, c.take(), "deliver 6")
	})
}

func TestDrainCompletesAfterALeaderMove(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		s, c := w.subscribe(request())
		c.take()
		w.shard.depose()
		synctest.Wait()
		c.allow(s, 5, true)
		want(t, c.take())
		w.shard.fill(100, 2)
		w.shard.lead("c", 2)
		w.wait("drained", func() bool { c.mu.Lock(); defer c.mu.Unlock(); return len(c.calls) == 3 })
		want(t, c.take(), "deliver 1", "deliver 2", "drained")
	})
}

// A duplicate from the leader neither reaches the consumer nor uses its credit.
func TestDuplicateDeliveryCostsNoCredit(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		l := w.startLeaders()
		s, c := w.subscribe(request())
		want(t, c.take(), "attached")
		c.allow(s, 2, false)
		w.shard.fill(100, 1)
		want(t, c.take(), "deliver 1")
		w.shard.mu.Lock()
		for _, p := range w.shard.cursors[100].open {
			p.out = false
		}
		w.shard.mu.Unlock()
		l.dispatch()
		want(t, c.take())
		w.shard.fill(100, 1)
		want(t, c.take(), "deliver 2")
	})
}

func TestDeliveriesInTransitWaitWhenCreditIsTakenBack(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		s, c := w.subscribe(request())
		c.take()
		w.fabric.Delay("r", "b", 50*time.Millisecond)
		w.shard.fill(100, 10)
		c.allow(s, 8, false)
		advance(60 * time.Millisecond) // the leader has sent 8
		c.allow(s, 2, false)
		advance(time.Second)
		want(t, c.take(), "deliver 1", "deliver 2")
		c.allow(s, 3, false)
		want(t, c.take(), "deliver 3", "deliver 4", "deliver 5")
		c.allow(s, 100, true)
		advance(time.Second)
		want(t, c.take(), "deliver 6", "deliver 7", "deliver 8", "deliver 9", "deliver 10", "drained")
	})
}

// A consumer that gives credit but does not read holds bounded memory and does not delay others.
func TestG07LinkMemoryIsBounded(t *testing.T) {
	run(t, Config{LinkDeliveryBytes: 20, DeliveryBytes: 100, DeliveryWindow: 100}, func(t *testing.T, w *harness) {
		w.startLeaders()
		var stuck []*consumer
		for i := range 4 {
			req := request()
			req.LinkName = fmt.Sprint(i)
			s, c := w.subscribe(req)
			c.retain = true
			stuck = append(stuck, c)
			w.shard.fill(uint64(100+i), 1000)
			c.allow(s, 1000, false)
			synctest.Wait()
		}
		req := request()
		req.LinkName = "good"
		s, good := w.subscribe(req)
		good.take()
		w.shard.fill(104, 300)
		good.allow(s, 300, false)
		advance(time.Second)
		if n := len(good.deliveries()); n != 300 {
			t.Errorf("the reading consumer got %d", n)
		}
		held := w.client.Status().DeliveryBytes
		if held < 40 || held > 50+20 {
			t.Errorf("%d bytes held", held)
		}
		// Deliveries resume when the consumer reads again.
		for range 2000 {
			list := stuck[0].deliveries()
			for _, d := range list {
				d.Buffer.Release()
			}
			synctest.Wait()
			if len(list) == 1000 {
				return
			}
		}
		t.Errorf("after release it got %d", len(stuck[0].deliveries()))
	})
}

// Any number of links that do not read hold at most the total plus one window. They are ended, and their memory goes to
// others.
func TestG07ManyLinksHoldNoMoreThanTheTotal(t *testing.T) {
	const total, window = 100, 10
	run(t, Config{LinkDeliveryBytes: 20, DeliveryBytes: total, DeliveryWindow: window}, func(t *testing.T, w *harness) {
		w.startLeaders()
		var stuck []*consumer
		for i := range 200 {
			req := request()
			req.LinkName = fmt.Sprint(i)
			s, c := w.subscribe(req)
			c.take()
			c.retain = true
			stuck = append(stuck, c)
			w.shard.fill(uint64(100+i), 10)
			c.allow(s, 10, false)
		}
		synctest.Wait()
		if held := w.client.Status().DeliveryBytes; held < total || held > total+window+2 {
			t.Errorf("%d bytes held", held)
		}
		req := request()
		req.LinkName = "good"
		s, good := w.subscribe(req)
		good.take()
		w.shard.fill(300, 300)
		good.allow(s, 300, false)
		advance(stuckTimeout / 2)
		if n := len(good.deliveries()); n != 0 {
			t.Errorf("%d deliveries while the memory is full", n)
		}
		w.wait("the reading consumer's messages", func() bool { return len(good.deliveries()) == 300 })
		ended := 0
		for _, c := range stuck {
			if calls := c.take(); c.err != nil {
				ended++
				if len(calls) < 2 || calls[len(calls)-1] != "ended amqp:resource-limit-exceeded" {
					t.Error(calls)
				}
			}
		}
		if held := w.client.Status().DeliveryBytes; ended == 0 || held > total+window+2 {
			t.Errorf("%d are ended, %d bytes held", ended, held)
		}
	})
}

// A slow reader is not ended, even while memory is scarce.
func TestG07SlowLinkIsNotEnded(t *testing.T) {
	run(t, Config{LinkDeliveryBytes: 20, DeliveryBytes: 30, DeliveryWindow: 10}, func(t *testing.T, w *harness) {
		w.startLeaders()
		s, slow := w.subscribe(request())
		slow.take()
		slow.retain = true
		w.shard.fill(100, 100)
		slow.allow(s, 100, false)
		synctest.Wait()
		if !w.client.memory.scarce() {
			t.Fatal("memory is not scarce")
		}
		for i := range 20 {
			slow.deliveries()[i].Buffer.Release()
			advance(stuckTimeout * 3 / 4)
		}
		if slow.err != nil {
			t.Error(slow.err)
		}
	})
}

func TestDetachRemovesTheSubscriptionOnlyOnANormalClose(t *testing.T) {
	keep := map[amqp.Symbol]any{PropertyOnClose: "keep"}
	for _, test := range []struct {
		name    string
		ending  store.DetachInfo
		props   map[amqp.Symbol]any
		expiry  amqp.ExpiryPolicy
		removes bool
		event   string
	}{
		{"detach", store.DetachInfo{Event: store.LinkDetach}, nil, amqp.ExpireNever, false, rpc.EventLinkDetach},
		{"close", store.DetachInfo{Closed: true, Event: store.LinkDetach}, nil, amqp.ExpireNever, true, ""},
		{"abnormal close", store.DetachInfo{Closed: true, Abnormal: true}, nil, amqp.ExpireNever, false, rpc.EventConnectionClose},
		{"close, but keep", store.DetachInfo{Closed: true}, keep, amqp.ExpireNever, false, rpc.EventConnectionClose},
		{"connection lost", store.DetachInfo{Abnormal: true, Event: store.ConnectionClose}, nil, amqp.ExpireNever, false,
			rpc.EventConnectionClose},
		{"detach, with a timeout", store.DetachInfo{Event: store.LinkDetach}, nil, amqp.ExpireSessionEnd, false, rpc.EventLinkDetach},
		{"session end, with a timeout", store.DetachInfo{Event: store.SessionEnd}, nil, amqp.ExpireSessionEnd, false, rpc.EventSessionEnd},
		{"connection lost, with a timeout", store.DetachInfo{Abnormal: true}, nil, amqp.ExpireSessionEnd, false, rpc.EventConnectionClose},
	} {
		t.Run(test.name, func(t *testing.T) {
			run(t, Config{}, func(t *testing.T, w *harness) {
				w.startLeaders()
				req := request()
				req.Properties = test.props
				req.Source.ExpiryPolicy = test.expiry
				s, c := w.subscribe(req)
				w.shard.fill(100, 2)
				c.allow(s, 1, false)
				c.take()
				done := 0
				s.Detach(test.ending, func(err *amqp.Error) {
					if done++; err != nil {
						t.Error(err)
					}
				})
				c.allow(s, 1, false) // late
				synctest.Wait()
				want(t, c.take())
				if done != 1 {
					t.Errorf("done %d times", done)
				}
				if n := len(w.shard.messages("Detach")); (n == 0) != test.removes {
					t.Errorf("got %d detaches", n)
				}
				if test.removes != (len(w.meta.removed) == 1) {
					t.Errorf("%+v", w.meta.removed)
				} else if test.removes && !proto.Equal(w.meta.removed[0], &pb.RemoveRequest{Sub: 100, Owner: "alice", Gen: 1, OnlyClosed: true}) {
					t.Errorf("%+v", w.meta.removed)
				}
				if (test.event != "") != (len(w.meta.left) == 1) {
					t.Errorf("%+v", w.meta.left)
				} else if test.event != "" && !proto.Equal(w.meta.left[0], &pb.ReportDetachRequest{Sub: 100, Gen: 1, Event: test.event}) {
					t.Errorf("%+v", w.meta.left)
				}
				if st := w.client.Status(); st.Shards[0].Links != 0 || st.DeliveryBytes != 0 {
					t.Errorf("%+v", st)
				}
				s.Detach(store.DetachInfo{}, func(*amqp.Error) { done++ })
				if done != 2 {
					t.Error("a second detach is not answered")
				}
			})
		})
	}
}

// Detach returns unsettled deliveries with a higher count, whatever the default outcome; what it has never seen goes back unseen.
func TestDetachReturnsUnsettledDeliveries(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		req := request()
		req.Source.DefaultOutcome = amqp.Accepted{}
		s, c := w.subscribe(req)
		c.take()
		w.fabric.Delay("r", "b", 50*time.Millisecond)
		w.shard.fill(100, 5)
		c.allow(s, 4, false)
		advance(60 * time.Millisecond)
		c.allow(s, 2, false) // 3 and 4 are in transit
		advance(60 * time.Millisecond)
		want(t, c.take(), "deliver 1", "deliver 2")
		accept(s, c.got[0])
		s.Detach(store.DetachInfo{Abnormal: true}, nil)
		advance(time.Second)
		cur := w.shard.cursors[100]
		if got := fmt.Sprint(cur.outcomes); got != "map[1:[accepted] 2:[modified] 3:[released] 4:[released]]" {
			t.Error(got)
		}
		if cur.open[2].count != 1 || cur.open[3].count != 0 {
			t.Error(cur.open[2], cur.open[3])
		}
	})
}

// A detach completes when earlier outcomes are committed, or after a timeout. They are still sent to the next leader
// then.
func TestOutcomesOutliveTheLink(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		s, c := w.subscribe(request())
		w.shard.fill(100, 3)
		c.allow(s, 3, false)
		c.take()
		w.shard.depose()
		synctest.Wait()
		accept(s, c.got...)
		at, done := time.Now(), make(chan time.Duration, 1)
		s.Detach(store.DetachInfo{}, func(*amqp.Error) { done <- time.Since(at) })
		if d := <-done; d != 5*time.Second {
			t.Fatalf("completed after %v with nothing committed", d)
		}
		advance(time.Minute)
		w.shard.lead("c", 2)
		w.wait("committed", func() bool { return len(w.shard.cursors[100].acked) == 3 })
		w.wait("gone", func() bool { return w.client.Status().Shards[0].Links == 0 })
	})
}

// If a client reattaches before its outcomes are committed, the old link's outcomes are sent first.
func TestOutcomesOfTheOldLinkPrecedeAReattach(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		s, c := w.subscribe(request())
		w.shard.fill(100, 3)
		c.allow(s, 3, false)
		c.take()
		w.shard.depose()
		synctest.Wait()
		accept(s, c.got[:2]...)
		s.Detach(store.DetachInfo{Abnormal: true}, nil)
		c2 := &consumer{t: t}
		s2 := w.client.Subscribe(request(), c2).(*subscription)
		advance(10 * time.Second)
		c2.allow(s2, 10, false)
		w.shard.lead("c", 2)
		w.wait("attached", func() bool { return len(c2.deliveries()) > 0 })
		want(t, c2.take(), "attached", "deliver 3")
		if len(w.shard.cursors[100].acked) != 2 {
			t.Errorf("%v", w.shard.cursors[100].acked)
		}
	})
}

func TestStolenLinkEndsAndCannotRemoveTheSubscription(t *testing.T) {
	for _, notice := range []bool{false, true} {
		t.Run(fmt.Sprintf("notice=%v", notice), func(t *testing.T) {
			run(t, Config{}, func(t *testing.T, w *harness) {
				w.startLeaders()
				w.wait("a lease", func() bool { return w.client.lease.currentMode() == leased })
				s, c := w.subscribe(request())
				w.shard.fill(100, 2)
				c.allow(s, 1, false)
				c.take()
				if notice {
					w.meta.set(func() {
						w.meta.sessions[0].Send(&pb.LinkEnded{Sub: 100, Gen: 1, Condition: "amqp:link:stolen", Description: "elsewhere"})
						w.meta.sessions[0].Flush()
					})
				} else {
					_, c2 := w.subscribe(request())
					want(t, c2.take(), "attached")
				}
				want(t, c.take(), "ended amqp:link:stolen")
				s.Outcome(c.got[0].Handle, amqp.Accepted{}) // late
				c.allow(s, 5, false)
				done := false
				s.Detach(store.DetachInfo{Closed: true}, func(*amqp.Error) { done = true })
				advance(time.Second)
				if !done || len(w.meta.removed) != 0 {
					t.Error(done, w.meta.removed)
				}
				want(t, c.take())
				if notice {
					if st := w.client.Status(); st.Shards[0].Links != 0 || st.DeliveryBytes != 0 {
						t.Errorf("%+v", st)
					}
				}
			})
		})
	}
}

func TestFailedDeleteReportsDetach(t *testing.T) {
	for _, opened := range []bool{true, false} {
		t.Run(fmt.Sprintf("opened=%v", opened), func(t *testing.T) {
			run(t, Config{}, func(t *testing.T, w *harness) {
				w.startLeaders()
				w.meta.set(func() { w.meta.holdOpens, w.meta.deleteErr = !opened, rpc.Errorf("amqp:internal-error", "no quorum") })
				s := w.client.Subscribe(request(), &consumer{t: t})
				advance(time.Second)
				var failed *amqp.Error
				s.Detach(store.DetachInfo{Closed: true, Event: store.LinkDetach}, func(err *amqp.Error) { failed = err })
				w.meta.set(func() { w.meta.holdOpens = false })
				advance(10 * time.Second)
				if failed == nil {
					t.Error("the detach reported a successful deletion")
				}
				if want := (&pb.ReportDetachRequest{Sub: 100, Gen: 1, Event: rpc.EventLinkDetach}); len(w.meta.left) != 1 ||
					!proto.Equal(w.meta.left[0], want) {
					t.Errorf("got detach reports %+v", w.meta.left)
				}
			})
		})
	}
}

func TestLinkEndsWhenAnOperatorRemovesItsSubscription(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		l := w.startLeaders()
		_, c := w.subscribe(request())
		c.take()
		w.shard.mu.Lock()
		l.session.Send(&pb.LinkEnded{Sub: 100, Gen: 1, Condition: "amqp:resource-deleted", Description: "by the operator"})
		l.session.Flush()
		w.shard.mu.Unlock()
		want(t, c.take(), "ended amqp:resource-deleted")
	})
}

func TestRefusalByTheShardReachesTheConsumer(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		w.shard.cursor(100).gen = 5
		_, c := w.subscribe(request())
		want(t, c.take(), "refused amqp:link:stolen")
	})
}

func TestG16TakeoverIsConfirmedOnlyWhileTheClientIsThere(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		w.meta.openErr = &rpc.Error{Condition: string(amqp.ErrCondResourceLocked), Info: map[string]string{rpc.InfoDisplaces: "100/1"}}
		req := request()
		checks := 0
		req.HasLeft = func() bool {
			checks++
			return checks > 1
		}
		_, c := w.subscribe(req)
		want(t, c.take(), "refused amqp:resource-locked")
		if opened := w.meta.opened; len(opened) != 2 || opened[1].MayDisplace != "100/1" {
			t.Errorf("got the requests %v, want one repetition", opened)
		}
	})
}

func TestLookupAttachesOnlyToAnExistingPermittedSubscription(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		req := request()
		req.Lookup = true
		_, c := w.subscribe(req)
		want(t, c.take(), "refused amqp:not-found")

		s, _ := w.subscribe(request())
		s.Detach(store.DetachInfo{}, nil)
		forbidden := req
		forbidden.CheckAddress = func(string) error { return errors.New("no permission") }
		s, c = w.subscribe(forbidden)
		want(t, c.take(), "refused amqp:unauthorized-access")
		s.Detach(store.DetachInfo{Closed: true}, func(*amqp.Error) {}) // removes nothing

		s, c = w.subscribe(req)
		want(t, c.take(), "attached")
		if c.info.Source.Address != "a" || c.info.Source.ExpiryPolicy != "never" {
			t.Errorf("%+v", c.info)
		}
		c.allow(s, 5, false)
		done := false
		s.Detach(store.DetachInfo{Closed: true}, func(err *amqp.Error) { done = err == nil })
		synctest.Wait()
		if !done || len(w.meta.removed) != 1 || !proto.Equal(w.meta.removed[0], &pb.RemoveRequest{Sub: 100, Owner: "alice"}) {
			t.Error(done, w.meta.removed)
		}
	})
}

func TestDetachWhileOpeningNeverAttachesAndRemovesIfClosed(t *testing.T) {
	for _, closed := range []bool{false, true} {
		t.Run(fmt.Sprintf("closed=%v", closed), func(t *testing.T) {
			run(t, Config{}, func(t *testing.T, w *harness) {
				w.startLeaders()
				w.meta.holdOpens = true
				c := &consumer{t: t}
				s := w.client.Subscribe(request(), c).(*subscription)
				advance(time.Second)
				done := false
				s.Detach(store.DetachInfo{Closed: closed}, func(err *amqp.Error) { done = true })
				if done == closed {
					t.Errorf("completed immediately: %v", done)
				}
				w.meta.set(func() { w.meta.holdOpens = false })
				advance(10 * time.Second)
				if !done || len(w.meta.removed) > 0 != closed {
					t.Error(done, w.meta.removed)
				}
				want(t, c.take())
				if n := len(w.shard.messages("Attach")); n != 0 {
					t.Errorf("%d attaches", n)
				}
			})
		})
	}
}

// The client of such a link has attached elsewhere by the time the quorum returns, and a late request would steal its subscription.
func TestG16LinkThatLeavesDuringAPartitionIsNotOpenedLater(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.startLeaders()
		w.meta.depose()
		w.wait("the partition", func() bool { return w.client.lease.currentMode() == partitioned })
		s := w.client.Subscribe(request(), &consumer{t: t})
		advance(time.Second)
		s.Detach(store.DetachInfo{Abnormal: true, Event: store.SessionEnd}, nil)

		w.meta.lead("b", 2)
		advance(10 * time.Second)
		if len(w.meta.opened) > 0 {
			t.Errorf("meta has got %v", w.meta.opened)
		}
	})
}

// Messages for another generation or an ended link are ignored.
func TestLateMessagesAreDropped(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		l := w.startLeaders()
		s, c := w.subscribe(request())
		c.allow(s, 5, false)
		c.take()
		w.shard.mu.Lock()
		for _, m := range []rpc.Message{
			&rpc.Deliver{Sub: 100, Gen: 7, Seq: 1}, &rpc.Deliver{Sub: 7, Gen: 1, Seq: 1}, &pb.LinkEnded{Sub: 100, Gen: 0, Condition: "x"},
			&rpc.OutcomeAck{Sub: 100, Gen: 1, Items: []rpc.DeliveryID{{Seq: 3}}}, &pb.Detached{Sub: 100, Gen: 1},
		} {
			l.session.Send(m)
		}
		l.session.Flush()
		w.shard.mu.Unlock()
		want(t, c.take())
		w.shard.fill(100, 1)
		want(t, c.take(), "deliver 1")
		w.shard.mu.Lock()
		l.session.Send(&rpc.Deliver{Sub: 100, Gen: 1, Seq: 1}) // a duplicate
		l.session.Flush()
		w.shard.mu.Unlock()
		want(t, c.take())
	})
}

func TestGapIsDelivered(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		l := w.startLeaders()
		s, c := w.subscribe(request())
		c.allow(s, 5, false)
		c.take()
		w.shard.mu.Lock()
		l.session.Send(&rpc.Deliver{Sub: 100, Gen: 1, Seq: 9, Address: "a", Gap: &model.Gap{Version: 77, Messages: 8,
			Causes: [model.NumCauses]uint64{model.CauseMaxAge: 8}, Ranges: []model.GapRange{{From: 1, Through: 8, Messages: 8,
				Version: 77, Cause: model.CauseMaxAge}}}})
		l.session.Flush()
		w.shard.mu.Unlock()
		want(t, c.take(), "deliver 9")
		if g := c.got[0].Gap; g == nil || g.Messages != 8 || g.Causes[model.CauseMaxAge] != 8 || len(g.Ranges) != 1 ||
			g.Address != "a" || g.Shard != 1 {
			t.Errorf("%+v", g)
		}
		w.shard.lead("c", 2)
		w.wait("attached", func() bool { return len(w.shard.messages("Attach")) > 1 })
		if u := w.shard.messages("Attach")[1].(*pb.Attach).Unacked[0]; u.GapVersion != 77 {
			t.Errorf("the new leader is told %+v", u)
		}
	})
}

func TestLeaderLearnsOfTheCreditThatMemoryDefers(t *testing.T) {
	run(t, Config{LinkDeliveryBytes: 4 * initialAvgSize}, func(t *testing.T, w *harness) {
		w.startLeaders()
		s, c := w.subscribe(request())
		lastDefers := func(want uint64) func() bool {
			return func() bool {
				credits := w.shard.messages("Credit")
				return len(credits) > 0 && credits[len(credits)-1].(*pb.Credit).Deferred == want
			}
		}
		c.allow(s, 10, false)
		w.wait("the credit that does not fit", lastDefers(6))
		c.allow(s, 20, false)
		w.wait("more of it", lastDefers(16))
		c.allow(s, 20, true)
		w.wait("its end after a drain", lastDefers(0))
	})
}
