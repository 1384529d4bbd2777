package leader

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

var lastValue = model.Limits{LastValue: model.On}

// keyed returns an encoded message with a last-value key. Key 0 stands for none.
func keyed(key uint64, size int) string {
	m := amqp.Message{Value: strings.Repeat("x", size)}
	if key != 0 {
		m.ApplicationProperties = amqp.Map{{Key: "last_value_key", Value: key}}
	}
	return string(m.Append(nil))
}

func (a *fakeClient) publishKeys(keys ...uint64) {
	for chunk := range slices.Chunk(keys, 100) {
		var bodies []string
		for _, key := range chunk {
			bodies = append(bodies, keyed(key, 1))
		}
		a.publish("news", bodies...)
	}
}

func TestG06LastValueObeysTheLimitsInRandomRuns(t *testing.T) {
	for seed := range testenv.Seeds(*seeds) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			withShard(t, nil, func(t *testing.T, ts *testShard) {
				keys := &keyModel{ts: ts, keyOf: []model.Digest{{}}, delivered: map[uint64]map[model.Digest]uint64{}}
				runRandomLimits(t, ts, seed, keys)
				if keys.superseded == 0 {
					t.Error("no message was superseded")
				}
			})
		})
	}
}

// keyModel checks the promises of last-value for runRandomLimits. A nil model checks nothing.
type keyModel struct {
	ts         *testShard
	keyOf      []model.Digest                     // by seq
	delivered  map[uint64]map[model.Digest]uint64 // by subscription and key, the highest seq since last-value is on
	commands   int                                // that are checked
	superseded int
}

func (k *keyModel) publish(p *fakeClient, rnd *rand.Rand) {
	var bodies []string
	for range 1 + rnd.IntN(20) {
		bodies = append(bodies, keyed(rnd.Uint64N(16), rnd.IntN(200)))
	}
	p.publish("news", bodies...)
}

// redeliver appends copies of older values to a backlog, if it has kept any.
func (k *keyModel) redeliver(sub uint64) {
	if k != nil && k.ts.cursor(sub).SuspendCause == 0 {
		k.ts.request(&pb.RedeliverRequest{Sub: sub, Filter: new(pb.DropFilter), Through: k.ts.machine.LastSeq()}, nil)
	}
}

// checkCommands learns the keys of new messages, and checks that every superseded message has a successor.
func (k *keyModel) checkCommands() {
	for _, cmd := range k.ts.raft.all()[k.commands:] {
		k.commands++
		k.keyOf = append(k.keyOf, make([]model.Digest, len(cmd.Redeliver))...)
		for _, p := range cmd.Publish {
			if p.Decision == shard.DecisionStore {
				k.keyOf = append(k.keyOf, p.ValueKey)
			}
		}
		for _, drop := range slices.Concat(cmd.Drop, cmd.Evict) {
			if drop.Cause == model.CauseSuperseded {
				k.checkSuperseded(drop.Ranges)
			}
		}
	}
}

func (k *keyModel) checkSuperseded(ranges []shard.Range) {
	for _, r := range ranges {
		for _, seq := range span(r.From, r.Through) {
			k.superseded++
			if !k.hasSuccessor(seq, span(seq, uint64(len(k.keyOf)-1))) {
				k.ts.t.Fatalf("message %d was superseded, but is the newest with its key", seq)
			}
		}
	}
}

func (k *keyModel) hasSuccessor(seq uint64, among []uint64) bool {
	key := k.keyOf[seq]
	return key != model.Digest{} && slices.ContainsFunc(among, func(other uint64) bool { return other > seq && k.keyOf[other] == key })
}

func (k *keyModel) checkDelivery(d rpc.Deliver) {
	if k == nil || k.delivered[d.Sub] == nil || k.ts.cursor(d.Sub).Limits.LastValue != model.On {
		return
	}
	k.checkCommands()
	key := k.keyOf[d.Seq]
	if newer := k.delivered[d.Sub][key]; newer > d.Seq && key != (model.Digest{}) {
		k.ts.t.Fatalf("subscription %d got the older value %d after %d", d.Sub, d.Seq, newer)
	}
	k.delivered[d.Sub][key] = d.Seq
}

// checkBacklog checks that only messages in flight, and one spared message for each key, have a successor in a backlog with last-value.
func (k *keyModel) checkBacklog(cur *shard.Cursor, pending []uint64, holds map[uint64]rpc.Deliver) {
	if k == nil {
		return
	}
	k.checkCommands()
	if cur.Limits.LastValue != model.On {
		delete(k.delivered, cur.Sub)
		return
	}
	if k.delivered[cur.Sub] == nil {
		k.delivered[cur.Sub] = map[model.Digest]uint64{}
	}
	spared := map[model.Digest]bool{}
	for _, seq := range pending {
		if _, inFlight := holds[seq]; inFlight || !k.hasSuccessor(seq, pending) {
			continue
		}
		key := k.keyOf[seq]
		awaitsConsumer := len(cur.Holders) > 0 && seq > k.delivered[cur.Sub][key]
		if !awaitsConsumer || spared[key] || !k.ts.machine.IsSuperseded(cur.Sub, seq) {
			k.ts.t.Fatalf("subscription %d still has the older value %d in %v", cur.Sub, seq, pending)
		}
		spared[key] = true
	}
}

// withoutReplaced returns an earlier backlog without the messages that have left it for a successor in the present one.
func (k *keyModel) withoutReplaced(earlier, present []uint64) []uint64 {
	return slices.DeleteFunc(earlier, func(seq uint64) bool { return !slices.Contains(present, seq) && k.hasSuccessor(seq, present) })
}

func TestG14DiskFollowsTheNumberOfKeys(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{LastValue: model.On, KeepDroppedMS: 1e6, KeepDroppedBytes: 1e9})
		p := ts.connect("r1", 1)
		for cold := range uint64(10) {
			p.publishKeys(100 + cold)
			p.publishKeys(span(1, 20)...)
		}
		ts.sleep(5 * time.Second)
		if feed, _ := ts.machine.Feed(ts.cursor(sub).Feed); feed.Stored.Messages != 30 {
			t.Errorf("the feed stores %d messages for 30 keys", feed.Stored.Messages)
		}
	})
}

func TestG07LastValueIgnoresKeysBeyondItsMemory(t *testing.T) {
	const limit = 256 << 10
	budget := NewDispatchBudget(limit)
	withShard(t, func(c *Config) { c.DispatchBudget = budget }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", lastValue)
		p := ts.connect("r1", 1)
		p.publishKeys(span(1, 1000)...)
		p.publishKeys(1, 1000)
		ts.wantPending(sub, span(2, 1002))

		// Each of these updates leaves a range between two messages without a key.
		p.publishKeys(slices.Repeat([]uint64{1, 0}, 2000)...)
		ts.sleep(5 * time.Second)
		if u := budget.Usage(); u.Entries+u.Tracked > limit {
			t.Errorf("the budget is exceeded: %+v", u)
		}

		c := ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 1 << 40})
		for list := c.deliveries(); len(list) > 0; list = c.deliveries() {
			c.accept(onLink{sub: sub, gen: 1}, list...)
		}
		ts.wantPending(sub, nil)
		if u := budget.Usage(); u.Entries != 0 {
			t.Errorf("an empty backlog is still charged: %+v", u)
		}
	})
}

// The backlog needs several reads, and an update arrives before the first has ended.
func TestSeekLoadsTheKeysBeforeAnyDelivery(t *testing.T) {
	withHeldReads(t, func(t *testing.T, ts *testShard, finishLoading func()) {
		sub := ts.subscribe("news", lastValue)
		ts.retain("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishKeys(4)
		p.publishKeys(slices.Repeat([]uint64{1, 2, 3}, 3000)...)
		ts.sleep(2 * time.Second)
		ts.request(ts.seekRequest(sub, "1"), nil)
		c.attach(attachment{sub: sub, gen: 1, credit: 100})
		p.publishKeys(2)
		finishLoading()
		wantSeqs(t, c, "1 8999 9001 9002")
	})
}

func TestLastValueFollowsItsCursorToAnotherFeed(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", lastValue)
		ts.subscribe("news", model.Limits{})
		p := ts.connect("r1", 1)
		p.publishKeys(1, 2, 2, 3)
		ts.rebind(sub, "news", "last_value_key < 3")
		p.publishKeys(2, 3)
		ts.wantPending(sub, []uint64{1, 4, 5})
	})
}

func TestTransactionSupersedesOnlyWhenItCommits(t *testing.T) {
	withTransactions(t, model.Limits{}, lastValue, func(t *testing.T, x *txnTest) {
		x.a.commit(part(nil, keyed(1, 1), keyed(1, 1)), 0)
		first := x.pending(2)
		x.finish(x.prepare(part(nil, keyed(1, 1)), 0), false)
		x.wantPending(2, first)
		x.finish(x.prepare(part(nil, keyed(1, 1)), 0), true)
		if got := x.stats(2); got.Messages != 1 || got.Superseded != 2 {
			t.Errorf("got %d messages and %d superseded ones, want 1 and 2", got.Messages, got.Superseded)
		}
	})
}

// runSlowDashboard updates 20 keys in a fixed order for some rounds, while the consumer takes 5 messages in each. It returns the
// last round in which each key arrived.
func runSlowDashboard(ts *testShard, p, c *fakeClient, sub, rounds uint64) (arrived [20]uint64) {
	c.attach(attachment{sub: sub, gen: 1, credit: 0})
	var last uint64
	for _, round := range span(1, rounds) {
		p.publishKeys(span(1, 20)...)
		ts.sleep(time.Second)
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 5 * round})
		deliveries := c.deliveries()
		for _, d := range deliveries {
			if d.Seq <= last {
				ts.t.Fatalf("got message %d after %d", d.Seq, last)
			}
			last = d.Seq
			arrived[(d.Seq-1)%20] = round
		}
		c.accept(onLink{sub: sub, gen: 1}, deliveries...)
	}
	return arrived
}

func TestG14SlowConsumerGetsEveryKey(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", lastValue)
		arrived := runSlowDashboard(ts, ts.connect("r1", 1), ts.connect("r2", 1), sub, 40)
		if slices.Min(arrived[:]) < 30 || ts.backlog(sub) > 40 {
			t.Errorf("the keys last arrived in the rounds %v, and the backlog has %d messages", arrived, ts.backlog(sub))
		}
	})
}

func TestSparedValuesAreDroppedWhenTheConsumerLeaves(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", lastValue)
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		runSlowDashboard(ts, p, c, sub, 4)
		p.publishKeys(span(1, 20)...)
		if got := ts.backlog(sub); got <= 20 {
			t.Fatalf("the backlog has %d messages, so none was spared", got)
		}
		c.send(&pb.Detach{Sub: sub, Gen: 1})
		ts.sleep(5 * time.Second)
		ts.wantPending(sub, span(81, 100))
	})
}

func TestG06SparedValuesCauseNoOverflow(t *testing.T) {
	for _, limit := range []uint64{20, 25, 40} {
		withShard(t, nil, func(t *testing.T, ts *testShard) {
			sub := ts.subscribe("news", model.Limits{LastValue: model.On, MaxMessages: limit})
			runSlowDashboard(ts, ts.connect("r1", 1), ts.connect("r2", 1), sub, 20)
			if got := ts.cursor(sub).Dropped.Messages; got > 0 {
				t.Errorf("max-messages %d has dropped %d messages", limit, got)
			}
		})
	}
}
