package leader

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// gated is another shard that answers when it is let.
type gated struct {
	otherShard
	gate chan struct{}
}

func (g *gated) Move(ctx context.Context, list []MovedMessage) []error {
	select {
	case <-g.gate:
	case <-ctx.Done():
	}
	return g.otherShard.Move(ctx, list)
}

// requeue asks for messages to be sent elsewhere, and has the answer told to the result.
func (w *world) requeue(in rpc.RequeueRequest) (answer <-chan string) {
	out := make(chan string, 1)
	go func() {
		var got rpc.RequeueResponse
		err := w.tryRequest(rpc.OpRequeue, in, &got)
		out <- fmt.Sprintf("%+v %v", got, err)
	}()
	w.settle()
	return out
}

func wantAnswer(t *testing.T, answer <-chan string, want string) {
	t.Helper()
	select {
	case got := <-answer:
		if got != want {
			t.Errorf("\n got %s\nwant %s", got, want)
		}
	default:
		t.Error("nobody answers")
	}
}

// TestRequeueOfWhatIsPurged is answered, whenever an operator gives up what another one sends back.
func TestRequeueOfWhatIsPurged(t *testing.T) {
	for name, test := range map[string]struct {
		purge func(w *world, purge, arrive func())
		want  string
	}{
		"before it is there": {
			func(w *world, purge, arrive func()) { purge(); arrive() },
			"{Requeued:0 Busy:0 Failed:[{Seq:1 Error:the message was dropped in the meantime} {Seq:2 Error:the message was dropped in the meantime}] Next:0} <nil>",
		},
		"as it gets there": {
			func(w *world, purge, arrive func()) {
				w.raft.set(func(f *fakeRaft) { f.hold = true })
				purge()
				arrive()
				w.raft.release()
			},
			"{Requeued:2 Busy:0 Failed:[] Next:0} <nil>",
		},
	} {
		t.Run(name, func(t *testing.T) {
			g := &gated{}
			inWorld(t, func(c *Config) { c.Mover = g }, func(t *testing.T, w *world) {
				g.gate = make(chan struct{})
				sub := w.start("dead", model.Limits{})
				w.agent("r1", 1).publishValues("dead", "a", "b")
				answer := w.requeue(rpc.RequeueRequest{Sub: sub, Count: 10, To: "x"})
				test.purge(w, func() {
					go func() { _ = w.tryRequest(rpc.OpGiveUp, rpc.DropMessagesRequest{Sub: sub, Through: 2}, nil) }()
					w.settle()
				}, func() {
					close(g.gate)
					w.settle()
				})
				wantAnswer(t, answer, test.want)
				w.wantPending(sub, nil)
			})
		})
	}
}

// TestRequeueThatFails leaves a message as it was: as old, as often failed, and undeliverable to whom it was so.
func TestRequeueThatFails(t *testing.T) {
	const wants = "{Requeued:0 Busy:0 Failed:[{Seq:%d Error:gone}] Next:0} <nil>"
	fails := func(t *testing.T, test func(t *testing.T, w *world)) {
		inMovingWorld(t, func(t *testing.T, w *world, o *otherShard) {
			o.set(func(o *otherShard) { o.to, o.fail = "", errors.New("gone") })
			test(t, w)
		})
	}
	t.Run("a new one", func(t *testing.T) {
		fails(t, func(t *testing.T, w *world) {
			sub := w.start("dead", model.Limits{MaxAgeMS: 60_000})
			p, a := w.agent("r1", 1), w.agent("r2", 1)
			p.publishValues("dead", "a")
			w.rest(50 * time.Second)
			p.publishValues("dead", "b")
			wantAnswer(t, w.requeue(rpc.RequeueRequest{Sub: sub, Count: 10, From: 2, To: "x"}), fmt.Sprintf(wants, 2))
			a.attach(sub, 1, 10)
			wantSeqs(t, a, "1 2")
			w.rest(20 * time.Second)
			w.wantPending(sub, []uint64{2})
		})
	})
	t.Run("one that has failed", func(t *testing.T) {
		fails(t, func(t *testing.T, w *world) {
			sub := w.start("dead", model.Limits{})
			p, a := w.agent("r1", 1), w.agent("r2", 1)
			p.publishValues("dead", "a")
			a.attach(sub, 1, 1)
			a.outcome(sub, 1, rpc.Modified, rpc.FlagFailed, wantSeqs(t, a, "1")...)
			a.say(&pb.Detach{Sub: sub, Gen: 1})
			wantAnswer(t, w.requeue(rpc.RequeueRequest{Sub: sub, Count: 10, To: "x"}), fmt.Sprintf(wants, 1))
			a.attach(sub, 2, 1)
			wantSeqs(t, a, "1x1!")
		})
	})
	for name, start := range map[string]func(w *world) uint64{
		"undeliverable":           func(w *world) uint64 { return w.start("dead", model.Limits{}) },
		"undeliverable, of links": func(w *world) uint64 { return w.share("dead", model.Limits{}) },
	} {
		t.Run(name, func(t *testing.T) {
			fails(t, func(t *testing.T, w *world) {
				sub := start(w)
				p, a := w.agent("r1", 1), w.agent("r2", 1)
				p.publishValues("dead", "a")
				a.attachAll(sub, 1, 10)
				a.outcome(sub, 1, rpc.Modified, rpc.FlagUndeliverable, wantSeqs(t, a, "1")...)
				wantAnswer(t, w.requeue(rpc.RequeueRequest{Sub: sub, Count: 10, To: "x"}), fmt.Sprintf(wants, 1))
				wantSeqs(t, a, "")
				a.attach(sub, 2, 10)
				wantSeqs(t, a, "1!")
			})
		})
	}
}

func TestRequeueNamesAQueueByItsAddress(t *testing.T) {
	if !droppedBy("jobs", "jobs", "/jobs") {
		t.Error("/jobs does not name the queue jobs")
	}
	if droppedBy("billing", "orders", "/billing") {
		t.Error("/billing names the subscription billing, but only addresses lose their leading slash")
	}
}

// TestRequeueLooksAtSome messages at a time, and ends with the reign.
func TestRequeueLooksAtSome(t *testing.T) {
	inMovingWorld(t, func(t *testing.T, w *world, o *otherShard) {
		sub := w.start("dead", model.Limits{})
		w.agent("r1", 1).publishN("dead", maxRequeueScan+5, 1)
		in := rpc.RequeueRequest{Sub: sub, Count: 10, Subscription: "billing"}
		wantAnswer(t, w.requeue(in), fmt.Sprintf("{Requeued:0 Busy:0 Failed:[] Next:%d} <nil>", maxRequeueScan+1))
		in.From = maxRequeueScan + 1
		wantAnswer(t, w.requeue(in), "{Requeued:0 Busy:0 Failed:[] Next:0} <nil>")
		over, end := context.WithCancel(context.Background())
		end()
		if _, _, err := findRequeueable(over, w.machine, &in); !errors.Is(err, context.Canceled) {
			t.Errorf("it goes on: %v", err)
		}
	})
}

// TestRequeueAheadOfDispatch: what stays, or is given up, before dispatch has come there goes out once, or not at all.
func TestRequeueAheadOfDispatch(t *testing.T) {
	inMovingWorld(t, func(t *testing.T, w *world, o *otherShard) {
		o.set(func(o *otherShard) { o.to, o.fail = "", errors.New("gone") })
		sub := w.start("dead", model.Limits{})
		p, a := w.agent("r1", 1), w.agent("r2", 1)
		p.publishValues("dead", "a", "b", "c")
		a.attach(sub, 1, 1)
		first := wantSeqs(t, a, "1")
		wantAnswer(t, w.requeue(rpc.RequeueRequest{Sub: sub, From: 3, Count: 1, To: "x"}), "{Requeued:0 Busy:0 Failed:[{Seq:3 Error:gone}] Next:0} <nil>")
		a.say(&pb.Credit{Sub: sub, Gen: 1, Limit: 2})
		a.accept(sub, 1, wantSeqs(t, a, "3")...)
		a.say(&pb.Credit{Sub: sub, Gen: 1, Limit: 10})
		a.accept(sub, 1, append(first, wantSeqs(t, a, "2")...)...)
		w.wantPending(sub, nil)
	})
}

// TestRequeueBeyondTheMark: what stays goes out only when it is committed that it may be with somebody, as anything else.
func TestRequeueBeyondTheMark(t *testing.T) {
	inMovingWorld(t, func(t *testing.T, w *world, o *otherShard) {
		const last = 3 * minMarkReserve
		o.set(func(o *otherShard) { o.to, o.fail = "", errors.New("gone") })
		sub := w.start("dead", model.Limits{})
		p, a := w.agent("r1", 1), w.agent("r2", 1)
		p.publishN("dead", last, 5)
		a.attach(sub, 1, 1)
		wantSeqs(t, a, "1")
		w.requeue(rpc.RequeueRequest{Sub: sub, From: last, Count: 1, To: "x"})
		w.raft.set(func(f *fakeRaft) { f.hold = true })
		a.say(&pb.Credit{Sub: sub, Gen: 1, Limit: 2})
		wantSeqs(t, a, "")
		w.raft.release()
		wantSeqs(t, a, fmt.Sprint(last))
	})
}
