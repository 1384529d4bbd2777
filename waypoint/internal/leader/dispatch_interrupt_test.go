package leader

import (
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// wantCounts checks the delivery-count of each delivery that the agent has received since the last call.
func wantCounts(t *testing.T, a *agent, want string) []rpc.Deliver {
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
				inWorld(t, nil, func(t *testing.T, w *world) {
					start := w.start
					if shared {
						start = w.share
					}
					sub := start("jobs", model.Limits{MaxDeliveries: 1})
					w.agent("p", 1).publish("jobs", "1", "2")
					for i := range uint64(4) {
						c := w.agent("c", i+1)
						c.attach(sub, i+1, 10)
						c.say(&pb.ReattachDone{})
						time.Sleep(time.Second) // a tick finds that the previous process is gone
						wantCounts(t, c, fmt.Sprint([]uint64{i, i}))
						c.lost()
						if leaderDies {
							w.restart()
						}
					}
				})
			})
		}
	}
}

// Neither a leader change alone nor a router's death raises the count of a message that was never dispatched.
func TestG04UnseenMessagesKeepTheirCount(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{})
		c := w.agent("c", 1)
		c.attach(sub, 1, 1)
		c.publish("news", "1", "2", "3")
		first := wantCounts(t, c, "[0]")
		w.restart()
		c = w.reopen(c)
		c.attach(sub, 1, 1, held(first...)...)
		wantCounts(t, c, "[0]")
		c.lost()
		c = w.agent("c", 2)
		c.attach(sub, 2, 10)
		wantCounts(t, c, "[1 1 0]")
	})
}

// A link gets nothing while the command that replaces it is in flight, because the command would not cover it.
func TestG04ReplacedLinkGetsNothingMore(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{})
		old, next := w.agent("a", 1), w.agent("b", 1)
		old.attach(sub, 1, 1)
		old.publish("news", "1", "2")
		wantCounts(t, old, "[0]")
		w.raft.set(func(f *fakeRaft) { f.hold = true })
		next.attach(sub, 2, 10)
		old.say(&pb.Credit{Sub: sub, Gen: 1, Limit: 10})
		w.raft.release()
		wantCounts(t, old, "[]")
		wantCounts(t, next, "[1 0]")
	})
}

// Only counted failures reach max-deliveries. Both counts survive leader changes, and an outcome that is repeated to a
// new leader counts once.
func TestG06OnlyCountedFailuresReachMaxDeliveries(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{MaxDeliveries: 3})
		c := w.agent("c", 1)
		c.publish("news", "poison", "prefetched")
		c.attach(sub, 1, 2)
		for i := range 3 {
			d := wantCounts(t, c, fmt.Sprint([]int{i, i}))
			report := func() {
				c.outcome(sub, 1, rpc.Modified, rpc.FlagFailed, d[0])
				c.outcome(sub, 1, rpc.Modified, rpc.FlagFailed|rpc.FlagUncounted, d[1])
			}
			report()
			w.restart()
			c = w.reopen(c)
			c.attach(sub, 1, 0, held(d...)...)
			report()
			c.say(&pb.Credit{Sub: sub, Gen: 1, Limit: 2})
		}
		if s := w.stats(sub); s.Causes["max-deliveries"] != 1 || s.Messages != 1 {
			t.Fatalf("dropped %v with %d left, want only the poison message dropped", s.Causes, s.Messages)
		}
		wantSeqs(t, c, "2x3!")
	})
}
