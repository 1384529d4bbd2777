package leader

import (
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

var singleActive = model.Limits{MaxActiveConsumers: 1}

func wantRoles(t *testing.T, ts *testShard, sub uint64, want string) {
	t.Helper()
	if s := ts.stats(sub); fmt.Sprint(s.ActiveRouters, s.Standby) != want {
		t.Fatalf("got active routers %v and %d on standby, want %s", s.ActiveRouters, s.Standby, want)
	}
}

func TestSingleActiveConsumerTakeover(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", singleActive)
		p, a, b := ts.connect("p", 1), ts.connect("a", 1), ts.connect("b", 1)
		a.attachAll(sub, 1, 2)
		b.receive()
		b.attachAll(sub, 1, 5)
		p.publish("jobs", "one", "two", "three")
		got := wantSeqs(t, a, "1 2")
		b.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 5, Drain: true})
		b.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 10})
		b.want("attached 1.1 backlog 0 standby", "drained 1.1 limit 5")
		wantRoles(t, ts, sub, "[a] 1")

		// A link that loses its session stays active.
		a.disconnect()
		b.want()
		a = ts.reconnect(a)
		a.send(&pb.Attach{Sub: sub, Gen: 1, Active: true, Unacked: []*pb.UnackedDelivery{{Seq: 1}, {Seq: 2}}}, &pb.ReattachDone{})
		wantRoles(t, ts, sub, "[a] 1")

		a.outcome(sub, 1, rpc.Modified, rpc.FlagFailed, got[1])
		a.send(&pb.Detach{Sub: sub, Gen: 1})
		b.want("status 1.1 backlog 3 gap 0", "deliver 1.1 #1 one again", "deliver 1.1 #2 two count 1 again", "deliver 1.1 #3 three")
	})
}

// The standby reattaches first, and the active link returns its later message to the new leader.
func TestG03SingleActiveConsumerSurvivesALeaderChange(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", singleActive)
		a, b := ts.connect("a", 1), ts.connect("b", 1)
		a.attachAll(sub, 1, 2)
		b.attachAll(sub, 1, 10)
		a.publish("jobs", "one", "two")
		got := wantSeqs(t, a, "1 2")
		a.outcome(sub, 1, rpc.Released, 0, got[0])
		ts.restart()
		b = ts.reconnect(b)
		b.attachAll(sub, 1, 10)
		b.publish("jobs", "three")
		a = ts.reconnect(a)
		a.send(&pb.Attach{Sub: sub, Gen: 1, Active: true, Unacked: []*pb.UnackedDelivery{{Seq: 2}}}, &pb.ReattachDone{})
		wantRoles(t, ts, sub, "[a] 1")
		a.outcome(sub, 1, rpc.Released, 0, got[1])
		a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 10})
		wantSeqs(t, a, "1! 2! 3")
		wantSeqs(t, b, "")

		// The standby takes over when the active link's router has restarted.
		ts.connect("a", 2)
		time.Sleep(time.Second)
		wantSeqs(t, b, "1! 2! 3!")
	})
}

func TestSingleActiveConsumerKeepsOrder(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		a, b := ts.connect("a", 1), ts.connect("b", 1)
		a.attachAll(sub, 1, 0)
		b.attachAll(sub, 1, 10)
		a.publish("jobs", "one")
		got := wantSeqs(t, b, "1")

		// The new limit demotes b, but a waits for b's delivery, and then for that message's back-off.
		ts.setLimits(sub, model.Limits{MaxActiveConsumers: 1, RedeliveryDelayMS: 1000})
		b.want("status 1.1 backlog 1 gap 0 standby")
		a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 10})
		a.publish("jobs", "two")
		b.outcome(sub, 1, rpc.Modified, rpc.FlagFailed, got...)
		wantSeqs(t, a, "")
		time.Sleep(2 * time.Second)
		wantSeqs(t, a, "1x1! 2")

		ts.setLimits(sub, model.Limits{})
		a.publish("jobs", "three")
		wantSeqs(t, b, "3")
	})
}
