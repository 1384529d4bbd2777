package leader

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/model"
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

func TestDeliverBacklogThenLive(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p := ts.connect("r1", 1)
		p.publish("news", "a", "b")
		c := ts.connect("r2", 1)
		c.receive()
		c.attach(sub, 1, 3)
		c.want("attached 1.1 backlog 2", "deliver 1.1 #1 a", "deliver 1.1 #2 b")
		p.publish("news", "c", "d")
		c.want("deliver 1.1 #3 c")
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 4})
		c.want("deliver 1.1 #4 d")
		list := []rpc.Deliver{{Seq: 1}, {Seq: 2}, {Seq: 4}}
		c.accept(sub, 1, list...)
		c.want("committed 1.1 1 2 4")
		if cur := ts.cursor(sub); cur.Floor.Seq != 2 || cur.Ranges != 1 || cur.Backlog.Messages != 1 {
			t.Fatalf("unexpected cursor %+v", cur)
		}
		if s := ts.stats(sub); s.InFlight != 1 || s.Router != "r2" || stalledBy(s) != rpc.StallNoCredit || s.Acked != 3 || s.Stored != 4 {
			t.Fatalf("unexpected stats %+v", s)
		}
	})
}

// Acknowledgements of adjacent messages form one range in the command.
func TestAcksMergeIntoRanges(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		ts.subscribe("other", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 100)
		for range 10 {
			p.publish("news", "x")
			p.publish("other", "y")
		}
		list := c.deliveries()
		if len(list) != 10 {
			t.Fatalf("%d deliveries", len(list))
		}
		c.accept(sub, 1, append(list[5:10:10], list[0], list[1], list[3])...)
		last := ts.raft.all()[ts.raft.count()-1]
		if len(last.Ack) != 1 || len(last.Ack[0].Ranges) != 3 {
			t.Fatalf("got acks %+v, want one with three ranges", last.Ack)
		}
	})
}

func TestOutcomes(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 5)
		p.publish("news", "1", "2", "3", "4", "5", "6")
		d := wantSeqs(t, c, "1 2 3 4 5")
		entries := ts.raft.count()
		c.outcome(sub, 1, rpc.Released, 0, d[2])
		c.want("committed 1.1 3") // no command is needed
		c.outcome(sub, 1, rpc.Modified, 0, d[1])
		c.want("committed 1.1 2")
		if ts.raft.count() != entries {
			t.Fatal("a release caused a command")
		}
		c.outcome(sub, 1, rpc.Modified, rpc.FlagFailed, d[0])
		c.want("committed 1.1 1")
		c.outcome(sub, 1, rpc.Rejected, 0, d[3])
		c.want("committed 1.1 4")
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 9})
		// Redeliveries come first, in order and flagged.
		again := wantSeqs(t, c, "1x1! 2! 3! 6")
		// An outcome for an earlier attempt is acknowledged and ignored.
		c.outcome(sub, 1, rpc.Accepted, 0, d[0])
		c.want("ignored 1.1 1")
		if n := ts.stats(sub).InFlight; n != 5 {
			t.Fatalf("got %d in flight, want 5", n)
		}
		c.accept(sub, 1, again...)
		c.accept(sub, 1, d[4])
		c.receive()
		cur := ts.cursor(sub)
		if cur.Backlog.Messages != 0 || cur.Acked.Messages != 5 || cur.Dropped.Messages != 1 || cur.Gap.Version != 0 {
			t.Fatalf("unexpected cursor %+v", cur)
		}
		if s := ts.stats(sub); s.Causes["rejected"] != 1 || s.Floor != 6 {
			t.Fatalf("unexpected stats %+v", s)
		}
		// So are outcomes for settled and unknown messages.
		c.accept(sub, 1, d[4], rpc.Deliver{Seq: 77})
		c.want("ignored 1.1 5 77")
	})
}

// Nothing is dispatched while the failure of an earlier message is being committed.
func TestG03FailedIsNotOvertaken(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 3)
		p.publish("news", "1", "2", "3", "4")
		d := wantSeqs(t, c, "1 2 3")
		c.receive()
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		c.outcome(sub, 1, rpc.Modified, rpc.FlagFailed, d[0])
		c.outcome(sub, 1, rpc.Released, 0, d[1])
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 10})
		c.want("committed 1.1 2")
		ts.raft.release()
		c.want("committed 1.1 1", "deliver 1.1 #1 1 count 1 again", "deliver 1.1 #2 2 again", "deliver 1.1 #4 4")
	})
}

// An undeliverable-here message is parked until another link attaches.
func TestUndeliverableHere(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 100)
		p.publish("news", "1", "2", "3")
		d := wantSeqs(t, c, "1 2 3")
		c.outcome(sub, 1, rpc.Modified, rpc.FlagUndeliverable, d[0])
		c.outcome(sub, 1, rpc.Modified, rpc.FlagUndeliverable|rpc.FlagFailed, d[1])
		c.accept(sub, 1, d[2])
		wantSeqs(t, c, "")
		if s := ts.stats(sub); s.Parked != 2 || s.InFlight != 0 {
			t.Fatalf("unexpected stats %+v", s)
		}
		c.attach(sub, 2, 100)
		wantSeqs(t, c, "1! 2x1!")
	})
}

// A parked message stays parked for its link across sessions and leaders, whether or not its outcome was acknowledged.
// A new link gets it.
func TestUndeliverableHereSurvivesFailover(t *testing.T) {
	for name, change := range map[string]func(*testShard){"new leader": (*testShard).restart,
		"new epoch": func(ts *testShard) { ts.depose(); ts.elect() }, "new session": func(*testShard) {}} {
		t.Run(name, func(t *testing.T) {
			withShard(t, nil, func(t *testing.T, ts *testShard) {
				sub := ts.subscribe("news", model.Limits{})
				p, c := ts.connect("r1", 1), ts.connect("r2", 1)
				c.attach(sub, 1, 100)
				p.publish("news", "1", "2", "3", "4", "5")
				d := wantSeqs(t, c, "1 2 3 4 5")
				c.outcome(sub, 1, rpc.Modified, rpc.FlagUndeliverable, d[0])
				c.outcome(sub, 1, rpc.Modified, rpc.FlagUndeliverable|rpc.FlagFailed, d[1], d[2])
				c.accept(sub, 1, d[3])
				c.receive()
				c.disconnect()
				change(ts)
				// The router has no acknowledgement for 3 and sends its outcome again. 5 is unsettled.
				c = ts.reconnect(c)
				c.receive()
				c.send(&pb.Attach{Sub: sub, Gen: 1, Credit: 100, Unacked: unackedOf(d[2], d[4]), Parked: []uint64{1, 2, 3, 4, 99}})
				c.outcome(sub, 1, rpc.Modified, rpc.FlagUndeliverable|rpc.FlagFailed, d[2])
				p = ts.reconnect(p)
				p.publish("news", "6")
				wantSeqs(t, c, "6")
				if s := ts.stats(sub); s.Parked != 3 || s.InFlight != 2 || s.Messages != 5 {
					t.Fatalf("unexpected stats %+v", s)
				}
				c.attach(sub, 2, 100)
				wantSeqs(t, c, "1! 2x1! 3x1! 5! 6!")
			})
		})
	}
}

func TestMaxInFlightAndTheFloor(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxInFlight: 3})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 1000)
		p.publishN("news", 20, 10)
		d := wantSeqs(t, c, "1 2 3")
		if s := ts.stats(sub); stalledBy(s) != rpc.StallUnacked {
			t.Fatalf("got stall %q, want unacknowledged deliveries", stalledBy(s))
		}
		// Acknowledge later messages while the first stays unsettled, until there are too many ranges.
		total := 3
		for range 20 {
			c.accept(sub, 1, d[len(d)-1])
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
		c.outcome(sub, 1, rpc.Modified, rpc.FlagUndeliverable, d[0], d[1])
		c.deliveries()
	})
}

// Alternating acknowledgements and rejections behind an unsettled message form one range, and stop nothing.
func TestG14OneOpenMessageStopsNothing(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxInFlight: 5})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 1000)
		p.publishN("news", 200, 10)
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
						c.outcome(sub, gen, rpc.Rejected, 0, d)
					default:
						c.accept(sub, gen, d)
					}
				}
				peak = max(peak, ts.cursor(sub).Ranges)
			}
		}
		rounds()
		if s := ts.stats(sub); peak != 1 || s.Messages != 1 || stalledBy(s) != rpc.StallUnacked {
			t.Fatalf("got %d ranges and stats %+v", peak, s)
		}
		// A new leader knows the ranges but no deliveries. It must still dispatch the first message.
		ts.restart()
		gen, first = 2, nil
		c = ts.reconnect(c)
		c.attach(sub, gen, 1000)
		rounds()
		if first == nil || peak != 1 {
			t.Fatalf("after the leader change: got first delivery %v, %d ranges and stats %+v", first, peak, ts.stats(sub))
		}
		c.accept(sub, gen, *first)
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
		c.attach(sub, 1, 1000)
		p.publishN("news", 200, 10)
		for {
			list := c.deliveries()
			if len(list) == 0 {
				break
			}
			for _, d := range list {
				if d.Seq%2 == 1 {
					c.outcome(sub, 1, rpc.Modified, rpc.FlagUndeliverable, d)
				} else {
					c.accept(sub, 1, d)
				}
			}
		}
		cur, s := ts.cursor(sub), ts.stats(sub)
		if cur.Ranges != 100 || s.Parked != 100 || stalledBy(s) != rpc.StallParked {
			t.Fatalf("got %d ranges and stats %+v", cur.Ranges, s)
		}
	})
}

func TestDrain(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxInFlight: 4})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.receive()
		c.attach(sub, 1, 0)
		p.publish("news", "1", "2")
		c.receive()
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 5, Drain: true})
		c.want("deliver 1.1 #1 1", "deliver 1.1 #2 2", "drained 1.1 limit 5")
		p.publish("news", "3", "4", "5")
		c.want() // the drain has used up the credit
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 6, Drain: true})
		c.want("deliver 1.1 #3 3") // using up the credit needs no Drained
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 10, Drain: true})
		c.want("deliver 1.1 #4 4", "drained 1.1 limit 10") // max-in-flight is reached
		if len(ts.pending(sub)) != 5 {
			t.Fatal("the backlog does not have all 5 messages")
		}
	})
}

func TestWindow(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		one, two := ts.subscribe("a", model.Limits{}), ts.subscribe("b", model.Limits{})
		p := ts.connect("r1", 1)
		p.publishN("a", 100, 1000)
		p.publishN("b", 100, 1000)
		c := ts.connectWithoutWindow("r2")
		c.attach(one, 1, 1000)
		c.attach(two, 1, 1000)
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

// A new generation ends the old link, whose deliveries are redelivered and flagged.
func TestG04Takeover(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 3)
		p.publish("news", "1", "2", "3", "4")
		d := wantSeqs(t, c, "1 2 3")
		c.accept(sub, 1, d[1])
		c.receive()
		other := ts.connect("r3", 1)
		other.receive()
		// An outcome that arrives after the new generation is proposed still counts, and the new link waits for it.
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		other.attach(sub, 2, 10)
		c.accept(sub, 1, d[0])
		c.want()
		ts.raft.release()
		c.want("ended 1.1 amqp:link:stolen")
		other.want("attached 1.2 backlog 2", "deliver 1.2 #3 3 again", "deliver 1.2 #4 4")
		// A later one is void.
		c.accept(sub, 1, d[2])
		c.want("ignored 1.1 3")
		if cur := ts.cursor(sub); cur.Acked.Messages != 2 {
			t.Fatalf("a void outcome was committed: %+v", cur)
		}
		// An older generation that attaches late is refused.
		c.attach(sub, 1, 3)
		c.want("ended 1.1 amqp:link:stolen")
		if s := ts.stats(sub); s.Router != "r3" {
			t.Fatalf("unexpected stats %+v", s)
		}
	})
}

// A leader change is invisible to a link: it retains what its router holds, and gets again what was lost in transit.
func TestG04LeaderChange(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 5)
		p.publish("news", "1", "2", "3", "4", "5", "6")
		d := wantSeqs(t, c, "1 2 3 4 5")
		c.accept(sub, 1, d[1])
		c.receive()
		ts.restart()
		p = ts.reconnect(p)
		p.publish("news", "7")
		c = ts.reconnect(c)
		c.receive()
		// The router holds 3 and 5, and an unacknowledged outcome for 4. Message 1 was lost in transit.
		c.attach(sub, 1, 10, unackedOf(d[2], d[3], d[4])...)
		c.accept(sub, 1, d[3])
		c.want("attached 1.1 backlog 6", "deliver 1.1 #1 1 again", "deliver 1.1 #6 6 again", "deliver 1.1 #7 7", "committed 1.1 4")
		c.accept(sub, 1, d[2], d[4])
		c.want("committed 1.1 3 5")
		if cur := ts.cursor(sub); cur.Acked.Messages != 4 || cur.Gen != 1 {
			t.Fatalf("unexpected cursor %+v", cur)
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
		c.attach(sub, 1, many)
		var d []rpc.Deliver
		for range many / 100 {
			p.publishN("news", 100, 10)
			d = append(d, c.deliveries()...)
		}
		if len(d) != many {
			t.Fatalf("got %d deliveries, want all", len(d))
		}
		ts.restart()
		c = ts.reconnect(c)
		c.receive()
		c.send(&pb.Attach{Sub: sub, Gen: 1, Credit: 2 * many, Unacked: unackedOf(d...)})
		c.accept(sub, 1, d...)
		if again := c.deliveries(); len(again) != 0 {
			t.Errorf("%d of %d messages were redelivered", len(again), many)
		}
		if n := ts.cursor(sub).Acked.Messages; n != many {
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
		c.attach(sub, 1, 3)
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
		if n := ts.cursor(sub).Acked.Messages; n != 2 {
			t.Fatalf("unexpected number of acknowledged messages: %d", n)
		}
	})
}

// After a leader change, another router can take a subscription over only with a higher generation.
func TestGenerationBelongsToItsRouter(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 2)
		p.publish("news", "1", "2", "3")
		c.deliveries()
		ts.restart()
		stranger := ts.connect("r3", 1)
		stranger.receive()
		stranger.attach(sub, 1, 10) // the generation belongs to r2
		stranger.want("ended 1.1 amqp:link:stolen")
		stranger.attach(sub, 2, 10)
		wantSeqs(t, stranger, "1! 2! 3!")
	})
}

// A link reattaches to the same leader in a new session. Nothing is sent twice, and what was lost in transit is not
// flagged.
func TestReattachInNewSession(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 4)
		p.publish("news", "1", "2", "3", "4", "5")
		d := wantSeqs(t, c, "1 2 3 4")
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		c.accept(sub, 1, d[0])
		c.disconnect()
		if s := ts.stats(sub); s.Router != "" || s.InFlight != 4 || stalledBy(s) != rpc.StallNoLink || ts.leader.Status().Attached != 0 {
			t.Fatalf("unexpected stats %+v or status %+v", s, ts.leader.Status())
		}
		c = ts.reconnect(c)
		ts.raft.release()
		c.send(&pb.DeliveryWindow{Bytes: 1 << 40})
		c.receive()
		c.attach(sub, 1, 1, unackedOf(d[0], d[2])...)
		c.accept(sub, 1, d[0])
		c.want("attached 1.1 backlog 4", "deliver 1.1 #2 2", "ignored 1.1 1")
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 5})
		wantSeqs(t, c, "2 4 5")
	})
}

// A new leader commits the outcomes of a link that its router does not reattach.
func TestOutcomeOfEndedLink(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 3)
		p.publish("news", "1", "2", "3")
		d := wantSeqs(t, c, "1 2 3")
		ts.restart()
		c = ts.reconnect(c)
		c.receive()
		c.accept(sub, 1, d[1])
		c.want("committed 1.1 2")
		c.send(&pb.Detach{Sub: sub, Gen: 1})
		c.want("detached 1.1")
		cur := ts.cursor(sub)
		if cur.Acked.Messages != 1 || len(cur.Holders) != 0 {
			t.Fatalf("unexpected cursor %+v", cur)
		}
		// The unsettled messages go to the next link.
		c.attach(sub, 2, 10)
		wantSeqs(t, c, "1! 3!")
	})
}

func TestDetach(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 3)
		p.publish("news", "1", "2", "3", "4")
		d := wantSeqs(t, c, "1 2 3")
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		c.accept(sub, 1, d[0])
		c.send(&pb.Detach{Sub: sub, Gen: 1})
		c.want()
		ts.raft.release()
		c.want("committed 1.1 1", "detached 1.1")
		if s := ts.stats(sub); s.InFlight != 0 || stalledBy(s) != rpc.StallNoLink || s.Messages != 3 {
			t.Fatalf("unexpected stats %+v", s)
		}
		p.publish("news", "5")
		c.want()
		// A repeated detach is answered again.
		c.send(&pb.Detach{Sub: sub, Gen: 1})
		c.want("detached 1.1")
		c.attach(sub, 2, 10)
		c.want("attached 1.2 backlog 4", "deliver 1.2 #2 2 again", "deliver 1.2 #3 3 again", "deliver 1.2 #4 4", "deliver 1.2 #5 5")
	})
}

// Messages that arrive while the subscription has no link are not flagged as redelivered, even by a new leader. Those
// that may have been seen are.
func TestG04UnseenMessagesAreNotFlagged(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 2)
		p.publish("news", "1", "2", "3")
		wantSeqs(t, c, "1 2")
		c.send(&pb.Detach{Sub: sub, Gen: 1})
		p.publish("news", "4")
		ts.restart()
		p, c = ts.reconnect(p), ts.reconnect(c)
		p.publish("news", "5")
		c.attach(sub, 2, 3)
		wantSeqs(t, c, "1! 2! 3")
		c.send(&pb.Detach{Sub: sub, Gen: 2})
		ts.restart()
		c = ts.reconnect(c)
		c.attach(sub, 3, 10)
		wantSeqs(t, c, "1! 2! 3! 4 5")
		// A link that got no deliveries causes no flags.
		none := ts.subscribe("news", model.Limits{})
		c.attach(none, 1, 0)
		c.send(&pb.Detach{Sub: none, Gen: 1})
		ts.reconnect(p).publish("news", "6")
		ts.restart()
		c = ts.reconnect(c)
		c.attach(none, 2, 10)
		wantSeqs(t, c, "6")
	})
}

func TestRemoveWhileAttached(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub, stays := ts.subscribe("news", model.Limits{}), ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 10)
		p.publish("news", "1")
		p.receive()
		c.deliveries()
		ts.unsubscribe(sub)
		c.want("ended 1.1 amqp:resource-deleted")
		c.accept(sub, 1, rpc.Deliver{Seq: 1})
		c.want("ignored 1.1 1")
		c.attach(sub, 2, 10)
		c.want("ended 1.2 amqp:resource-deleted")
		ts.unsubscribe(stays)
		p.publish("news", "2")
		p.want("ack through 2 unmatched 2")
		// A new subscription to the address gets a new topic.
		again := ts.subscribe("news", model.Limits{})
		c.attach(again, 1, 10)
		p.publish("news", "3")
		wantSeqs(t, c, "2")
	})
}

// No delivery exceeds the committed high-water mark, and raising it takes few extra commands.
func TestHighWaterMarkIsCommittedFirst(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 1<<40)
		entries := ts.raft.count()
		for range 100 {
			p.publishN("news", 50, 10)
			d := c.deliveries()
			if len(d) != 50 {
				t.Fatalf("%d deliveries", len(d))
			}
			if mark := ts.cursor(sub).HighWaterMark; d[49].Seq > mark {
				t.Fatalf("delivered %d, above the high-water mark %d", d[49].Seq, mark)
			}
			c.accept(sub, 1, d...)
		}
		if n := ts.raft.count() - entries; n != 200 {
			t.Errorf("got %d commands for 100 publishes and 100 acknowledgements, want 200", n)
		}
		late := ts.subscribe("news", model.Limits{})
		p.publishN("news", 20_000, 10)
		entries = ts.raft.count()
		o := ts.connect("r3", 1)
		o.attach(late, 1, 1<<40)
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
			o.accept(late, 1, d...)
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
			c.attach(sub, 1, 0)
			p.publishN("news", 5000, 10)
			began := time.Now()
			c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 1 << 40})
			if n := len(c.deliveries()); n != 5000 || time.Since(began) > 0 {
				t.Fatalf("got %d deliveries in %v, want 5000 at once: %+v", n, time.Since(began), ts.stats(sub))
			}
		})
	}
}

// During a long replay with mixed outcomes, redeliveries precede new messages, and both are in order.
func TestG03Order(t *testing.T) {
	withShard(t, func(c *Config) { c.CacheBytes = 20_000 }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxInFlight: 200})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishN("news", 3000, 100)
		c.attach(sub, 1, 1<<40)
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
			c.attach(ts.subscribe("news", model.Limits{}), 1, 0)
		}
		busy := ts.subscribe("news", model.Limits{})
		c.attach(busy, 1, 10)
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
		st, _ := ts.machine.FindTopic(shard.Unfiltered("news"))
		ts.onLoop(func(s *leaderState) { woken <- len(s.topics.byID[st.ID].dispatch.waiters) })
		if n := <-woken; n != 1 {
			t.Fatalf("%d cursors wait at the head, want 1", n)
		}
	})
}

// A long replay does not delay a consumer that keeps up.
func TestFairness(t *testing.T) {
	withShard(t, func(c *Config) { c.CacheBytes = 1 << 20 }, func(t *testing.T, ts *testShard) {
		replay := ts.subscribe("old", model.Limits{MaxInFlight: 100_000})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		for range 20 {
			p.publishN("old", 1000, 1000)
		}
		live := ts.subscribe("new", model.Limits{})
		c.attach(live, 1, 1000)
		c.deliveries()
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		c.attach(replay, 1, 1<<40)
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
		p.publishN("news", 500, 2000)
		c := ts.connectWithoutWindow("r2")
		for _, sub := range subs {
			c.attach(sub, 1, 1<<40)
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
func TestStatusUpdates(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 100})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.receive()
		c.attach(sub, 1, 0)
		c.want("attached 1.1 backlog 0")
		for range 10 {
			p.publishN("news", 5, 10)
		}
		c.want()
		time.Sleep(1500 * time.Millisecond)
		c.want("status 1.1 backlog 50 gap 0")
		time.Sleep(10 * time.Second)
		c.want()
		for range 8 { // each change is significant
			p.publishN("news", 5, 10)
			time.Sleep(250 * time.Millisecond)
		}
		if got := strings.Split(c.receive(), "\n"); len(got) < 2 || len(got) > 3 {
			t.Fatalf("got updates %v in two seconds, want 2 or 3", got)
		}
		time.Sleep(3 * time.Second)
		c.receive()
		p.publishN("news", 2, 10) // not significant
		time.Sleep(3 * time.Second)
		c.want()
		p.publishN("news", 100, 10)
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
		c.attach(sub, 1, 10)
		c.want()
		if c.closeReason() == "" || ts.leader.Status().Leading {
			t.Fatal("the epoch has not ended")
		}
		ts.raft.set(func(f *fakeRaft) { f.epoch++ })
		ts.lead() // a new epoch in the same term
		c = ts.reconnect(c)
		c.receive()
		c.attach(sub, 1, 10)
		c.want("attached 1.1 backlog 0")
	})
}
