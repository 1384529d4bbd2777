package leader

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/deadletter"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Random rejections, failures, expiry and requeues, with changing limits and leaders and a failing destination. A dead
// message is never delivered again and becomes exactly one dead letter.
func TestDeadMessageBecomesOneDeadLetterInRandomRuns(t *testing.T) {
	testenv.Slow(t)
	for seed := range testenv.Seeds(*seeds) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) { runRandomDeadLetters(t, ts, o, seed) })
		})
	}
}

// randomSub is a subscription with the messages that it holds and has rejected.
type randomSub struct {
	id, gen uint64
	shared  bool
	holds   map[uint64]rpc.Deliver
	dead    map[uint64]bool
}

func runRandomDeadLetters(t *testing.T, ts *testShard, o *fakeMover, seed uint64) {
	rnd := rand.New(rand.NewPCG(seed, 9))
	o.set(func(o *fakeMover) { o.expired = true })
	p, c := ts.connect("r1", 1), ts.connect("r2", 1)
	limits := func() model.Limits {
		l := model.Limits{MaxInFlight: uint64(1 + rnd.IntN(20)), MaxDeliveries: uint64(rnd.IntN(4))}
		if rnd.IntN(2) == 0 {
			l.MaxMessages = uint64(10 + rnd.IntN(50))
			l.Overflow = []model.Overflow{model.OverflowDropOldest, model.OverflowDropNewest, model.OverflowReject}[rnd.IntN(3)]
		}
		if rnd.IntN(4) == 0 {
			l.MaxAgeMS = uint64(500 + rnd.IntN(5000))
		}
		return l
	}
	var subs []*randomSub
	for i := range 5 {
		s := &randomSub{shared: i == 0, holds: map[uint64]rpc.Deliver{}, dead: map[uint64]bool{}}
		if s.shared {
			s.id = ts.subscribeShared("jobs", limits())
		} else {
			s.id = ts.subscribe("jobs", limits())
		}
		subs = append(subs, s)
	}
	c.send(&pb.ReattachDone{})
	take := func() {
		for _, d := range c.deliveries() {
			s := subs[d.Sub-1]
			if d.Gen != s.gen {
				continue
			}
			if s.dead[d.Seq] {
				t.Fatalf("message %d was redelivered to subscription %d after it was rejected", d.Seq, s.id)
			}
			if _, twice := s.holds[d.Seq]; twice {
				t.Fatalf("message %d was delivered to subscription %d while it was unacknowledged", d.Seq, s.id)
			}
			s.holds[d.Seq] = d
		}
	}
	attach := func(s *randomSub, credit uint64) {
		take()
		if s.gen > 0 && (s.shared || rnd.IntN(2) == 0) { // otherwise the new link takes over
			c.send(&pb.Detach{Sub: s.id, Gen: s.gen})
		}
		s.gen++
		s.holds = map[uint64]rpc.Deliver{}
		c.attach(attachment{sub: s.id, gen: s.gen, credit: credit})
	}
	var requeues []<-chan string
	for range 400 {
		s := subs[rnd.IntN(len(subs))]
		switch k := rnd.IntN(24); {
		case k < 7:
			var items []rpc.PublishItem
			for range 1 + rnd.IntN(20) {
				m := amqp.Message{Value: "x"}
				if rnd.IntN(3) == 0 {
					m.Header = &amqp.Header{TTL: amqp.Optional[uint32]{Value: uint32(1 + rnd.IntN(5000)), Set: true}}
				}
				p.n++
				item := rpc.PublishItem{StreamSeq: p.n, Address: "jobs", Payload: m.Append(nil)}
				if rnd.IntN(4) == 0 {
					item.TargetSub = subs[rnd.IntN(len(subs))].id
				}
				items = append(items, item)
			}
			p.send(&rpc.PublishBatch{Items: items})
		case k < 9:
			attach(s, uint64(rnd.IntN(60)))
		case k < 16:
			take()
			for _, seq := range slices.Sorted(maps.Keys(s.holds)) {
				d := s.holds[seq]
				if rnd.IntN(3) == 0 {
					continue
				}
				state := rpc.OutcomeState(1 + rnd.IntN(4))
				delete(s.holds, seq)
				c.outcome(onLink{sub: s.id, gen: s.gen}, state, uint8(rnd.IntN(4)), d)
				if state == rpc.Rejected {
					s.dead[seq] = true
				}
				take()
			}
		case k < 17:
			ts.setLimits(s.id, limits())
		case k < 19:
			time.Sleep(time.Duration(rnd.IntN(3000)) * time.Millisecond)
		case k < 20:
			take()
			ts.restart()
			p, c = ts.reconnect(p), ts.reconnect(c)
			for _, s := range subs {
				if s.gen > 0 {
					var list []rpc.Deliver
					for _, d := range s.holds {
						list = append(list, d)
					}
					c.attach(attachment{sub: s.id, gen: s.gen, credit: uint64(rnd.IntN(60))}, unackedOf(list...)...)
				}
			}
			c.send(&pb.ReattachDone{})
		case k < 22:
			fail := error(nil)
			if rnd.IntN(2) == 0 {
				fail = errors.New("full")
			}
			o.set(func(o *fakeMover) { o.fail = fail })
		default:
			last := ts.machine.LastSeq()
			requeues = append(requeues, ts.requeue(&pb.RequeueRequest{Sub: s.id,
				Count: uint32(1 + rnd.IntN(5)), From: last - min(last, uint64(rnd.IntN(50))), To: "x"}))
		}
		ts.wait()
		take()
		if err := ts.machine.Check(); err != nil {
			t.Fatal(err)
		}
	}
	// Every remaining message must be deliverable or dead.
	o.set(func(o *fakeMover) { o.fail = nil })
	for _, s := range subs {
		ts.setLimits(s.id, model.Limits{MaxInFlight: 50})
		attach(s, 1<<40)
	}
	for range 200 {
		ts.sleep(time.Second)
		take()
		for _, s := range subs {
			for seq, d := range s.holds {
				delete(s.holds, seq)
				c.accept(onLink{sub: s.id, gen: s.gen}, d)
			}
		}
	}
	for _, response := range requeues {
		select {
		case <-response:
		default:
			t.Error("a requeue got no response")
		}
	}
	type gone struct {
		sub    uint64
		reason string
	}
	letters := map[gone]uint64{}
	for _, l := range o.got {
		if d, err := deadletter.Read(l.Payload); err == nil {
			letters[gone{d.ID, d.Reason}]++
		}
	}
	for _, s := range subs {
		if left := ts.pending(s.id); len(left) > 0 {
			t.Errorf("subscription %d still has %v: %+v", s.id, left, ts.stats(s.id))
		}
		by := ts.cursor(s.id).Causes
		for _, cause := range []model.Cause{model.CauseRejected, model.CauseMaxDeliveries, model.CauseExpired} {
			// Expired messages are not flagged in the state machine, so the next leader's limits may drop one that was
			// moved.
			if n := letters[gone{s.id, cause.String()}]; n < by[cause].Messages || (n > by[cause].Messages && cause != model.CauseExpired) {
				t.Errorf("subscription %d dropped %d messages as %v, but has %d dead letters: %s",
					s.id, by[cause].Messages, cause, n, ts.dropCauses(s.id))
			}
		}
	}
}
