package leader

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

func (a *fakeClient) timeOut(sub uint64, list ...rpc.Deliver) {
	a.outcome(sub, 1, rpc.Modified, rpc.FlagFailed|rpc.FlagOverdue, list...)
}

func TestAckTimeoutReplacesTheActiveConsumer(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{MaxActiveConsumers: 1, AckTimeoutMS: 1000})
		a, b := ts.connect("a", 1), ts.connect("b", 1)
		a.attachAll(sub, 1, 100)
		b.attachAll(sub, 1, 100)
		a.publish("jobs", "one", "two")
		got := wantSeqs(t, a, "1 2")
		a.timeOut(sub, got[0])
		wantRoles(t, ts, sub, "[b] 1")
		wantSeqs(t, b, "")
		a.timeOut(sub, got[1])
		got = wantSeqs(t, b, "1x1! 2x1!")

		// The role returns only when the successor times out too.
		time.Sleep(time.Minute)
		wantRoles(t, ts, sub, "[b] 1")
		b.timeOut(sub, got...)
		wantSeqs(t, a, "1x2! 2x2!")
	})
}

func TestAckTimeoutMovesMessageGroups(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{AckTimeoutMS: 1000})
		a, b := ts.connect("a", 1), ts.connect("b", 1)
		a.attachAll(sub, 1, 100)
		a.publishGroups("x", "x")
		a.timeOut(sub, wantSeqs(t, a, "1 2")...)
		got := wantSeqs(t, a, "1x1! 2x1!") // there is no other consumer
		b.attachAll(sub, 1, 100)
		a.timeOut(sub, got[0])
		wantSeqs(t, b, "")
		a.timeOut(sub, got[1])
		a.publishGroups("y")
		b.accept(sub, 1, wantSeqs(t, b, "1x2! 2x2! 3")...)
		wantSeqs(t, a, "")

		time.Sleep(10*time.Second + time.Second)
		a.publishGroups("x", "y")
		if toA, toB := len(a.deliveries()), len(b.deliveries()); toA != 1 || toB != 1 {
			t.Errorf("after the probation the consumers got %d and %d groups, want 1 each", toA, toB)
		}
	})
}
