package leader

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Lowering max-deliveries drops a message at once if the subscription has no link, and otherwise when it is returned or
// dispatch reaches it.
func TestLoweringMaxDeliveriesDropsExhaustedMessages(t *testing.T) {
	for _, c := range []struct {
		name string
		then func(ts *testShard, a *fakeClient, sub uint64, d []rpc.Deliver)
	}{
		{"no link", func(ts *testShard, a *fakeClient, sub uint64, d []rpc.Deliver) {
			a.outcome(onLink{sub: sub, gen: 1}, rpc.Released, 0, d...)
			a.send(&pb.Detach{Sub: sub, Gen: 1})
			ts.setLimits(sub, model.Limits{MaxDeliveries: 2})
		}},
		{"in flight", func(ts *testShard, a *fakeClient, sub uint64, d []rpc.Deliver) {
			ts.setLimits(sub, model.Limits{MaxDeliveries: 2})
			ts.wantPending(sub, span(1, 3))
			a.outcome(onLink{sub: sub, gen: 1}, rpc.Released, 0, d...)
		}},
		{"waiting for credit", func(ts *testShard, a *fakeClient, sub uint64, d []rpc.Deliver) {
			a.send(&pb.Credit{Sub: sub, Gen: 1})
			a.outcome(onLink{sub: sub, gen: 1}, rpc.Released, 0, d...)
			ts.setLimits(sub, model.Limits{MaxDeliveries: 2})
			a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 100})
		}},
		{"after a new leader", func(ts *testShard, a *fakeClient, sub uint64, d []rpc.Deliver) {
			a.outcome(onLink{sub: sub, gen: 1}, rpc.Released, 0, d...)
			a.send(&pb.Detach{Sub: sub, Gen: 1})
			ts.raft.set(func(f *fakeRaft) { f.hold = true })
			go ts.tryRequest(&pb.UpdateCursorsRequest{Limits: []*pb.CursorLimits{{Sub: sub,
				Limits: model.Limits{MaxDeliveries: 2}.Encode()}}}, nil)
			ts.wait()
			ts.depose()
			ts.raft.release() // the change of limits is the old leader's last command
			ts.elect()
		}},
		{"a new link", func(ts *testShard, a *fakeClient, sub uint64, d []rpc.Deliver) {
			a.disconnect()
			ts.setLimits(sub, model.Limits{MaxDeliveries: 2})
			ts.connect("r3", 1).attach(attachment{sub: sub, gen: 2, credit: 100})
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			withShard(t, nil, func(t *testing.T, ts *testShard) {
				sub := ts.subscribe("jobs", model.Limits{})
				p, a := ts.connect("r1", 1), ts.connect("r2", 1)
				p.publishN("jobs", bodySet{count: 3, size: 2})
				a.attach(attachment{sub: sub, gen: 1, credit: 100})
				d := wantSeqs(t, a, "1 2 3")
				a.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed, d[1])
				d = wantSeqs(t, a, "2x1!")
				a.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed, d...)
				d = wantSeqs(t, a, "2x2!")
				c.then(ts, a, sub, d)
				time.Sleep(time.Second)
				ts.wait()
				ts.wantPending(sub, []uint64{1, 3})
				if got := ts.dropCauses(sub); got != "max-deliveries:1" {
					t.Fatalf("unexpected drops: %s", got)
				}
			})
		})
	}
}
