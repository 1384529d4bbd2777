package leader

import (
	"fmt"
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
