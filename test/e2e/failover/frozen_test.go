package failover

import (
	"context"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A worker's node freezes, and another worker finishes all jobs. When the node wakes, it has copies of some in its socket
// buffers or, if it was the leader, in its outdated backlog.
func TestG04FrozenNodeRepeatsNoJobAsAFirstDelivery(t *testing.T) {
	testenv.SoakOnly(t)
	for _, role := range []string{"follower", "leader", "router", "edge"} {
		t.Run(role, func(t *testing.T) {
			members := []string{"a", "b", "c"}
			s := begin(t, cluster.Options{
				Routers: []cluster.Router{{Name: "router", To: members}, {Name: "edge", To: members, Edge: true}},
			})
			s.Cluster.WaitBalanced(actor.Timeout)
			var address struct{ Shard uint32 }
			if err := s.Cluster.Nodes[0].Get(admin.PathExplain+"?address=jobs", &address); err != nil {
				t.Fatal(err)
			}
			leader := s.Cluster.Leader(address.Shard, actor.Timeout)
			followers := s.Cluster.Others(leader)
			frozen := map[string]*cluster.Node{
				"follower": followers[0], "leader": leader, "router": s.Cluster.Named("router"), "edge": s.Cluster.Named("edge"),
			}[role]
			late, busy := newWorker(t, frozen), newWorker(t, followers[1])
			const jobs = 20

			s.Step("freeze node %s", frozen.Name)
			if frozen == leader {
				late.allow(1)
				busy.publish("old", 1+jobs)
				late.finishJob()
				frozen.Pause()
				late.allow(jobs + 1)
			} else {
				late.allow(1 + jobs + 1)
				busy.publish("old", 1)
				late.finishJob() // so its credit has reached the leader
				frozen.Pause()
				busy.publish("old", jobs)
			}
			busy.allow(jobs)
			for range jobs {
				busy.finishJob()
			}

			s.Step("wake it")
			busy.publish("new", 1)
			frozen.Continue()
			for m := late.finishJob(); m.Value != "new"; m = late.finishJob() {
				if m.Header.FirstAcquirer || m.Header.DeliveryCount == 0 {
					t.Fatalf("a finished job came again with the header %+v", m.Header)
				}
			}
		})
	}
}

// worker publishes to and consumes the queue "jobs".
type worker struct {
	t        *testing.T
	ctx      context.Context
	sender   *goamqp.Sender
	receiver *goamqp.Receiver
}

func newWorker(t *testing.T, n *cluster.Node) *worker {
	ctx, cancel := context.WithTimeout(t.Context(), 2*actor.Timeout)
	t.Cleanup(cancel)
	w := &worker{t: t, ctx: ctx}
	conn, err := actor.Dial(n, n.Name, actor.User{})
	w.check(err)
	t.Cleanup(func() { conn.Close() })
	session, err := conn.NewSession(ctx, nil)
	w.check(err)
	w.receiver, err = session.NewReceiver(ctx, "jobs", &goamqp.ReceiverOptions{
		Credit: -1, SourceCapabilities: []string{"queue"}, SettlementMode: goamqp.ReceiverSettleModeSecond.Ptr(),
	})
	w.check(err)
	w.sender, err = session.NewSender(ctx, "jobs", nil)
	w.check(err)
	return w
}

func (w *worker) check(err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}

func (w *worker) allow(jobs uint32) { w.check(w.receiver.IssueCredit(jobs)) }

func (w *worker) publish(body string, count int) {
	w.t.Helper()
	for range count {
		w.check(w.sender.Send(w.ctx, &goamqp.Message{Value: body}, nil))
	}
}

// finishJob accepts the next job, and waits for the confirmation.
func (w *worker) finishJob() *goamqp.Message {
	w.t.Helper()
	m, err := w.receiver.Receive(w.ctx, nil)
	w.check(err)
	w.check(w.receiver.AcceptMessage(w.ctx, m))
	return m
}
