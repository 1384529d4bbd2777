package leader

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/leader/alarm"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// span returns the numbers from a through b.
func span(a, b uint64) (list []uint64) {
	for ; a <= b; a++ {
		list = append(list, a)
	}
	return list
}

func (ts *testShard) wantPending(sub uint64, want []uint64) {
	ts.t.Helper()
	if got := ts.pending(sub); !slices.Equal(got, want) {
		ts.t.Fatalf("subscription %d has backlog %v, want %v", sub, got, want)
	}
}

// dropCauses formats a subscription's dropped messages by cause.
func (ts *testShard) dropCauses(sub uint64) string {
	var out []string
	for cause, t := range ts.cursor(sub).Causes {
		if t.Messages > 0 {
			out = append(out, fmt.Sprintf("%s:%d", model.Cause(cause), t.Messages))
		}
	}
	return strings.Join(out, " ")
}

func TestG06MaxAgeDropsMessagesOnTimeWithoutTraffic(t *testing.T) {
	for _, cacheBytes := range []int64{16 << 20, 1} {
		withShard(t, func(c *Config) { c.CacheBytes = cacheBytes }, func(t *testing.T, ts *testShard) {
			sub := ts.subscribe("news", model.Limits{MaxAgeMS: 10_000})
			never := ts.subscribe("news", model.Limits{})
			p := ts.connect("r1", 1)
			p.publishN("news", bodySet{count: 100, size: 10})
			time.Sleep(4 * time.Second)
			p.publishN("news", bodySet{count: 100, size: 10})
			time.Sleep(5900 * time.Millisecond)
			ts.wait()
			ts.wantPending(sub, span(1, 200))
			time.Sleep(200 * time.Millisecond) // no publish or consumer triggers the drop
			ts.wait()
			ts.wantPending(sub, span(101, 200))
			time.Sleep(4 * time.Second)
			ts.wait()
			ts.wantPending(sub, nil)
			ts.wantPending(never, span(1, 200))
			if got := ts.dropCauses(sub); got != "max-age:200" {
				t.Fatalf("unexpected drops: %s", got)
			}
			entries := ts.raft.count()
			time.Sleep(time.Hour)
			ts.wait()
			if n := ts.raft.count() - entries; n > 1 { // an idle stream may be deleted
				t.Fatalf("got %d commands while idle", n)
			}
		})
	}
}

// A feed refuses until the backlog has fallen to 90% of the limit.
func TestFullFeedRefusesUntilTheLowMark(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 100, MaxInFlight: 100, Overflow: model.OverflowReject})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 100})
		p.publishN("news", bodySet{count: 120, size: 2})
		d := c.deliveries()
		c.accept(onLink{sub: sub, gen: 1}, d[:9]...)
		p.receive()
		p.publishN("news", bodySet{count: 1, size: 2})
		p.want("ack through 121 refused 121(limit s1 91/100)")
		c.accept(onLink{sub: sub, gen: 1}, d[9])
		p.publishN("news", bodySet{count: 11, size: 2})
		p.want("addresses cleared news", "ack through 132 refused 132(limit s1 100/100)", "addresses refusing news(s1 100/100)")
		// A message that alone exceeds max-bytes does not make the feed refuse others.
		one := ts.subscribe("big", model.Limits{MaxBytes: 1000, Overflow: model.OverflowReject})
		p.receive()
		p.publishN("big", bodySet{count: 1, size: 2000})
		p.publishN("big", bodySet{count: 1, size: 100})
		p.want("ack through 133 refused 133(size s2 2064/1000)", "ack through 134")
		// Removing the last subscription ends the refusal.
		p.publishN("big", bodySet{count: 10, size: 100})
		p.receive()
		ts.unsubscribe(one)
		p.want("addresses cleared big")
	})
}

// A new leader refuses down to the low mark if the subscription had reached its limit, and not at all if it had not.
func TestRefusalSurvivesFailover(t *testing.T) {
	for name, limits := range map[string]model.Limits{
		"messages": {MaxMessages: 100, Overflow: model.OverflowReject},
		"bytes":    {MaxBytes: 100 * shard.MessageBytes(10), Overflow: model.OverflowReject}} {
		for _, x := range []struct {
			name             string
			published, taken int // taken are acknowledged before the leader changes
			refuses          bool
		}{
			{"is 100", 101, 0, true},
			{"was 100, is 95", 101, 5, true},
			{"was 100, is 90", 101, 10, false},
			{"is 95, and never was 100", 95, 0, false},
		} {
			t.Run(name+": "+x.name, func(t *testing.T) {
				withShard(t, nil, func(t *testing.T, ts *testShard) {
					sub := ts.subscribe("news", limits)
					p, c := ts.connect("r1", 1), ts.connect("r2", 1)
					c.attach(attachment{sub: sub, gen: 1, credit: 20})
					p.publishN("news", bodySet{count: x.published, size: 10})
					time.Sleep(2 * alarm.Interval)
					d := c.deliveries()
					c.accept(onLink{sub: sub, gen: 1}, d[:x.taken]...)
					ts.restart()
					p, c = ts.reconnect(p), ts.reconnect(c)
					if got := p.receive(); strings.Contains(got, "refusing news") != x.refuses {
						t.Fatalf("unexpected welcome:\n%s", got)
					}
					c.attach(attachment{sub: sub, gen: 1, credit: 0}, unackedOf(d[x.taken:]...)...)
					if x.refuses {
						c.accept(onLink{sub: sub, gen: 1}, d[x.taken:9]...)
						p.publishN("news", bodySet{count: 1, size: 10})
						if got := p.receive(); !strings.Contains(got, "refused 102(limit") {
							t.Fatalf("at 91 of 100:\n%s", got)
						}
						c.accept(onLink{sub: sub, gen: 1}, d[9])
					}
					p.publishN("news", bodySet{count: 1, size: 10})
					if got := p.receive(); strings.Contains(got, "cleared news") != x.refuses || strings.Contains(got, "refused") {
						t.Fatalf("at the low mark:\n%s", got)
					}
				})
			})
		}
	}
}

// A new leader enforces limits that the previous one left exceeded.
func TestG06NewLeaderRechecks(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p := ts.connect("r1", 1)
		p.publishN("news", bodySet{count: 100, size: 10})
		ts.depose()
		// The leader changes the limits and fails before it drops anything.
		ts.apply(shard.Command{SetLimits: []shard.SetLimits{{Sub: sub, Limits: model.Limits{MaxMessages: 10}}}})
		ts.elect()
		ts.wantPending(sub, span(91, 100))
		if got := ts.dropCauses(sub); got != "max-messages:90" {
			t.Fatalf("unexpected drops: %s", got)
		}
		p = ts.reconnect(p)
		p.publishN("news", bodySet{count: 1, size: 10})
		ts.wantPending(sub, span(92, 101))
	})
}

// Messages that are dropped while a reattaching link is being reconciled count as possibly processed.
func TestDropsDuringAReattachCountAsInFlight(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxBytes: 10 * shard.MessageBytes(10)})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 3})
		p.publishN("news", bodySet{count: 10, size: 10})
		d := wantSeqs(t, c, "1 2 3")
		ts.restart()
		c = ts.reconnect(c)
		c.receive()
		c.send(&pb.Attach{Sub: sub, Gen: 1, Credit: 0, Unacked: unackedOf(d...)}, &rpc.PublishBatch{Items: []rpc.PublishItem{
			{StreamSeq: 1, Address: "news", Payload: []byte("11")}, {StreamSeq: 2, Address: "news", Payload: []byte("12")}}})
		if got := ts.dropCauses(sub); got != "limit-in-flight:2" {
			t.Fatalf("unexpected drops: %s", got)
		}
		// Once it is reconciled, its deliveries are dropped last.
		p = ts.reconnect(p)
		p.publishN("news", bodySet{count: 2, size: 10})
		ts.wantPending(sub, append(span(3, 3), span(6, 14)...))
		if got := ts.dropCauses(sub); got != "max-bytes:2 limit-in-flight:2" {
			t.Fatalf("unexpected drops: %s", got)
		}
	})
}

// apply applies a command behind the leader's back.
func (ts *testShard) apply(c shard.Command) {
	ts.t.Helper()
	ts.raft.mu.Lock()
	ts.raft.applyLocked(proposal{c.Encode(nil), func(any, error) {}})
	ts.raft.mu.Unlock()
}

// A gap has a bounded number of ranges, which add up to its messages.
func TestGapListsRanges(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxAgeMS: 1000, MaxInFlight: 100})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 100})
		p.publishN("news", bodySet{count: 80, size: 10})
		for i, d := range c.deliveries() {
			if i%2 == 0 {
				c.accept(onLink{sub: sub, gen: 1}, d)
			}
		}
		time.Sleep(2 * time.Second)
		c.deliveries()
		p.publish("news", "z")
		d := c.deliveries()
		if len(d) != 1 || d[0].Gap == nil || len(d[0].Gap.Ranges) > model.MaxGapRanges || len(d[0].Gap.Ranges) == 0 {
			t.Fatalf("unexpected deliveries %+v", d)
		}
		sum := uint64(0)
		for _, x := range d[0].Gap.Ranges {
			sum += x.Messages
		}
		if sum != d[0].Gap.Messages || sum != ts.cursor(sub).Dropped.Messages {
			t.Fatalf("the gap's ranges have %d messages and the gap %d, want %d", sum, d[0].Gap.Messages, ts.cursor(sub).Dropped.Messages)
		}
	})
}

var seeds = flag.Int("seeds", 4, "number of seeds for each randomized test")

// Random publishes, outcomes, and changes of limits and leaders. After each step every backlog must obey its limits and
// its overflow.
func TestG06BacklogsObeyTheirLimitsInRandomRuns(t *testing.T) {
	testenv.Slow(t)
	for seed := range testenv.Seeds(*seeds) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			cacheBytes := int64(16 << 20)
			if seed%2 == 1 {
				cacheBytes = 4000
			}
			withShard(t, func(c *Config) { c.CacheBytes = cacheBytes }, func(t *testing.T, ts *testShard) { runRandomLimits(t, ts, seed, nil) })
		})
	}
}

// runRandomLimits also uses keys and last-value, unless keys is nil.
func runRandomLimits(t *testing.T, ts *testShard, seed uint64, keys *keyModel) {
	rnd := rand.New(rand.NewPCG(seed, 7))
	p, c := ts.connect("r1", 1), ts.connect("r2", 1)
	type sub struct {
		id, gen uint64
		limits  model.Limits
		holds   map[uint64]rpc.Deliver
		credit  uint64
		bytes   uint64 // of the backlog after the previous step
		lost    uint64 // dropped for max-messages and max-bytes
	}
	limits := func() model.Limits {
		l := model.Limits{MaxInFlight: uint64(1 + rnd.IntN(20))}
		if rnd.IntN(2) == 0 {
			l.MaxMessages = uint64(1 + rnd.IntN(50))
		}
		if rnd.IntN(2) == 0 {
			l.MaxBytes = uint64(100 + rnd.IntN(5000))
		}
		if rnd.IntN(3) == 0 {
			l.MaxAgeMS = uint64(500 + rnd.IntN(5000))
		}
		switch k := rnd.IntN(20); {
		case k < 5:
			l.Overflow = model.OverflowDropNewest
		case k < 10:
			l.Overflow = model.OverflowSuspend
		case k < 11: // rare, because it blocks the other subscriptions too
			l.Overflow = model.OverflowReject
		}
		if keys != nil && rnd.IntN(4) > 0 {
			l.LastValue = model.On
			l.KeepDroppedMS = 1e6
			l.KeepDroppedBytes = 1000
		}
		return l
	}
	var subs []*sub
	for range 6 {
		l := limits()
		subs = append(subs, &sub{id: ts.subscribe("news", l), limits: l, holds: map[uint64]rpc.Deliver{}})
	}
	take := func() {
		for _, d := range c.deliveries() {
			s := subs[d.Sub-1]
			if d.Gen != s.gen {
				continue
			}
			if _, twice := s.holds[d.Seq]; twice {
				t.Fatalf("message %d was delivered to subscription %d while it was unacknowledged", d.Seq, s.id)
			}
			keys.checkDelivery(d)
			s.holds[d.Seq] = d
			s.credit--
		}
	}
	for range 300 {
		s := subs[rnd.IntN(len(subs))]
		before := map[uint64][]uint64{}
		for _, s := range subs {
			before[s.id] = ts.pending(s.id)
		}
		published, changed := false, uint64(0)
		switch k := rnd.IntN(21); {
		case k < 8 && keys != nil:
			keys.publish(p, rnd)
			published = true
		case k < 8:
			p.publishN("news", bodySet{count: 1 + rnd.IntN(30), size: rnd.IntN(300)})
			published = true
		case k < 10:
			s.gen++
			s.holds = map[uint64]rpc.Deliver{}
			s.credit = uint64(rnd.IntN(60))
			c.attach(attachment{sub: s.id, gen: s.gen, credit: s.credit})
		case k < 15:
			take()
			for seq, d := range s.holds {
				if rnd.IntN(3) == 0 {
					continue
				}
				state := rpc.OutcomeState(1 + rnd.IntN(4))
				c.outcome(onLink{sub: s.id, gen: s.gen}, state, uint8(rnd.IntN(2)), d)
				delete(s.holds, seq)
			}
			take()
		case k < 16:
			s.limits = limits()
			ts.setLimits(s.id, s.limits)
			changed = s.id
		case k < 18:
			time.Sleep(time.Duration(rnd.IntN(2000)) * time.Millisecond)
		case k < 19:
			take()
			ts.restart()
			p, c = ts.reconnect(p), ts.reconnect(c)
			for _, s := range subs {
				if s.gen > 0 {
					var list []rpc.Deliver
					for _, d := range s.holds {
						list = append(list, d)
					}
					s.credit = uint64(rnd.IntN(60))
					c.attach(attachment{sub: s.id, gen: s.gen, credit: s.credit}, unackedOf(list...)...)
				}
			}
		case k < 20:
			ts.request(&pb.UpdateCursorsRequest{Resume: []uint64{s.id}}, nil)
			keys.redeliver(s.id)
		default:
			if s.gen > 0 {
				take()
				c.send(&pb.Detach{Sub: s.id, Gen: s.gen})
				s.gen++
				s.holds = map[uint64]rpc.Deliver{}
				s.credit = 5
				c.attach(attachment{sub: s.id, gen: s.gen, credit: s.credit})
			}
		}
		if !published {
			time.Sleep(loop.TickInterval) // returned messages count again by the next tick
		}
		ts.wait()
		take()
		if err := ts.machine.Check(); err != nil {
			t.Fatal(err)
		}
		for _, s := range subs {
			cur := ts.cursor(s.id)
			pending := ts.pending(s.id)
			keys.checkBacklog(&cur, pending, s.holds)
			had := before[s.id]
			hasGrown := len(pending) > 0 && !slices.Contains(had, pending[len(pending)-1])
			if s.limits.LastValue == model.On {
				// An update may replace any old message, even in a backlog that is above a lowered limit.
				hasGrown = len(pending) > len(had) || (s.limits.MaxBytes > 0 && cur.Backlog.Bytes > max(s.bytes, s.limits.MaxBytes))
				before[s.id] = keys.withoutReplaced(had, pending)
			}
			s.bytes = cur.Backlog.Bytes
			var inFlight, exempt uint64
			for _, seq := range pending {
				if _, found := s.holds[seq]; found {
					inFlight++
				}
			}
			if s.limits.Overflow != model.OverflowReject {
				exempt = max(inFlight, min(inFlight+s.credit, s.limits.MaxInFlight))
			}
			above := (s.limits.MaxMessages > 0 && cur.Backlog.Messages > s.limits.MaxMessages+exempt) ||
				(s.limits.MaxBytes > 0 && cur.Backlog.Bytes > s.limits.MaxBytes)
			if above && (s.limits.Overflow != model.OverflowReject || hasGrown) {
				t.Fatalf("subscription %d has backlog %v, above its limits %+v", s.id, cur.Backlog, s.limits)
			}
			if oldest := s.limits.Overflow == model.OverflowDropOldest || s.limits.Overflow == model.OverflowUnset; published &&
				!oldest && s.limits.MaxAgeMS == 0 && !hasPrefix(pending, before[s.id]) {
				t.Fatalf("subscription %d had %v and has %v, but its overflow must retain old messages", s.id, before[s.id], pending)
			}
			lost := cur.Causes[model.CauseMaxMessages].Messages + cur.Causes[model.CauseMaxBytes].Messages
			if s.limits.Overflow == model.OverflowReject && lost > s.lost && changed != s.id {
				t.Fatalf("subscription %d dropped %d messages although its overflow is reject", s.id, lost-s.lost)
			}
			s.lost = lost
			if uint64(len(pending)) != cur.Backlog.Messages {
				t.Fatalf("subscription %d has %d messages, but its totals say %d", s.id, len(pending), cur.Backlog.Messages)
			}
			if inFlight > 20 { // the highest max-in-flight that the test sets
				t.Fatalf("subscription %d has %d in flight", s.id, inFlight)
			}
		}
	}
	// Every remaining message must be deliverable.
	for _, s := range subs {
		s.gen++
		ts.setLimits(s.id, model.Limits{MaxInFlight: 50})
		c.attach(attachment{sub: s.id, gen: s.gen, credit: 1 << 40})
		got := map[uint64]bool{}
		for range 1000 {
			want := ts.pending(s.id)
			if len(want) == 0 {
				break
			}
			list := c.deliveries()
			for _, d := range list {
				if d.Sub == s.id && d.Gen == s.gen {
					got[d.Seq] = true
					c.accept(onLink{sub: s.id, gen: s.gen}, d)
				}
			}
		}
		if left := ts.pending(s.id); len(left) > 0 {
			t.Fatalf("subscription %d still has %v: %+v", s.id, left, ts.stats(s.id))
		}
	}
}

func hasPrefix(list, prefix []uint64) bool {
	return len(list) >= len(prefix) && slices.Equal(list[:len(prefix)], prefix)
}

// A change of limits is answered only after the backlog has been brought down to them.
func TestLimitsHoldWhenUpdateReturns(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		a := ts.connect("a", 1)
		a.publishN("news", bodySet{count: 100, size: 10})
		ts.wait()
		req := &pb.UpdateCursorsRequest{Limits: []*pb.CursorLimits{{Sub: sub, Limits: model.Limits{MaxMessages: 10}.Encode()}}}
		left := uint64(0)
		ts.leader.Handle("op", req, func(proto.Message, error) { left = ts.cursor(sub).Backlog.Messages })
		ts.wait()
		if left != 10 {
			t.Errorf("got backlog %d at the time of the response, want 10", left)
		}
	})
}

func TestG06CreditOfAPausedSubscriptionExemptsNothing(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 2})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 100})
		p.publishN("news", bodySet{count: 1, size: 10})
		ts.request(&pb.PauseRequest{Sub: sub, For: rpc.UntilResumed}, nil)
		p.publishN("news", bodySet{count: 9, size: 10})
		ts.wantPending(sub, []uint64{1, 9, 10})
	})
}

func TestG06DeferredCreditExemptsMessagesButSendsNone(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 1})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 2})
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 2, Deferred: 5})
		p.publishN("news", bodySet{count: 10, size: 10})
		wantSeqs(t, c, "3 4")
		ts.wantPending(sub, span(3, 10))
	})
}
