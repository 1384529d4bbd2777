package leader

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/deadletter"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/move"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// fakeMover stores moved messages and deduplicates them by key.
type fakeMover struct {
	mu      sync.Mutex
	to      string // the dead-letter address; "" if there is none
	expired bool   // expired messages are moved too
	fail    error
	check   error // the result of CheckDeadLetter
	got     []move.Message
	seen    map[model.DedupKey]bool
	sent    int
	steps   []int // the number of messages in each call of Move
	lookups int   // calls of DeadLetterAddress
}

func (o *fakeMover) DeadLetterAddress(_ string, cause model.Cause) string {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.lookups++
	if cause == model.CauseExpired && !o.expired {
		return ""
	}
	return o.to
}

func (o *fakeMover) CheckDeadLetter(*shard.Cursor, string, string, model.Cause) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.check
}

func (o *fakeMover) Move(_ context.Context, list []move.Message) []error {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.steps = append(o.steps, len(list))
	errs := make([]error, len(list))
	for i, l := range list {
		o.sent++
		if errs[i] = o.fail; o.fail != nil || o.seen[l.Key] {
			continue
		}
		if o.seen == nil {
			o.seen = map[model.DedupKey]bool{}
		}
		o.seen[l.Key] = true
		o.got = append(o.got, l)
		if n := len(o.got) - int(l.Key.Window.Messages); n > 0 {
			delete(o.seen, o.got[n-1].Key)
		}
	}
	return errs
}

func (o *fakeMover) set(change func(*fakeMover)) {
	o.mu.Lock()
	defer o.mu.Unlock()
	change(o)
}

// show formats the stored messages.
func (o *fakeMover) show(t *testing.T) string {
	t.Helper()
	o.mu.Lock()
	defer o.mu.Unlock()
	var out []string
	for _, l := range o.got {
		out = append(out, showMoved(t, l))
	}
	return strings.Join(out, " ")
}

// showMoved formats a message as address:body, followed by its target and its origin if it has them.
func showMoved(t testing.TB, l move.Message) string {
	t.Helper()
	m, err := amqp.DecodeMessage(l.Payload)
	if err != nil {
		t.Fatal(err)
	}
	s := fmt.Sprintf("%s:%v", l.Address, m.Value)
	if l.TargetSub != 0 {
		s += fmt.Sprintf(">%d", l.TargetSub)
	}
	if d, err := deadletter.Read(l.Payload); err == nil {
		s += fmt.Sprintf("(%s %s/%d.%d of %s x%d)", d.Reason, d.Address, d.Shard, d.Sequence, d.Subscription, d.Deliveries)
	}
	return s
}

func withMover(t *testing.T, test func(t *testing.T, ts *testShard, o *fakeMover)) {
	o := &fakeMover{to: "dead"}
	withShard(t, func(c *Config) { c.Mover = o }, func(t *testing.T, ts *testShard) { test(t, ts, o) })
}

func (a *fakeClient) publishValues(address string, values ...string) {
	var bodies []string
	for _, v := range values {
		bodies = append(bodies, string((&amqp.Message{Value: v}).Append(nil)))
	}
	a.publish(address, bodies...)
}

// sleep lets time pass and waits until the leader is idle.
func (ts *testShard) sleep(d time.Duration) {
	time.Sleep(d)
	ts.wait()
}

func (ts *testShard) wantMoved(o *fakeMover, want string) {
	ts.t.Helper()
	ts.wait()
	if got := o.show(ts.t.(*testing.T)); got != want {
		ts.t.Fatalf("dead letters:\n got %s\nwant %s", got, want)
	}
}

// A new leader completes the moves of the previous one, whatever links attach, and does not redeliver the messages.
func TestDeadLettersSurviveFailover(t *testing.T) {
	for name, then := range map[string]func(ts *testShard, a *fakeClient, sub uint64){
		"the same link": func(ts *testShard, a *fakeClient, sub uint64) {
			ts.reconnect(a).attach(attachment{sub: sub, gen: 1, credit: 10})
		},
		"another link": func(ts *testShard, a *fakeClient, sub uint64) {
			ts.connect("r3", 1).attach(attachment{sub: sub, gen: 2, credit: 10})
		},
		"nobody": func(ts *testShard, a *fakeClient, sub uint64) {
			ts.reconnect(a).send(&pb.Attach{Sub: sub, Gen: 1}, &pb.Detach{Sub: sub, Gen: 1})
		},
		"an absent router": func(*testShard, *fakeClient, uint64) {},
		"a link without credit": func(ts *testShard, a *fakeClient, sub uint64) {
			ts.reconnect(a).attach(attachment{sub: sub, gen: 1, credit: 0})
		},
	} {
		t.Run(name, func(t *testing.T) {
			withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) {
				sub := ts.subscribe("jobs", model.Limits{})
				p, a := ts.connect("r1", 1), ts.connect("r2", 1)
				p.publishValues("jobs", "a", "b")
				a.attach(attachment{sub: sub, gen: 1, credit: 10})
				d := wantSeqs(t, a, "1 2")
				o.set(func(o *fakeMover) { o.fail = errors.New("away") })
				a.outcome(onLink{sub: sub, gen: 1}, rpc.Rejected, 0, d...)
				a.want("committed 1.1 1 2")
				ts.restart()
				then(ts, a, sub)
				ts.wantPending(sub, span(1, 2))
				o.set(func(o *fakeMover) { o.fail = nil })
				ts.sleep(time.Minute)
				ts.wantMoved(o, "dead:a(rejected jobs/1.1 of s1 x1) dead:b(rejected jobs/1.2 of s1 x1)")
				ts.wantPending(sub, nil)
				if got := ts.dropCauses(sub); got != "rejected:2" {
					t.Errorf("unexpected drops: %s", got)
				}
			})
		})
	}
}

// A move waits while the permission is unknown. The next leader checks it again, and drops the message.
func TestG13PendingDeadLetterIsCheckedAgain(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, mover *fakeMover) {
		sub := ts.subscribe("jobs", model.Limits{})
		worker := ts.connect("r1", 1)
		worker.publishValues("jobs", "rejected", "skipped")
		worker.attach(attachment{sub: sub, gen: 1, credit: 1})
		sent := wantSeqs(t, worker, "1")
		mover.set(func(m *fakeMover) { m.check = errors.New("no lease") })
		worker.outcome(onLink{sub: sub, gen: 1}, rpc.Rejected, 0, sent...)
		ts.sleep(time.Minute)
		ts.wantPending(sub, span(1, 2))

		ts.restart()
		mover.set(func(m *fakeMover) { m.check = move.ErrDenied })
		ts.sleep(time.Minute)
		ts.wantPending(sub, []uint64{2})

		skip := &pb.DropMessagesRequest{Sub: sub, Seq: 2}
		preview := new(pb.DryRunDropResponse)
		ts.request(&pb.DryRunDropRequest{Drop: skip}, preview)
		if done := ts.dropMessages(skip); preview.DeadLetterAddress != "" || done.DeadLetterAddress != "" {
			t.Errorf("skip reports a move: the preview is %+v, and the result %+v", preview, done)
		}
		ts.wantPending(sub, nil)
		ts.wantMoved(mover, "")
	})
}

// A dead letter is stored once even if the leader fails before it commits the drop.
func TestDeadLettersAreMovedOnce(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) {
		sub := ts.subscribe("jobs", model.Limits{})
		p, a := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishValues("jobs", "a")
		a.attach(attachment{sub: sub, gen: 1, credit: 10})
		d := wantSeqs(t, a, "1")
		o.set(func(o *fakeMover) { o.fail = errors.New("away") })
		a.outcome(onLink{sub: sub, gen: 1}, rpc.Rejected, 0, d...)
		ts.wait()
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		o.set(func(o *fakeMover) { o.fail = nil })
		ts.sleep(time.Minute)
		ts.wantMoved(o, "dead:a(rejected jobs/1.1 of s1 x1)")
		ts.depose()
		ts.raft.drop(errors.New("lost"))
		ts.restart()
		ts.connect("r3", 1).attach(attachment{sub: sub, gen: 2, credit: 10})
		ts.sleep(time.Minute)
		ts.wantMoved(o, "dead:a(rejected jobs/1.1 of s1 x1)")
		ts.wantPending(sub, nil)
		if o.sent < 2 {
			t.Error("the message was not moved twice, so the test proves nothing")
		}
	})
}

// Expired messages become dead letters if the policy says so, a bounded number at a time. Later messages do not wait
// for that.
func TestExpiredMessagesBecomeDeadLettersAndDelayNoOthers(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) {
		const n = 2*maxExpiring + 10
		o.set(func(o *fakeMover) { o.expired, o.fail = true, errors.New("full") })
		sub, idle := ts.subscribe("jobs", model.Limits{}), ts.subscribe("jobs", model.Limits{})
		p := ts.connect("r1", 1)
		var bodies []string
		for i := range n {
			m := amqp.Message{Header: &amqp.Header{TTL: amqp.Optional[uint32]{Value: 1000, Set: true}}, Value: fmt.Sprint(i)}
			bodies = append(bodies, string(m.Append(nil)))
		}
		p.publish("jobs", bodies...)
		p.publishValues("jobs", "alive")
		ts.sleep(time.Minute)
		ts.wantPending(idle, span(1, n+1))
		a := ts.connect("r2", 1)
		a.attach(attachment{sub: sub, gen: 1, credit: 10})
		wantSeqs(t, a, fmt.Sprint(n+1))
		if s := ts.stats(sub); stalledBy(s) != rpc.StallDeadLetters {
			t.Errorf("got stalls %+v, want a dead-letter stall first", s.Stalls)
		}
		o.set(func(o *fakeMover) { o.fail = nil })
		ts.sleep(5 * time.Minute)
		ts.wantPending(idle, []uint64{n + 1})
		ts.wantPending(sub, []uint64{n + 1})
		if len(o.got) != 2*n {
			t.Errorf("%d dead letters, want %d of each", len(o.got), n)
		}
		if d, err := deadletter.Read(o.got[0].Payload); err != nil || d.Reason != "expired" || d.TTL != 1000 {
			t.Errorf("%+v, %v", d, err)
		}
	})
}

// A requeue returns dead letters to their subscriptions and leaves those that cannot be moved.
func TestRequeueReturnsTheDeadLettersThatCanBeMoved(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) {
		o.set(func(o *fakeMover) { o.to = "" }) // the dead-letter queue has no dead-letter address itself
		sub := ts.subscribe("dead", model.Limits{})
		p := ts.connect("r1", 1)
		var bodies []string
		for i, name := range []string{"billing", "audit", "billing", "billing"} {
			plain := amqp.Message{Value: fmt.Sprint(i)}
			head, tail, err := deadletter.Wrap(nil, plain.Append(nil), nil,
				deadletter.Origin{Reason: "rejected", Address: "jobs", Subscription: name, ID: uint64(70 + i)})
			if err != nil {
				t.Fatal(err)
			}
			bodies = append(bodies, string(slices.Concat(head, tail)))
		}
		p.publish("dead", bodies...)
		p.publishValues("dead", "plain")
		a := ts.connect("r2", 1)
		a.attach(attachment{sub: sub, gen: 1, credit: 1})
		held := wantSeqs(t, a, "1")
		requeue := func(in *pb.RequeueRequest, want string) {
			t.Helper()
			in.Sub = sub
			out := new(pb.RequeueResponse)
			ts.request(in, out)
			if got := showRequeue(out); got != want {
				t.Errorf("\n got %s\nwant %s", got, want)
			}
		}
		requeue(&pb.RequeueRequest{Count: 2, Subscription: "billing"}, "{Requeued:1 Busy:1 Failed:[] Next:4}")
		ts.wantMoved(o, "jobs:2>72")
		ts.wantPending(sub, []uint64{1, 2, 4, 5})
		o.set(func(o *fakeMover) { o.fail = errors.New("gone") })
		requeue(&pb.RequeueRequest{Count: 1, From: 4}, "{Requeued:0 Busy:0 Failed:[{Seq:4 Error:gone}] Next:5}")
		o.set(func(o *fakeMover) { o.fail = nil })
		requeue(&pb.RequeueRequest{Count: 1, From: 5}, "{Requeued:0 Busy:0 Failed:[{Seq:5 Error:the message is not a dead letter}] Next:0}")
		requeue(&pb.RequeueRequest{Count: 10, To: "other"}, "{Requeued:3 Busy:1 Failed:[] Next:0}")
		ts.wantMoved(o, "jobs:2>72 other:1 other:3 other:plain")
		ts.wantPending(sub, span(1, 1))
		a.accept(onLink{sub: sub, gen: 1}, held...)
		ts.wantPending(sub, nil)
		if got := ts.dropCauses(sub); got != "requeued:4" {
			t.Errorf("unexpected drops: %s", got)
		}
		if err := ts.tryRequest(&pb.RequeueRequest{Sub: 99}, nil); err == nil {
			t.Error("requeue from an unknown subscription succeeded")
		}
	})
}

// A targeted message reaches only its subscription and causes no gap in the others, across leader changes.
func TestTargetedMessageReachesOnlyItsSubscription(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		one, live, idle, full := ts.subscribe("jobs", model.Limits{}), ts.subscribe("jobs", model.Limits{}),
			ts.subscribe("jobs", model.Limits{}), ts.subscribe("jobs", model.Limits{MaxMessages: 2})
		p, a := ts.connect("r1", 1), ts.connect("r2", 1)
		a.attach(attachment{sub: live, gen: 1, credit: 10})
		a.attach(attachment{sub: one, gen: 1, credit: 10})
		a.receive()
		only := func(body string, sub uint64) {
			p.n++
			p.send(&rpc.PublishBatch{Items: []rpc.PublishItem{{StreamSeq: p.n, Address: "jobs", Payload: []byte(body), TargetSub: sub}}})
		}
		p.publish("jobs", "all")
		only("one", one)
		only("nobody", 99)
		p.publish("jobs", "all again")
		p.want("welcome stream 1 last 0", "ack through 1", "ack through 2", "ack through 3 refused 3(removed)", "ack through 4")
		var got []string
		for _, d := range a.deliveries() {
			got = append(got, fmt.Sprintf("%d:%s", d.Sub, d.Payload))
		}
		slices.Sort(got)
		if s := strings.Join(got, " "); s != "1:all 1:all again 1:one 2:all 2:all again" {
			t.Errorf("unexpected deliveries: %s", s)
		}
		ts.wantPending(idle, []uint64{1, 3})
		ts.wantPending(full, []uint64{1, 3})
		if cur := ts.cursor(idle); cur.Gap.Messages != 0 {
			t.Errorf("got gap %+v, want none", cur.Gap)
		}
		if s := ts.stats(idle); s.Enqueued != 2 || s.Dropped != 0 || len(s.Causes) != 0 {
			t.Errorf("got %d stored and %d dropped (%v), want 2 and 0", s.Enqueued, s.Dropped, s.Causes)
		}
		ts.restart()
		b := ts.connect("r3", 1)
		b.attach(attachment{sub: idle, gen: 1, credit: 10})
		wantSeqs(t, b, "1 3")
	})
}

// The tail of a stored message must not return short reads, which would mean that more data is still to arrive.
func TestStoredTailFillsBuffer(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p := ts.connect("r1", 1)
		p.sendPart(uploadPart{upload: 1, offset: 0, size: 1000})
		p.sendPart(uploadPart{upload: 1, offset: 1000, size: 500})
		p.publishHead(uploadHead{upload: 1, tailSize: 1500, body: "head"})
		tail := message.OpenTail(ts.machine, ts.cursor(sub).Feed, 2)
		b := make([]byte, rpc.MaxPartBytes)
		if n, err := tail.Read(b[:1200]); n != 1200 || err != nil {
			t.Errorf("Read = %d, %v", n, err)
		}
		if n, err := tail.Read(b[1200:]); n != 300 || err != io.EOF || !bytes.Equal(b[:1500], partAt(0, 1500)) {
			t.Errorf("Read = %d, %v", n, err)
		}
	})
}

// While moves fail, pending dead letters cost nothing between retries, however many more messages have expired.
func TestBlockedDeadLettersCostNothing(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) {
		o.set(func(o *fakeMover) { o.expired, o.fail = true, errors.New("full") })
		sub := ts.subscribe("jobs", model.Limits{})
		p, a := ts.connect("r1", 1), ts.connect("r2", 1)
		a.attach(attachment{sub: sub, gen: 1, credit: 1})
		var bodies []string
		for i := range maxExpiring + message.MaxExpiryScan + 10 {
			m := amqp.Message{Header: &amqp.Header{TTL: amqp.Optional[uint32]{Value: 1000, Set: true}}, Value: fmt.Sprint(i)}
			bodies = append(bodies, string(m.Append(nil)))
		}
		p.publish("jobs", bodies...)
		d := wantSeqs(t, a, "1")
		ts.sleep(time.Minute)
		a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 10})
		a.outcome(onLink{sub: sub, gen: 1}, rpc.Released, 0, d...) // it has expired too
		ts.sleep(time.Minute)
		o.set(func(o *fakeMover) { o.lookups = 0 })
		other := ts.subscribe("other", model.Limits{})
		for range 1000 {
			p.publish("other", "x")
		}
		ts.wantPending(other, span(uint64(len(bodies))+1, uint64(len(bodies))+1000))
		if o.lookups > move.MinStepMessages {
			t.Errorf("unrelated publishes caused %d lookups of the dead-letter address", o.lookups)
		}
		o.set(func(o *fakeMover) { o.fail = nil })
		ts.sleep(5 * time.Minute)
		ts.wantPending(sub, nil)
	})
}

func TestDeadLettersMoveInStepsOfAMebibyte(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) {
		sub := ts.subscribe("jobs", model.Limits{MaxInFlight: 2000})
		p, a := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishN("jobs", bodySet{count: 1500, size: 448}) // with all overheads, each counts as 1 KiB
		a.attach(attachment{sub: sub, gen: 1, credit: 2000})
		o.set(func(o *fakeMover) { o.fail = errors.New("full") })
		a.outcome(onLink{sub: sub, gen: 1}, rpc.Rejected, 0, a.deliveries()...)
		o.set(func(o *fakeMover) { o.fail = nil })
		ts.sleep(time.Second)
		ts.wantPending(sub, nil)
		// The retry after the failure is small.
		if want := []int{1024, 100, 1024, 376}; !slices.Equal(o.steps, want) {
			t.Errorf("got steps of %v messages, want %v", o.steps, want)
		}
	})
}

// A dead letter carries the subscriber's annotations, including those of the last failure.
func TestDeadLettersKeepAnnotations(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) {
		sub := ts.subscribe("jobs", model.Limits{MaxDeliveries: 2})
		p, a := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishValues("jobs", "a")
		a.attach(attachment{sub: sub, gen: 1, credit: 10})
		for _, key := range []amqp.Symbol{"x-opt-first", "x-opt-last"} {
			d := a.deliveries()[0]
			reason := amqp.AppendState(nil, amqp.Modified{DeliveryFailed: true, MessageAnnotations: map[amqp.Symbol]any{key: "why"}})
			a.send(&rpc.Outcome{Sub: sub, Gen: 1, Items: []rpc.OutcomeItem{{Seq: d.Seq,
				Attempts: d.Attempts, State: rpc.Modified, Flags: rpc.FlagFailed, Encoded: reason}}})
		}
		ts.wantMoved(o, "dead:a(max-deliveries jobs/1.1 of s1 x2)")
		m, err := amqp.DecodeMessage(o.got[0].Payload)
		if err != nil {
			t.Fatal(err)
		}
		if got := fmt.Sprint(m.MessageAnnotations); !strings.Contains(got, "x-opt-first why") || !strings.Contains(got, "x-opt-last why") {
			t.Errorf("got annotations %s, want both keys", got)
		}
	})
}

// Deduplication still works if a new leader first moves the dead letters of many other subscriptions.
func TestDeadLettersAreMovedOnceAmongMany(t *testing.T) {
	const subs, messages = 120, 64
	withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) {
		o.set(func(o *fakeMover) { o.fail = errors.New("away") })
		p, a := ts.connect("r1", 1), ts.connect("r2", 1)
		for range subs {
			ts.subscribe("jobs", model.Limits{})
		}
		p.publishN("jobs", bodySet{count: messages, size: 10})
		for sub := uint64(subs); sub > 0; sub-- { // so the last subscription is moved first
			a.attach(attachment{sub: sub, gen: 1, credit: messages})
			a.outcome(onLink{sub: sub, gen: 1}, rpc.Rejected, 0, a.deliveries()...)
		}
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		o.set(func(o *fakeMover) { o.fail = nil })
		ts.sleep(time.Minute)
		if len(o.got) == 0 {
			t.Fatal("nothing was moved, so the test proves nothing")
		}
		ts.depose()
		ts.raft.drop(errors.New("lost"))
		ts.restart()
		ts.sleep(time.Minute)
		if n := len(o.got); n != subs*messages {
			t.Errorf("%d dead letters, want %d", n, subs*messages)
		}
	})
}

func (*fakeMover) IsDeadLetterAddress(string) bool { return false }
