package leader

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// seqs formats deliveries as their seqs, with "xN" for N earlier attempts and "!" for a redelivery.
func seqs(list []rpc.Deliver) string {
	var out []string
	for _, d := range list {
		s := fmt.Sprint(d.Seq)
		if d.Attempts > 0 {
			s += fmt.Sprintf("x%d", d.Attempts)
		}
		if d.Redelivered {
			s += "!"
		}
		out = append(out, s)
	}
	return strings.Join(out, " ")
}

func wantSeqs(t *testing.T, a *fakeClient, want string) []rpc.Deliver {
	t.Helper()
	got := a.deliveries()
	if seqs(got) != want {
		t.Fatalf("%s got deliveries [%s], want [%s]", a.name, seqs(got), want)
	}
	return got
}

// unackedOf converts deliveries to the list that a router reports when it reattaches.
func unackedOf(list ...rpc.Deliver) (out []*pb.UnackedDelivery) {
	for _, d := range list {
		h := &pb.UnackedDelivery{Seq: d.Seq, Attempts: d.Attempts}
		if d.Gap != nil {
			h.GapAfter, h.GapVersion = d.Gap.After, d.Gap.Version
		}
		out = append(out, h)
	}
	return out
}

// Acknowledgements of adjacent messages form one range in the command.
func TestAcksMergeIntoRanges(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		ts.subscribe("other", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 100})
		for range 10 {
			p.publish("news", "x")
			p.publish("other", "y")
		}
		list := c.deliveries()
		if len(list) != 10 {
			t.Fatalf("%d deliveries", len(list))
		}
		c.accept(onLink{sub: sub, gen: 1}, append(list[5:10:10], list[0], list[1], list[3])...)
		last := ts.raft.all()[ts.raft.count()-1]
		if len(last.Ack) != 1 || len(last.Ack[0].Ranges) != 3 {
			t.Fatalf("got acks %+v, want one with three ranges", last.Ack)
		}
	})
}

func TestMaxInFlightBoundsDeliveriesAndRangesAboveTheFloor(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxInFlight: 3})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 1000})
		p.publishN("news", bodySet{count: 20, size: 10})
		d := wantSeqs(t, c, "1 2 3")
		if s := ts.stats(sub); stalledBy(s) != rpc.StallUnacked {
			t.Fatalf("got stall %q, want unacknowledged deliveries", stalledBy(s))
		}
		// Acknowledge later messages while the first stays unsettled, until there are too many ranges.
		total := 3
		for range 20 {
			c.accept(onLink{sub: sub, gen: 1}, d[len(d)-1])
			more := c.deliveries()
			if len(more) == 0 {
				break
			}
			total += len(more)
			d = append(d, more...)
		}
		if cur := ts.cursor(sub); cur.Ranges > 6 {
			t.Fatalf("got %d ranges above the floor, want at most 6", cur.Ranges)
		}
		// Parked messages count too, because each could be followed by a range.
		c.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagUndeliverable, d[0], d[1])
		c.deliveries()
	})
}

// Alternating acknowledgements and rejections behind an unsettled message form one range, and stop nothing.
func TestG14OneOpenMessageStopsNothing(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxInFlight: 5})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 1000})
		p.publishN("news", bodySet{count: 200, size: 10})
		var first *rpc.Deliver
		gen, peak := uint64(1), 0
		rounds := func() {
			for {
				list := c.deliveries()
				if len(list) == 0 {
					return
				}
				for i := range list {
					switch d := list[i]; {
					case d.Seq == 1:
						first = &list[i]
					case d.Seq%2 == 1:
						c.outcome(onLink{sub: sub, gen: gen}, rpc.Rejected, 0, d)
					default:
						c.accept(onLink{sub: sub, gen: gen}, d)
					}
				}
				peak = max(peak, ts.cursor(sub).Ranges)
			}
		}
		rounds()
		// The rejected messages are lost, which is the first stall.
		if s := ts.stats(sub); peak != 1 || s.Messages != 1 || stalledBy(s) != rpc.StallDropping || s.Stalls[1].Reason != rpc.StallUnacked {
			t.Fatalf("got %d ranges and stats %+v", peak, s)
		}
		// A new leader knows the ranges but no deliveries. It must still dispatch the first message.
		ts.restart()
		gen, first = 2, nil
		c = ts.reconnect(c)
		c.attach(attachment{sub: sub, gen: gen, credit: 1000})
		rounds()
		if first == nil || peak != 1 {
			t.Fatalf("after the leader change: got first delivery %v, %d ranges and stats %+v", first, peak, ts.stats(sub))
		}
		c.accept(onLink{sub: sub, gen: gen}, *first)
		rounds()
		if cur := ts.cursor(sub); cur.Ranges != 0 || ts.stats(sub).Messages != 0 {
			t.Fatalf("got %d ranges and stats %+v", cur.Ranges, ts.stats(sub))
		}
	})
}

// The consumer refuses every other message, and still gets all of them.
func TestG14RefusedMessagesStopNothing(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxInFlight: 5})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 1000})
		p.publishN("news", bodySet{count: 200, size: 10})
		for {
			list := c.deliveries()
			if len(list) == 0 {
				break
			}
			for _, d := range list {
				if d.Seq%2 == 1 {
					c.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagUndeliverable, d)
				} else {
					c.accept(onLink{sub: sub, gen: 1}, d)
				}
			}
		}
		cur, s := ts.cursor(sub), ts.stats(sub)
		if cur.Ranges != 100 || s.Parked != 100 || stalledBy(s) != rpc.StallParked {
			t.Fatalf("got %d ranges and stats %+v", cur.Ranges, s)
		}
	})
}

func TestDeliveryWindowBoundsBytesAndIsSharedFairly(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		one, two := ts.subscribe("a", model.Limits{}), ts.subscribe("b", model.Limits{})
		p := ts.connect("r1", 1)
		p.publishN("a", bodySet{count: 100, size: 1000})
		p.publishN("b", bodySet{count: 100, size: 1000})
		c := ts.connectWithoutWindow("r2")
		c.attach(attachment{sub: one, gen: 1, credit: 1000})
		c.attach(attachment{sub: two, gen: 1, credit: 1000})
		if n := len(c.deliveries()); n != 0 {
			t.Fatalf("got %d deliveries without a window", n)
		}
		c.send(&pb.DeliveryWindow{Bytes: 4500})
		list := c.deliveries()
		if len(list) != 5 { // the last message may exceed the window
			t.Fatalf("got %d deliveries in a window of 4500 bytes, want 5", len(list))
		}
		c.send(&pb.DeliveryWindow{Bytes: 1000}) // a smaller window is ignored
		by := map[uint64]int{}
		for bytes := uint64(10_000); bytes <= 200_000; bytes += 10_000 {
			c.send(&pb.DeliveryWindow{Bytes: bytes})
			for _, d := range c.deliveries() {
				by[d.Sub]++
			}
			if bytes == 150_000 && (by[one] < 40 || by[two] < 40) {
				t.Errorf("the window is not shared fairly: %v", by)
			}
		}
		if by[one]+by[two]+len(list) != 200 {
			t.Errorf("got %v and %d deliveries, want 200 in total", by, len(list))
		}
	})
}

// A router reattaches with more deliveries than one read for dispatch returns. All can be acknowledged, and none is
// redelivered.
func TestG04ManyUnackedAreNotRedelivered(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		const many = 4000
		sub := ts.subscribe("news", model.Limits{MaxMessages: 2 * many, MaxInFlight: many})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: many})
		var d []rpc.Deliver
		for range many / 100 {
			p.publishN("news", bodySet{count: 100, size: 10})
			d = append(d, c.deliveries()...)
		}
		if len(d) != many {
			t.Fatalf("got %d deliveries, want all", len(d))
		}
		ts.restart()
		c = ts.reconnect(c)
		c.receive()
		c.send(&pb.Attach{Sub: sub, Gen: 1, Credit: 2 * many, Unacked: unackedOf(d...)})
		c.accept(onLink{sub: sub, gen: 1}, d...)
		if again := c.deliveries(); len(again) != 0 {
			t.Errorf("%d of %d messages were redelivered", len(again), many)
		}
		if n := ts.cursor(sub).Acknowledged.Messages; n != many {
			t.Errorf("%d of %d messages were acknowledged", n, many)
		}
	})
}

// A router sends a new leader an ended link's outcomes and the next link's attach at once. The settled messages are not
// redelivered.
func TestOutcomesOfPreviousGenerationCount(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 3})
		p.publish("news", "1", "2", "3", "4")
		d := wantSeqs(t, c, "1 2 3")
		ts.restart()
		c = ts.reconnect(c)
		c.receive()
		c.send(
			&pb.Attach{Sub: sub, Gen: 1, Unacked: unackedOf(d...)},
			&rpc.Outcome{Sub: sub, Gen: 1, Items: []rpc.OutcomeItem{{Seq: 1, State: rpc.Accepted}, {Seq: 3, State: rpc.Accepted}}},
			&pb.Detach{Sub: sub, Gen: 1},
			&pb.Attach{Sub: sub, Gen: 2, Credit: 10},
		)
		c.want("attached 1.1 backlog 4", "committed 1.1 1 3", "ended 1.1 amqp:link:stolen", "attached 1.2 backlog 2",
			"deliver 1.2 #2 2 again", "deliver 1.2 #4 4 again")
		if n := ts.cursor(sub).Acknowledged.Messages; n != 2 {
			t.Fatalf("unexpected number of acknowledged messages: %d", n)
		}
	})
}

// A link reattaches to the same leader in a new session. Nothing is sent twice, and what was lost in transit is not
// flagged.
func TestReattachInANewSessionResendsOnlyWhatWasLost(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 4})
		p.publish("news", "1", "2", "3", "4", "5")
		d := wantSeqs(t, c, "1 2 3 4")
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		c.accept(onLink{sub: sub, gen: 1}, d[0])
		c.disconnect()
		if s := ts.stats(sub); s.Router != "" || s.InFlight != 4 || stalledBy(s) != rpc.StallNoConsumer || ts.leader.Status().Attached != 0 {
			t.Fatalf("unexpected stats %+v or status %+v", s, ts.leader.Status())
		}
		c = ts.reconnect(c)
		ts.raft.release()
		c.send(&pb.DeliveryWindow{Bytes: 1 << 40})
		c.receive()
		c.attach(attachment{sub: sub, gen: 1, credit: 1}, unackedOf(d[0], d[2])...)
		c.accept(onLink{sub: sub, gen: 1}, d[0])
		c.want("attached 1.1 backlog 4", "deliver 1.1 #2 2", "ignored 1.1 1")
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 5})
		wantSeqs(t, c, "2 4 5")
	})
}

// No delivery exceeds the committed high-water mark, and raising it takes few extra commands.
func TestHighWaterMarkIsCommittedFirst(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 1 << 40})
		entries := ts.raft.count()
		for range 100 {
			p.publishN("news", bodySet{count: 50, size: 10})
			d := c.deliveries()
			if len(d) != 50 {
				t.Fatalf("%d deliveries", len(d))
			}
			if mark := ts.cursor(sub).HighWaterMark; d[49].Seq > mark {
				t.Fatalf("delivered %d, above the high-water mark %d", d[49].Seq, mark)
			}
			c.accept(onLink{sub: sub, gen: 1}, d...)
		}
		if n := ts.raft.count() - entries; n != 200 {
			t.Errorf("got %d commands for 100 publishes and 100 acknowledgements, want 200", n)
		}
		late := ts.subscribe("news", model.Limits{})
		p.publishN("news", bodySet{count: 20_000, size: 10})
		entries = ts.raft.count()
		o := ts.connect("r3", 1)
		o.attach(attachment{sub: late, gen: 1, credit: 1 << 40})
		next := uint64(5001)
		for next <= 25_000 {
			d := o.deliveries()
			if len(d) == 0 {
				t.Fatalf("dispatch stopped at %d: %+v", next, ts.stats(late))
			}
			for _, x := range d {
				if x.Seq != next || x.Redelivered {
					t.Fatalf("got %+v, want seq %d", x, next)
				}
				next++
			}
			if mark := ts.cursor(late).HighWaterMark; next-1 > mark {
				t.Fatalf("delivered %d, above the high-water mark %d", next-1, mark)
			}
			o.accept(onLink{sub: late, gen: 1}, d...)
		}
		if n := ts.raft.count() - entries; n > 30 {
			t.Errorf("got %d commands for 20 rounds of acknowledgements, want at most 30", n)
		}
	})
}

// Dispatch that waits only for a high-water mark continues without any time passing.
func TestHighWaterMarkNeedsNoTimer(t *testing.T) {
	for _, cacheBytes := range []int64{16 << 20, 1} {
		withShard(t, func(c *Config) { c.CacheBytes = cacheBytes }, func(t *testing.T, ts *testShard) {
			sub := ts.subscribe("news", model.Limits{MaxInFlight: 100_000})
			p, c := ts.connect("r1", 1), ts.connect("r2", 1)
			c.attach(attachment{sub: sub, gen: 1, credit: 0})
			p.publishN("news", bodySet{count: 5000, size: 10})
			began := time.Now()
			c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 1 << 40})
			if n := len(c.deliveries()); n != 5000 || time.Since(began) > 0 {
				t.Fatalf("got %d deliveries in %v, want 5000 at once: %+v", n, time.Since(began), ts.stats(sub))
			}
		})
	}
}

// During a long replay with mixed outcomes, redeliveries precede new messages, and both are in order.
func TestG03RedeliveriesPrecedeNewMessagesInOrder(t *testing.T) {
	withShard(t, func(c *Config) { c.CacheBytes = 20_000 }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxInFlight: 200})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishN("news", bodySet{count: 3000, size: 100})
		c.attach(attachment{sub: sub, gen: 1, credit: 1 << 40})
		high, acked := uint64(0), map[uint64]bool{}
		released := map[uint64]uint32{} // by seq, the expected number of attempts
		for len(acked) < 3000 {
			list := c.deliveries()
			if len(list) == 0 {
				t.Fatalf("dispatch stopped after %d acknowledgements: %+v", len(acked), ts.stats(sub))
			}
			for _, d := range list {
				if count, again := released[d.Seq]; again {
					for other := range released {
						if other < d.Seq {
							t.Fatalf("message %d was redelivered before %d", d.Seq, other)
						}
					}
					if !d.Redelivered || d.Attempts != count {
						t.Fatalf("got redelivery %+v, want %d attempts", d, count)
					}
					delete(released, d.Seq)
					continue
				}
				if len(released) > 0 || d.Seq != high+1 || d.Redelivered {
					t.Fatalf("got new message %+v after %d with %d redeliveries outstanding", d, high, len(released))
				}
				high = d.Seq
			}
			o := &rpc.Outcome{Sub: sub, Gen: 1}
			for i, d := range list {
				item := rpc.OutcomeItem{Seq: d.Seq, Attempts: d.Attempts, State: rpc.Accepted}
				switch {
				case i%7 == 3 && d.Attempts == 0:
					item.State = rpc.Released
					released[d.Seq] = d.Attempts
				case i%11 == 5 && d.Attempts < 2:
					item.State, item.Flags = rpc.Modified, rpc.FlagFailed
					released[d.Seq] = d.Attempts + 1
				default:
					acked[d.Seq] = true
				}
				o.Items = append(o.Items, item)
			}
			c.send(o)
		}
		if cur := ts.cursor(sub); cur.Backlog.Messages != 0 || cur.Ranges != 0 {
			t.Fatalf("unexpected cursor %+v", cur)
		}
	})
}

// A publish wakes no cursor that has no credit.
func TestIdleCursorsCostNothing(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		for range 200 {
			c.attach(attachment{sub: ts.subscribe("news", model.Limits{}), gen: 1, credit: 0})
		}
		busy := ts.subscribe("news", model.Limits{})
		c.attach(attachment{sub: busy, gen: 1, credit: 10})
		c.deliveries()
		bytes := ts.raft.size()
		p.publish("news", "1")
		if got := c.deliveries(); len(got) != 1 || got[0].Sub != busy {
			t.Fatalf("got deliveries %+v, want one for the link with credit", got)
		}
		if n := ts.raft.size() - bytes; n > 200 {
			t.Fatalf("a publish of one byte took a command of %d bytes", n)
		}
		woken := make(chan int, 1)
		st, _ := ts.machine.FindFeed(shard.Unfiltered("news"))
		ts.onLoop(func(s *leaderState) { woken <- len(s.feeds.byID[st.ID].dispatch.waiters) })
		if n := <-woken; n != 1 {
			t.Fatalf("%d cursors wait at the head, want 1", n)
		}
	})
}

// A long replay does not delay a consumer that keeps up.
func TestLongReplayDoesNotDelayALiveConsumer(t *testing.T) {
	testenv.Slow(t)
	withShard(t, func(c *Config) { c.CacheBytes = 1 << 20 }, func(t *testing.T, ts *testShard) {
		replay := ts.subscribe("old", model.Limits{MaxInFlight: 100_000})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		for range 20 {
			p.publishN("old", bodySet{count: 1000, size: 1000})
		}
		live := ts.subscribe("new", model.Limits{})
		c.attach(attachment{sub: live, gen: 1, credit: 1000})
		c.deliveries()
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		c.attach(attachment{sub: replay, gen: 1, credit: 1 << 40})
		p.publish("new", "x")
		ts.raft.release()
		list := c.deliveries()
		if len(list) != 20_001 {
			t.Fatalf("%d deliveries", len(list))
		}
		for i, d := range list {
			if d.Sub == live && i > 3*maxStepMessages {
				t.Fatalf("the live consumer's message was delivery number %d", i)
			}
		}
	})
}

// Many concurrent replays stay within Config.ReadBytes.
func TestReadsAreBounded(t *testing.T) {
	const limit = 600 << 10
	withShard(t, func(c *Config) { c.CacheBytes, c.ReadBytes = 1, limit }, func(t *testing.T, ts *testShard) {
		var subs []uint64
		for range 30 {
			subs = append(subs, ts.subscribe("news", model.Limits{MaxInFlight: 100_000}))
		}
		p := ts.connect("r1", 1)
		p.publishN("news", bodySet{count: 500, size: 2000})
		c := ts.connectWithoutWindow("r2")
		for _, sub := range subs {
			c.attach(attachment{sub: sub, gen: 1, credit: 1 << 40})
		}
		got := 0
		for window := uint64(0); got < 30*500; window += 100_000 {
			c.send(&pb.DeliveryWindow{Bytes: window})
			got += len(c.deliveries())
			if n := ts.leader.Status().ReadBytes; n > limit+message.ChunkBytes {
				t.Fatalf("%d bytes are read ahead, above the limit", n)
			}
			if window > 100_000_000 {
				t.Fatalf("dispatch stopped after %d deliveries", got)
			}
		}
		if n := ts.leader.Status().ReadBytes; n > 4096 {
			t.Fatalf("%d bytes are still read ahead after the replays", n)
		}
	})
}

// A link gets its status when it attaches, and then after significant changes, at most once a second.
func TestLinkGetsSignificantStatusChangesOncePerSecond(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 100})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.receive()
		c.attach(attachment{sub: sub, gen: 1, credit: 0})
		c.want("attached 1.1 backlog 0")
		for range 10 {
			p.publishN("news", bodySet{count: 5, size: 10})
		}
		c.want()
		time.Sleep(1500 * time.Millisecond)
		c.want("status 1.1 backlog 50 gap 0")
		time.Sleep(10 * time.Second)
		c.want()
		for range 8 { // each change is significant
			p.publishN("news", bodySet{count: 5, size: 10})
			time.Sleep(250 * time.Millisecond)
		}
		if got := strings.Split(c.receive(), "\n"); len(got) < 2 || len(got) > 3 {
			t.Fatalf("got updates %v in two seconds, want 2 or 3", got)
		}
		time.Sleep(3 * time.Second)
		c.receive()
		p.publishN("news", bodySet{count: 2, size: 10}) // not significant
		time.Sleep(3 * time.Second)
		c.want()
		p.publishN("news", bodySet{count: 100, size: 10})
		time.Sleep(3 * time.Second)
		c.want("status 1.1 backlog 100 gap 92")
		ts.setLimits(sub, model.Limits{MaxMessages: 50})
		time.Sleep(3 * time.Second)
		c.want("status 1.1 backlog 50 gap 142")
	})
}

// A failed proposal ends the epoch, and the next epoch starts from the applied state.
func TestFailedProposalEndsEpoch(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		c := ts.connect("r2", 1)
		c.receive()
		ts.raft.set(func(f *fakeRaft) { f.fail = raft.ErrVoid })
		c.attach(attachment{sub: sub, gen: 1, credit: 10})
		c.want()
		if c.closeReason() == "" || ts.leader.Status().Leading {
			t.Fatal("the epoch has not ended")
		}
		ts.raft.set(func(f *fakeRaft) { f.epoch++ })
		ts.lead() // a new epoch in the same term
		c = ts.reconnect(c)
		c.receive()
		c.attach(attachment{sub: sub, gen: 1, credit: 10})
		c.want("attached 1.1 backlog 0")
	})
}
