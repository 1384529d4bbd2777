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

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/leader/alarm"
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
	for cause, t := range ts.cursor(sub).ByCause {
		if t.Messages > 0 {
			out = append(out, fmt.Sprintf("%s:%d", model.Cause(cause), t.Messages))
		}
	}
	return strings.Join(out, " ")
}

func TestG06DropOldestByMessages(t *testing.T) {
	for _, cacheBytes := range []int64{16 << 20, 1} { // with and without the cache
		withShard(t, func(c *Config) { c.CacheBytes = cacheBytes }, func(t *testing.T, ts *testShard) {
			sub, other := ts.subscribe("news", model.Limits{MaxMessages: 10}), ts.subscribe("news", model.Limits{})
			p := ts.connect("r1", 1)
			p.publishN("news", 10, 10)
			ts.wantPending(sub, span(1, 10))
			p.publishN("news", 1, 10)
			ts.wantPending(sub, span(2, 11))
			p.publishN("news", 3, 10)
			ts.wantPending(sub, span(5, 14))
			p.publishN("news", 500, 10) // most of these are dropped by their own batch
			ts.wantPending(sub, span(505, 514))
			if got := ts.dropCauses(sub); got != "max-messages:504" {
				t.Fatalf("unexpected drops: %s", got)
			}
			ts.wantPending(other, span(1, 514))
		})
	}
}

func TestG06DropOldestByBytes(t *testing.T) {
	for _, cacheBytes := range []int64{16 << 20, 1} {
		withShard(t, func(c *Config) { c.CacheBytes = cacheBytes }, func(t *testing.T, ts *testShard) {
			sub := ts.subscribe("news", model.Limits{MaxBytes: 10 * shard.MessageBytes(100)})
			p := ts.connect("r1", 1)
			p.publishN("news", 10, 100)
			ts.wantPending(sub, span(1, 10))
			p.publishN("news", 1, 1) // a single byte above the limit drops a message
			ts.wantPending(sub, span(2, 11))
			p.publishN("news", 1, 400) // about three times the size, but some space is free
			ts.wantPending(sub, span(5, 12))
			if b := ts.cursor(sub).Backlog.Bytes; b > 10*shard.MessageBytes(100) {
				t.Fatalf("%d bytes", b)
			}
			p.publishN("news", 1, 5000) // larger than the limit, so nothing stays
			ts.wantPending(sub, nil)
			if got := ts.dropCauses(sub); got != "max-bytes:13" {
				t.Fatalf("unexpected drops: %s", got)
			}
		})
	}
}

// With both limits set, each drop has the cause that required it.
func TestG06BothLimits(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 10, MaxBytes: 10 * shard.MessageBytes(100)})
		p := ts.connect("r1", 1)
		p.publishN("news", 12, 10)
		if got := ts.dropCauses(sub); got != "max-messages:2" {
			t.Fatalf("unexpected drops: %s", got)
		}
		p.publishN("news", 1, 1000) // max-messages drops one message, and max-bytes two more
		cur := ts.cursor(sub)
		if got := ts.dropCauses(sub); got != "max-messages:3 max-bytes:2" || cur.Backlog.Messages != 8 {
			t.Fatalf("unexpected drops %s or backlog %v", got, cur.Backlog)
		}
	})
}

func TestG06MaxAge(t *testing.T) {
	for _, cacheBytes := range []int64{16 << 20, 1} {
		withShard(t, func(c *Config) { c.CacheBytes = cacheBytes }, func(t *testing.T, ts *testShard) {
			sub := ts.subscribe("news", model.Limits{MaxAgeMS: 10_000})
			never := ts.subscribe("news", model.Limits{})
			p := ts.connect("r1", 1)
			p.publishN("news", 100, 10)
			time.Sleep(4 * time.Second)
			p.publishN("news", 100, 10)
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

// Setting the group's clock back delays the drop.
func TestMaxAgeUsesGroupClock(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxAgeMS: 10_000})
		p := ts.connect("r1", 1)
		p.publishN("news", 5, 10)
		ts.raft.set(func(f *fakeRaft) { f.skew = -20_000 })
		time.Sleep(15 * time.Second)
		ts.wait()
		ts.wantPending(sub, span(1, 5))
		time.Sleep(16 * time.Second)
		ts.wait()
		ts.wantPending(sub, nil)
	})
}

// max-age also drops messages in flight, with their own cause.
func TestMaxAgeInFlight(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxAgeMS: 10_000})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 2)
		p.publishN("news", 4, 2)
		d := wantSeqs(t, c, "1 2")
		time.Sleep(11 * time.Second)
		ts.wait()
		if got := ts.dropCauses(sub); got != "max-age:2 limit-in-flight:2" {
			t.Fatalf("unexpected drops: %s", got)
		}
		c.receive()
		c.accept(sub, 1, d...)
		c.want("ignored 1.1 1 2")
		p.publish("news", "5")
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 3})
		c.want("deliver 1.1 #5 5 gap 4 max-age:2 limit-in-flight:2")
	})
}

// Limits drop the oldest undispatched messages before any in flight.
func TestG06InFlightIsDroppedLast(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 10, MaxInFlight: 4})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 4)
		p.publishN("news", 10, 2)
		d := wantSeqs(t, c, "1 2 3 4")
		p.publishN("news", 3, 2)
		ts.wantPending(sub, append(span(1, 4), span(8, 13)...))
		p.publishN("news", 50, 2)
		ts.wantPending(sub, append(span(1, 4), span(58, 63)...))
		if got := ts.dropCauses(sub); got != "max-messages:53" {
			t.Fatalf("unexpected drops: %s", got)
		}
		// A released message is no longer in flight, and is now the oldest.
		c.outcome(sub, 1, rpc.Released, 0, d[2])
		p.publishN("news", 1, 2)
		ts.wantPending(sub, append([]uint64{1, 2, 4}, span(58, 64)...))
		// Lower the limit below the number in flight.
		ts.setLimits(sub, model.Limits{MaxMessages: 2, MaxInFlight: 4})
		ts.wantPending(sub, []uint64{2, 4})
		if got := ts.dropCauses(sub); got != "max-messages:61 limit-in-flight:1" {
			t.Fatalf("unexpected drops: %s", got)
		}
		c.deliveries()
		c.accept(sub, 1, d[0], d[1])
		c.want("ignored 1.1 1", "committed 1.1 2")
		if n := ts.cursor(sub).Acked.Messages; n != 1 {
			t.Fatalf("unexpected number of acknowledged messages: %d", n)
		}
	})
}

// Acknowledgements make space for the publishes of the same batch.
func TestAcksInSameBatchFreeCapacity(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 10, MaxInFlight: 5})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 5)
		p.publishN("news", 10, 2)
		d := wantSeqs(t, c, "1 2 3 4 5")
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		p.publish("other", "x")
		c.accept(sub, 1, d[:3]...)
		p.publishN("news", 4, 2)
		ts.raft.release()
		ts.wantPending(sub, append([]uint64{4, 5}, span(7, 14)...))
		if got := ts.dropCauses(sub); got != "max-messages:1" {
			t.Fatalf("unexpected drops: %s", got)
		}
	})
}

// Messages are not dispatched while the batch that drops them is in flight.
func TestDroppedMessagesAreNotDispatched(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 10})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 0)
		p.publishN("news", 10, 2)
		c.receive()
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		p.publishN("news", 5, 2)
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 3})
		c.want() // the drops are not applied yet
		ts.raft.release()
		wantSeqs(t, c, "6 7 8")
	})
}

func TestG06RejectUntilNinetyPercent(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 10, MaxInFlight: 10, Overflow: model.OverflowReject})
		ts.subscribe("news", model.Limits{})
		p, c, q := ts.connect("r1", 1), ts.connect("r2", 1), ts.connect("r3", 1)
		for _, a := range []*fakeClient{p, c, q} {
			a.receive()
		}
		c.attach(sub, 1, 100)
		p.publishN("news", 9, 2)
		p.want("ack through 9")
		p.publishN("news", 1, 2) // the last that fits; the topic refuses from now on
		p.want("ack through 10", "topics refusing news(s1 10/10)")
		q.want("topics refusing news(s1 10/10)")
		p.publishN("news", 2, 2)
		p.publish("other", "x")
		p.want("ack through 12 refused 11(limit s1 10/10) refused 12(limit s1 10/10)", "ack through 13 unmatched 13")
		ts.connect("r4", 1).want("welcome stream 4 last 0", "topics refusing news(s1 10/10)")
		d := c.deliveries()
		c.accept(sub, 1, d[0])
		q.want("topics cleared news")
		p.publishN("news", 3, 2)
		p.want("topics cleared news", "ack through 16 refused 15(limit s1 10/10) refused 16(limit s1 10/10)",
			"topics refusing news(s1 10/10)")
		if got := ts.dropCauses(sub); got != "" {
			t.Fatalf("unexpected drops: %s", got)
		}
	})
}

// A topic refuses until the backlog has fallen to 90% of the limit.
func TestRejectLowMark(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 100, MaxInFlight: 100, Overflow: model.OverflowReject})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 100)
		p.publishN("news", 120, 2)
		d := c.deliveries()
		c.accept(sub, 1, d[:9]...)
		p.receive()
		p.publishN("news", 1, 2)
		p.want("ack through 121 refused 121(limit s1 91/100)")
		c.accept(sub, 1, d[9])
		p.publishN("news", 11, 2)
		p.want("topics cleared news", "ack through 132 refused 132(limit s1 100/100)", "topics refusing news(s1 100/100)")
		// A message that alone exceeds max-bytes does not make the topic refuse others.
		one := ts.subscribe("big", model.Limits{MaxBytes: 1000, Overflow: model.OverflowReject})
		p.receive()
		p.publishN("big", 1, 2000)
		p.publishN("big", 1, 100)
		p.want("ack through 133 refused 133(limit s2 0/1000)", "ack through 134")
		// Removing the last subscription ends the refusal.
		p.publishN("big", 10, 100)
		p.receive()
		ts.unsubscribe(one)
		p.want("topics cleared big")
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
					c.attach(sub, 1, 20)
					p.publishN("news", x.published, 10)
					time.Sleep(2 * alarm.Interval)
					d := c.deliveries()
					c.accept(sub, 1, d[:x.taken]...)
					ts.restart()
					p, c = ts.reconnect(p), ts.reconnect(c)
					if got := p.receive(); strings.Contains(got, "refusing news") != x.refuses {
						t.Fatalf("unexpected welcome:\n%s", got)
					}
					c.attach(sub, 1, 0, unackedOf(d[x.taken:]...)...)
					if x.refuses {
						c.accept(sub, 1, d[x.taken:9]...)
						p.publishN("news", 1, 10)
						if got := p.receive(); !strings.Contains(got, "refused 102(limit") {
							t.Fatalf("at 91 of 100:\n%s", got)
						}
						c.accept(sub, 1, d[9])
					}
					p.publishN("news", 1, 10)
					if got := p.receive(); strings.Contains(got, "cleared news") != x.refuses || strings.Contains(got, "refused") {
						t.Fatalf("at the low mark:\n%s", got)
					}
				})
			})
		}
	}
}

// A new leader does not refuse for a subscription that has fallen to the low mark, however briefly.
func TestClearedRefusalSurvivesFailover(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 100, MaxInFlight: 100, Overflow: model.OverflowReject})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 100)
		p.publishN("news", 100, 10)
		time.Sleep(2 * alarm.Interval)
		c.accept(sub, 1, c.deliveries()[:10]...)
		p.publishN("news", 5, 10)
		time.Sleep(2 * alarm.Interval)
		ts.restart()
		ts.reconnect(p).want("welcome stream 1 last 105")
	})
}

// A full subscription starts refusing when its overflow changes to reject, as it would under a new leader.
func TestOverflowChangesToReject(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 100, MaxInFlight: 100})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 100)
		p.publishN("news", 100, 10)
		time.Sleep(2 * alarm.Interval)
		c.accept(sub, 1, c.deliveries()[:5]...)
		p.receive()
		ts.setLimits(sub, model.Limits{MaxMessages: 100, MaxInFlight: 100, Overflow: model.OverflowReject})
		p.want("topics refusing news(s1 95/100)")
		ts.restart()
		ts.reconnect(p).want("welcome stream 1 last 100", "topics refusing news(s1 95/100)")
	})
}

// Changes of limits and overflow take effect at once.
func TestLimitsChangeAtOnce(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p := ts.connect("r1", 1)
		p.publishN("news", 100, 10)
		ts.setLimits(sub, model.Limits{MaxMessages: 30})
		ts.wantPending(sub, span(71, 100))
		ts.setLimits(sub, model.Limits{MaxMessages: 30, MaxBytes: 10 * shard.MessageBytes(10)})
		ts.wantPending(sub, span(91, 100))
		p.receive()
		ts.setLimits(sub, model.Limits{MaxMessages: 5, Overflow: model.OverflowReject})
		ts.wantPending(sub, span(91, 100)) // reject never drops accepted messages
		p.want("topics refusing news(s1 10/5)")
		p.publishN("news", 1, 10)
		p.want("ack through 101 refused 101(limit s1 10/5)")
		ts.setLimits(sub, model.Limits{MaxMessages: 20, Overflow: model.OverflowReject})
		p.want("topics cleared news")
		time.Sleep(time.Minute)
		ts.setLimits(sub, model.Limits{MaxAgeMS: 30_000})
		time.Sleep(time.Second)
		ts.wait()
		ts.wantPending(sub, nil)
		if got := ts.dropCauses(sub); got != "max-messages:70 max-bytes:20 max-age:10" {
			t.Fatalf("unexpected drops: %s", got)
		}
	})
}

// A new leader enforces limits that the previous one left exceeded.
func TestG06NewLeaderRechecks(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p := ts.connect("r1", 1)
		p.publishN("news", 100, 10)
		ts.depose()
		// The leader changes the limits and fails before it drops anything.
		ts.apply(shard.Command{SetLimits: []shard.SetLimits{{Sub: sub, Limits: model.Limits{MaxMessages: 10}}}})
		ts.elect()
		ts.wantPending(sub, span(91, 100))
		if got := ts.dropCauses(sub); got != "max-messages:90" {
			t.Fatalf("unexpected drops: %s", got)
		}
		p = ts.reconnect(p)
		p.publishN("news", 1, 10)
		ts.wantPending(sub, span(92, 101))
	})
}

// Messages that a router may hold from an earlier leader are dropped as possibly processed.
func TestDropBeforeReattach(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 10})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 3)
		p.publishN("news", 10, 2)
		d := wantSeqs(t, c, "1 2 3")
		ts.restart()
		p = ts.reconnect(p)
		p.publishN("news", 2, 2)
		if got := ts.dropCauses(sub); got != "limit-in-flight:2" {
			t.Fatalf("unexpected drops: %s", got)
		}
		c = ts.reconnect(c)
		c.receive()
		c.attach(sub, 1, 3, unackedOf(d...)...)
		c.accept(sub, 1, d[1], d[2])
		c.want("attached 1.1 backlog 10", "deliver 1.1 #4 4. again gap 2 limit-in-flight:2",
			"deliver 1.1 #5 5. again", "deliver 1.1 #6 6. again",
			"ignored 1.1 2", "committed 1.1 3")
		p.publishN("news", 2, 2)
		if got := ts.dropCauses(sub); got != "max-messages:1 limit-in-flight:2" {
			t.Fatalf("unexpected drops: %s", got)
		}
	})
}

// Messages that are dropped while a reattaching link is being reconciled count as possibly processed.
func TestDropWhileLinkLoads(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 10})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 3)
		p.publishN("news", 10, 2)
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
		p.publishN("news", 2, 2)
		ts.wantPending(sub, append(span(3, 3), span(6, 14)...))
		if got := ts.dropCauses(sub); got != "max-messages:2 limit-in-flight:2" {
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

// A gap is reported with deliveries until one that carries it is acknowledged.
func TestG06GapIsReportedUntilAcked(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 4, MaxInFlight: 2})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.receive()
		p.publish("news", "1", "2", "3", "4", "5", "6")
		c.attach(sub, 1, 1)
		c.want("attached 1.1 backlog 4", "deliver 1.1 #3 3 gap 2 max-messages:2")
		d := c.deliveries()
		// A release does not acknowledge the gap.
		c.outcome(sub, 1, rpc.Released, 0, d[0])
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 2})
		c.want("committed 1.1 3", "deliver 1.1 #3 3 again gap 2 max-messages:2")
		d = c.deliveries()
		// The gap grows, and the next delivery carries what is new.
		p.publish("news", "7")
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 3})
		c.want("deliver 1.1 #5 5 gap 1 max-messages:1")
		newer := c.deliveries()
		// Acknowledging the delivery with the older gap leaves one message unreported.
		c.accept(sub, 1, d[0])
		c.want("committed 1.1 3")
		if n := ts.stats(sub).Unreported; n != 1 {
			t.Fatalf("unexpected number of unreported drops: %d", n)
		}
		// The link reattaches to a new leader, holding an unacknowledged delivery with the gap.
		ts.restart()
		c = ts.reconnect(c)
		c.receive()
		c.attach(sub, 1, 1, unackedOf(newer...)...)
		c.want("attached 1.1 backlog 3", "deliver 1.1 #6 6 again")
		c.accept(sub, 1, newer...)
		c.want("committed 1.1 5")
		if n := ts.stats(sub).Unreported; n != 0 {
			t.Fatalf("unexpected number of unreported drops: %d", n)
		}
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 2})
		c.want("deliver 1.1 #7 7 again") // below the previous leader's high-water mark
		if s := ts.stats(sub); s.Dropped != 3 || s.Stored != 7 {
			t.Fatalf("unexpected stats %+v", s)
		}
	})
}

// A gap has a bounded number of ranges, which add up to its messages.
func TestGapListsRanges(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxAgeMS: 1000, MaxInFlight: 100})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 100)
		p.publishN("news", 80, 10)
		for i, d := range c.deliveries() {
			if i%2 == 0 {
				c.accept(sub, 1, d)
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
func TestG06LimitsRandomized(t *testing.T) {
	for seed := range testenv.Seeds(*seeds) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			cacheBytes := int64(16 << 20)
			if seed%2 == 1 {
				cacheBytes = 4000
			}
			withShard(t, func(c *Config) { c.CacheBytes = cacheBytes }, func(t *testing.T, ts *testShard) { runRandomLimits(t, ts, seed) })
		})
	}
}

func runRandomLimits(t *testing.T, ts *testShard, seed uint64) {
	rnd := rand.New(rand.NewPCG(seed, 7))
	p, c := ts.connect("r1", 1), ts.connect("r2", 1)
	type sub struct {
		id, gen uint64
		limits  model.Limits
		holds   map[uint64]rpc.Deliver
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
			s.holds[d.Seq] = d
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
		case k < 8:
			p.publishN("news", 1+rnd.IntN(30), rnd.IntN(300))
			published = true
		case k < 10:
			s.gen++
			s.holds = map[uint64]rpc.Deliver{}
			c.attach(s.id, s.gen, uint64(rnd.IntN(60)))
		case k < 15:
			take()
			for seq, d := range s.holds {
				if rnd.IntN(3) == 0 {
					continue
				}
				state := rpc.OutcomeState(1 + rnd.IntN(4))
				c.outcome(s.id, s.gen, state, uint8(rnd.IntN(2)), d)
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
					c.attach(s.id, s.gen, uint64(rnd.IntN(60)), unackedOf(list...)...)
				}
			}
		case k < 20:
			ts.request(&pb.UpdateCursorsRequest{Resume: []uint64{s.id}}, nil)
		default:
			if s.gen > 0 {
				take()
				c.send(&pb.Detach{Sub: s.id, Gen: s.gen})
				s.gen++
				s.holds = map[uint64]rpc.Deliver{}
				c.attach(s.id, s.gen, 5)
			}
		}
		ts.wait()
		take()
		if err := ts.machine.Check(); err != nil {
			t.Fatal(err)
		}
		for _, s := range subs {
			cur := ts.cursor(s.id)
			pending := ts.pending(s.id)
			above := (s.limits.MaxMessages > 0 && cur.Backlog.Messages > s.limits.MaxMessages) ||
				(s.limits.MaxBytes > 0 && cur.Backlog.Bytes > s.limits.MaxBytes)
			if had := before[s.id]; above &&
				(s.limits.Overflow != model.OverflowReject || (len(pending) > 0 && !slices.Contains(had, pending[len(pending)-1]))) {
				t.Fatalf("subscription %d has backlog %v, above its limits %+v", s.id, cur.Backlog, s.limits)
			}
			if oldest := s.limits.Overflow == model.OverflowDropOldest || s.limits.Overflow == model.OverflowUnset; published &&
				!oldest && s.limits.MaxAgeMS == 0 && !hasPrefix(pending, before[s.id]) {
				t.Fatalf("subscription %d had %v and has %v, but its overflow must retain old messages", s.id, before[s.id], pending)
			}
			lost := cur.ByCause[model.CauseMaxMessages].Messages + cur.ByCause[model.CauseMaxBytes].Messages
			if s.limits.Overflow == model.OverflowReject && lost > s.lost && changed != s.id {
				t.Fatalf("subscription %d dropped %d messages although its overflow is reject", s.id, lost-s.lost)
			}
			s.lost = lost
			if uint64(len(pending)) != cur.Backlog.Messages {
				t.Fatalf("subscription %d has %d messages, but its totals say %d", s.id, len(pending), cur.Backlog.Messages)
			}
			inFlight := 0
			for _, seq := range pending {
				if _, found := s.holds[seq]; found {
					inFlight++
				}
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
		c.attach(s.id, s.gen, 1<<40)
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
					c.accept(s.id, s.gen, d)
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
		a.publishN("news", 100, 10)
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
