package leader

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/move"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// gatedMover is a fakeMover that blocks until gate is closed.
type gatedMover struct {
	fakeMover
	gate chan struct{}
}

func (g *gatedMover) Move(ctx context.Context, list []move.Message) []error {
	select {
	case <-g.gate:
	case <-ctx.Done():
	}
	return g.fakeMover.Move(ctx, list)
}

// requeue starts a requeue and returns a channel for its formatted result.
func (ts *testShard) requeue(in *pb.RequeueRequest) (response <-chan string) {
	out := make(chan string, 1)
	go func() {
		got := new(pb.RequeueResponse)
		err := ts.tryRequest(in, got)
		out <- fmt.Sprint(showRequeue(got), " ", err)
	}()
	ts.wait()
	return out
}

// showRequeue formats a response. Protobuf's own text format is deliberately unstable.
func showRequeue(r *pb.RequeueResponse) string {
	var failed []string
	for _, f := range r.Failed {
		failed = append(failed, fmt.Sprintf("{Seq:%d Error:%s}", f.Seq, f.Error))
	}
	return fmt.Sprintf("{Requeued:%d Busy:%d Failed:%v Next:%d}", r.Requeued, r.Busy, failed, r.Next)
}

func wantResponse(t *testing.T, response <-chan string, want string) {
	t.Helper()
	select {
	case got := <-response:
		if got != want {
			t.Errorf("\n got %s\nwant %s", got, want)
		}
	default:
		t.Error("got no response")
	}
}

func TestRequeueMovesAMebibyteAndListsEveryFailure(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) {
		sub := ts.subscribe("dead", model.Limits{})
		m := amqp.Message{Data: [][]byte{make([]byte, 440)}} // with all overheads, it counts as 1 KiB
		ts.connect("r1", 1).publish("dead", slices.Repeat([]string{string(m.Append(nil))}, 1500)...)
		request := &pb.RequeueRequest{Sub: sub, Count: 10_000, To: "jobs"}

		o.set(func(o *fakeMover) { o.fail = errors.New("full") })
		response := new(pb.RequeueResponse)
		ts.request(request, response)
		if len(response.Failed) != 1024 {
			t.Errorf("%d failures are listed, want 1024", len(response.Failed))
		}

		o.set(func(o *fakeMover) { o.fail = nil })
		wantResponse(t, ts.requeue(request), "{Requeued:1024 Busy:0 Failed:[] Next:1025} <nil>")
	})
}

// A requeue is answered even if its messages are purged while they are being moved.
func TestRequeueIsAnsweredWhenItsMessagesArePurged(t *testing.T) {
	for name, test := range map[string]struct {
		purge func(ts *testShard, purge, arrive func())
		want  string
	}{
		"before the move": {
			func(ts *testShard, purge, arrive func()) { purge(); arrive() },
			"{Requeued:0 Busy:0 Failed:[{Seq:1 Error:the message was dropped in the meantime} " +
				"{Seq:2 Error:the message was dropped in the meantime}] Next:0} <nil>",
		},
		"during the move": {
			func(ts *testShard, purge, arrive func()) {
				ts.raft.set(func(f *fakeRaft) { f.hold = true })
				purge()
				arrive()
				ts.raft.release()
			},
			"{Requeued:2 Busy:0 Failed:[] Next:0} <nil>",
		},
	} {
		t.Run(name, func(t *testing.T) {
			g := &gatedMover{}
			withShard(t, func(c *Config) { c.Mover = g }, func(t *testing.T, ts *testShard) {
				g.gate = make(chan struct{})
				sub := ts.subscribe("dead", model.Limits{})
				ts.connect("r1", 1).publishValues("dead", "a", "b")
				answer := ts.requeue(&pb.RequeueRequest{Sub: sub, Count: 10, To: "x"})
				test.purge(ts, func() {
					go func() { _ = ts.tryRequest(&pb.DropMessagesRequest{Sub: sub, Through: 2}, nil) }()
					ts.wait()
				}, func() {
					close(g.gate)
					ts.wait()
				})
				wantResponse(t, answer, test.want)
				ts.wantPending(sub, nil)
			})
		})
	}
}

// A failed requeue preserves a message's age, its failure count and its undeliverable-here state.
func TestFailedRequeueRestoresMessage(t *testing.T) {
	const wants = "{Requeued:0 Busy:0 Failed:[{Seq:%d Error:gone}] Next:0} <nil>"
	fails := func(t *testing.T, test func(t *testing.T, ts *testShard)) {
		withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) {
			o.set(func(o *fakeMover) { o.to, o.fail = "", errors.New("gone") })
			test(t, ts)
		})
	}
	t.Run("never delivered", func(t *testing.T) {
		fails(t, func(t *testing.T, ts *testShard) {
			sub := ts.subscribe("dead", model.Limits{MaxAgeMS: 60_000})
			p, a := ts.connect("r1", 1), ts.connect("r2", 1)
			p.publishValues("dead", "a")
			ts.sleep(50 * time.Second)
			p.publishValues("dead", "b")
			wantResponse(t, ts.requeue(&pb.RequeueRequest{Sub: sub, Count: 10, From: 2, To: "x"}), fmt.Sprintf(wants, 2))
			a.attach(attachment{sub: sub, gen: 1, credit: 10})
			wantSeqs(t, a, "1 2")
			ts.sleep(20 * time.Second)
			ts.wantPending(sub, []uint64{2})
		})
	})
	t.Run("failed before", func(t *testing.T) {
		fails(t, func(t *testing.T, ts *testShard) {
			sub := ts.subscribe("dead", model.Limits{})
			p, a := ts.connect("r1", 1), ts.connect("r2", 1)
			p.publishValues("dead", "a")
			a.attach(attachment{sub: sub, gen: 1, credit: 1})
			a.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed, wantSeqs(t, a, "1")...)
			a.send(&pb.Detach{Sub: sub, Gen: 1})
			wantResponse(t, ts.requeue(&pb.RequeueRequest{Sub: sub, Count: 10, To: "x"}), fmt.Sprintf(wants, 1))
			a.attach(attachment{sub: sub, gen: 2, credit: 1})
			wantSeqs(t, a, "1x1!")
		})
	})
	for name, start := range map[string]func(ts *testShard) uint64{
		"undeliverable":         func(ts *testShard) uint64 { return ts.subscribe("dead", model.Limits{}) },
		"undeliverable, shared": func(ts *testShard) uint64 { return ts.subscribeShared("dead", model.Limits{}) },
	} {
		t.Run(name, func(t *testing.T) {
			fails(t, func(t *testing.T, ts *testShard) {
				sub := start(ts)
				p, a := ts.connect("r1", 1), ts.connect("r2", 1)
				p.publishValues("dead", "a")
				a.attachAll(attachments{sub: sub, links: 1, credit: 10})
				a.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagUndeliverable, wantSeqs(t, a, "1")...)
				wantResponse(t, ts.requeue(&pb.RequeueRequest{Sub: sub, Count: 10, To: "x"}), fmt.Sprintf(wants, 1))
				wantSeqs(t, a, "")
				a.attach(attachment{sub: sub, gen: 2, credit: 10})
				wantSeqs(t, a, "1!")
			})
		})
	}
}

// A requeue scans a bounded number of messages and stops when its context is canceled.
func TestRequeueScanIsBounded(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) {
		sub := ts.subscribe("dead", model.Limits{})
		ts.connect("r1", 1).publishN("dead", bodySet{count: move.MaxRequeueScan + 5, size: 1})
		in := &pb.RequeueRequest{Sub: sub, Count: 10, Subscription: "billing"}
		wantResponse(t, ts.requeue(in), fmt.Sprintf("{Requeued:0 Busy:0 Failed:[] Next:%d} <nil>", move.MaxRequeueScan+1))
		in.From = move.MaxRequeueScan + 1
		wantResponse(t, ts.requeue(in), "{Requeued:0 Busy:0 Failed:[] Next:0} <nil>")
		over, end := context.WithCancel(context.Background())
		end()
		if _, _, _, err := move.FindRequeueable(over, ts.machine, in); !errors.Is(err, context.Canceled) {
			t.Errorf("got error %v, want context.Canceled", err)
		}
	})
}

// A message whose requeue fails before dispatch has reached it is delivered once, in its turn.
func TestFailedRequeueAheadOfDispatchIsDeliveredInTurn(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) {
		o.set(func(o *fakeMover) { o.to, o.fail = "", errors.New("gone") })
		sub := ts.subscribe("dead", model.Limits{})
		p, a := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishValues("dead", "a", "b", "c")
		a.attach(attachment{sub: sub, gen: 1, credit: 1})
		first := wantSeqs(t, a, "1")
		wantResponse(t, ts.requeue(&pb.RequeueRequest{Sub: sub, From: 3, Count: 1, To: "x"}),
			"{Requeued:0 Busy:0 Failed:[{Seq:3 Error:gone}] Next:0} <nil>")
		a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 2})
		a.accept(onLink{sub: sub, gen: 1}, wantSeqs(t, a, "2")...)
		a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 10})
		a.accept(onLink{sub: sub, gen: 1}, append(first, wantSeqs(t, a, "3")...)...)
		ts.wantPending(sub, nil)
	})
}

// A message whose requeue fails is not delivered until the high-water mark covers it.
func TestFailedRequeueWaitsForTheHighWaterMark(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) {
		const last = 3 * minMarkReserve
		o.set(func(o *fakeMover) { o.to, o.fail = "", errors.New("gone") })
		sub := ts.subscribeShared("dead", model.Limits{})
		p, a := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishN("dead", bodySet{count: last, size: 5})
		a.attachAll(attachments{sub: sub, links: 1, credit: 1})
		wantSeqs(t, a, "1")
		ts.requeue(&pb.RequeueRequest{Sub: sub, From: last, Count: 1, To: "x"})
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 2})
		wantSeqs(t, a, "")
		ts.raft.release()
		wantSeqs(t, a, fmt.Sprint(last))
	})
}
