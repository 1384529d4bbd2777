package leader

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// wantCounts checks the delivery-count of each delivery that the agent has received since the last call.
func wantCounts(t *testing.T, a *fakeClient, want string) []rpc.Deliver {
	t.Helper()
	list := a.deliveries()
	var counts []uint32
	for _, d := range list {
		counts = append(counts, d.Attempts+d.Interrupted)
	}
	if got := fmt.Sprint(counts); got != want {
		t.Fatalf("delivery counts %s, want %s", got, want)
	}
	return list
}

// Each death of the consumer's router raises the delivery-count, whether or not the leader dies with it, and none
// counts toward max-deliveries.
func TestG04RouterDeathRaisesDeliveryCount(t *testing.T) {
	for _, shared := range []bool{false, true} {
		for _, leaderDies := range []bool{false, true} {
			t.Run(fmt.Sprintf("shared=%t/leaderDies=%t", shared, leaderDies), func(t *testing.T) {
				withShard(t, nil, func(t *testing.T, ts *testShard) {
					start := ts.subscribe
					if shared {
						start = ts.subscribeShared
					}
					sub := start("jobs", model.Limits{MaxDeliveries: 1})
					ts.connect("p", 1).publish("jobs", "1", "2")
					for i := range uint64(4) {
						c := ts.connect("c", i+1)
						c.attach(attachment{sub: sub, gen: i + 1, credit: 10})
						c.send(&pb.ReattachDone{})
						time.Sleep(time.Second) // a tick finds that the previous process is gone
						wantCounts(t, c, fmt.Sprint([]uint64{i, i}))
						c.disconnect()
						if leaderDies {
							ts.restart()
						}
					}
				})
			})
		}
	}
}

// Only counted failures reach max-deliveries. Both counts survive leader changes, and an outcome that is repeated to a
// new leader counts once.
func TestG06OnlyCountedFailuresReachMaxDeliveries(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxDeliveries: 3})
		c := ts.connect("c", 1)
		c.publish("news", "poison", "prefetched")
		c.attach(attachment{sub: sub, gen: 1, credit: 2})
		for i := range 3 {
			ts.sleep(6 * time.Second) // a message that has failed twice holds back the next one for 5 s
			d := wantCounts(t, c, fmt.Sprint([]int{i, i}))
			report := func() {
				c.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed, d[0])
				c.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed|rpc.FlagUncounted, d[1])
			}
			report()
			ts.restart()
			c = ts.reconnect(c)
			c.attach(attachment{sub: sub, gen: 1, credit: 0}, unackedOf(d...)...)
			report()
			c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 2})
		}
		if s := ts.stats(sub); s.Causes["max-deliveries"] != 1 || s.Messages != 1 {
			t.Fatalf("dropped %v with %d left, want only the poison message dropped", s.Causes, s.Messages)
		}
		wantSeqs(t, c, "2x3!")
	})
}

// When a router connects again without an exclusive link, that link's deliveries return to the backlog and count toward
// max-messages. The deliveries stay in flight while the router is absent, and if the router reattaches the link.
func TestG06DeliveriesOfALostExclusiveLinkCountTowardTheLimit(t *testing.T) {
	for _, test := range []struct {
		name               string
		reconnect          func(ts *testShard, old *fakeClient, sub uint64, held []rpc.Deliver)
		messages, inFlight uint64
	}{
		{"the router restarts", func(ts *testShard, old *fakeClient, _ uint64, _ []rpc.Deliver) {
			ts.connect(old.name, old.incarnation+1).send(&pb.ReattachDone{})
		}, 2, 0},
		{"the link has ended at the router", func(ts *testShard, old *fakeClient, _ uint64, _ []rpc.Deliver) {
			ts.reconnect(old).send(&pb.ReattachDone{})
		}, 2, 0},
		{"the router reattaches the link", func(ts *testShard, old *fakeClient, sub uint64, held []rpc.Deliver) {
			ts.reconnect(old).send(&pb.Attach{Sub: sub, Gen: 1, Unacked: unackedOf(held...)}, &pb.ReattachDone{})
		}, 3, 3},
		{"the new session ends before the leader handles the attach", func(ts *testShard, old *fakeClient, sub uint64, held []rpc.Deliver) {
			// The leader handles attaches only between commands, so keep a command in flight.
			ts.raft.set(func(f *fakeRaft) { f.hold = true })
			ts.connect("p", 1).publish("other", "delays the attach")
			router := ts.reconnect(old)
			router.send(&pb.Attach{Sub: sub, Gen: 1, Unacked: unackedOf(held...)}, &pb.ReattachDone{})
			router.disconnect()
			ts.raft.release()
		}, 3, 3},
		{"an earlier process of the router connects", func(ts *testShard, old *fakeClient, _ uint64, _ []rpc.Deliver) {
			ts.connect(old.name, old.incarnation-1).send(&pb.ReattachDone{})
		}, 3, 3},
		{"another router connects", func(ts *testShard, _ *fakeClient, _ uint64, _ []rpc.Deliver) {
			ts.connect("other", 2).send(&pb.ReattachDone{})
		}, 3, 3},
	} {
		t.Run(test.name, func(t *testing.T) {
			withShard(t, nil, func(t *testing.T, ts *testShard) {
				sub := ts.subscribe("news", model.Limits{MaxMessages: 2})
				ts.subscribe("other", model.Limits{})
				router := ts.connect("r", 2)
				router.attach(attachment{sub: sub, gen: 1, credit: 3})
				router.publish("news", "1", "2", "3")
				held := wantCounts(t, router, "[0 0 0]")
				router.disconnect()

				test.reconnect(ts, router, sub, held)
				ts.sleep(2 * time.Second) // a tick checks the backlogs that rely on an exemption
				if s := ts.stats(sub); s.Messages != test.messages || s.InFlight != test.inFlight {
					t.Fatalf("%d messages, %d in flight; want %d and %d", s.Messages, s.InFlight, test.messages, test.inFlight)
				}

				// The next link gets the remaining messages, with a delivery-count that was raised once.
				next := ts.connect("next", 1)
				next.attach(attachment{sub: sub, gen: 2, credit: 3})
				wantCounts(t, next, fmt.Sprint(slices.Repeat([]int{1}, int(test.messages))))
			})
		})
	}
}
