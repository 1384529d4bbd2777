package leader

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

func (ts *testShard) wantInUse(check *pb.LinkCheck, want bool) {
	ts.t.Helper()
	out := new(pb.CheckLinksResponse)
	if ts.request(&pb.CheckLinksRequest{Checks: []*pb.LinkCheck{check}}, out); (len(out.InUse) > 0) != want {
		ts.t.Fatalf("got %v in use, want %t", out.InUse, want)
	}
}

// A subscription is in use until a new leader has heard from its routers. Once it is fenced, no leader admits a link that
// was on its way.
func TestLinkCheckWaitsForRoutersAndFencesLateLinks(t *testing.T) {
	for _, shared := range []bool{false, true} {
		withShard(t, nil, func(t *testing.T, ts *testShard) {
			ts.request(&pb.UpdateCursorsRequest{Start: []*pb.StartCursor{{Sub: 1, Address: "news", Owner: "me", Shared: shared}}}, nil)
			check := &pb.LinkCheck{Sub: 1, Fence: 2}
			a := ts.connect("a", 1)
			a.attachAll(attachments{sub: 1, links: 1, credit: 0})
			ts.wantInUse(check, true)
			a.disconnect()
			time.Sleep(time.Minute)
			ts.wantInUse(check, true)
			ts.restart()
			ts.wantInUse(check, true)
			ts.reconnect(a).send(&pb.ReattachDone{})
			ts.wantInUse(check, false)

			ts.restart()
			b := ts.connect("b", 1)
			b.receive()
			b.attach(attachment{sub: 1, gen: 2, credit: 0})
			b.want("ended 1.2 amqp:link:detach-forced")
			b.attach(attachment{sub: 1, gen: 3, credit: 0})
			b.want("attached 1.3 backlog 0")
		})
	}
}

func TestSharedSubscriptionIsNoQueue(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.subs++
		ts.request(&pb.UpdateCursorsRequest{Start: []*pb.StartCursor{{Sub: ts.subs, Address: "jobs", Owner: "me", Shared: true}}}, nil)
		if sub, ok := ts.machine.QueueOn("jobs"); ok {
			t.Errorf("subscription %d counts as the queue", sub)
		}
		queue := ts.subscribeShared("jobs", model.Limits{})
		if sub, _ := ts.machine.QueueOn("jobs"); sub != queue {
			t.Errorf("got queue %d, want %d", sub, queue)
		}
	})
}
