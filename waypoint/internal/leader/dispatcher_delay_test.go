package leader

import (
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// annotated returns an encoded message with one message annotation.
func annotated(t *testing.T, key amqp.Symbol, value any) string {
	var s amqp.Sections
	if err := s.Scan([]byte("\x00\x53\x75\xa0\x01x")); err != nil {
		t.Fatal(err)
	}
	edit := amqp.Edit{MessageAnnotations: []amqp.Change{amqp.Set(key, value)}}
	head, err := edit.AppendHead(nil, &s)
	if err != nil {
		t.Fatal(err)
	}
	return string(append(head, s.Tail()...))
}

func delayedBy(t *testing.T, d time.Duration) string {
	return annotated(t, amqp.AnnotationDeliveryDelay, d.Milliseconds())
}

// after lets time pass, and checks the seqs of the deliveries that have arrived by then.
func (a *fakeClient) after(ts *testShard, d time.Duration, seqs ...uint64) []rpc.Deliver {
	ts.t.Helper()
	time.Sleep(d)
	ts.wait()
	list := a.deliveries()
	var got []uint64
	for _, m := range list {
		got = append(got, m.Seq)
	}
	if !slices.Equal(got, seqs) {
		ts.t.Fatalf("after %v: got messages %v, want %v", d, got, seqs)
	}
	return list
}

// exclusiveAndShared runs a test for both kinds of cursor.
func exclusiveAndShared(t *testing.T, limits model.Limits, test func(t *testing.T, ts *testShard, sub uint64)) {
	for name, subscribe := range map[string]func(*testShard, string, model.Limits) uint64{
		"exclusive": (*testShard).subscribe, "shared": (*testShard).subscribeShared,
	} {
		t.Run(name, func(t *testing.T) {
			withShard(t, nil, func(t *testing.T, ts *testShard) { test(t, ts, subscribe(ts, "jobs", limits)) })
		})
	}
}

const ms = time.Millisecond

func TestDelayedMessagesComeWhenDue(t *testing.T) {
	exclusiveAndShared(t, model.Limits{}, func(t *testing.T, ts *testShard, sub uint64) {
		a := ts.connect("a", 1)
		a.attachAll(attachments{sub: sub, links: 1, credit: 100})
		a.publish("jobs", delayedBy(t, 3*time.Second), annotated(t, amqp.AnnotationDeliveryTime, time.Now().Add(time.Second)), "plain",
			annotated(t, amqp.AnnotationDeliveryTime, time.Now().Add(-time.Second)), delayedBy(t, 3*time.Second))
		a.accept(onLink{sub: sub, gen: 1}, a.after(ts, 0, 3, 4)...)
		s := ts.stats(sub)
		if s.Messages != 3 || stalledBy(s) != rpc.StallDelayed || s.Stalls[0].Count != 3 || s.Stalls[0].Seq != 2 {
			t.Errorf("unexpected stats %+v", s)
		}
		a.after(ts, 999*ms)
		a.accept(onLink{sub: sub, gen: 1}, a.after(ts, 10*ms, 2)...)
		a.after(ts, 1990*ms)
		for _, d := range a.after(ts, 10*ms, 1, 5) {
			if d.Redelivered {
				t.Errorf("message %d is flagged as redelivered", d.Seq)
			}
			a.accept(onLink{sub: sub, gen: 1}, d)
		}
		if s := ts.stats(sub); s.Acknowledged != 5 {
			t.Errorf("unexpected stats %+v", s)
		}
	})
}

// Far more delayed messages than max-in-flight, each followed by a settled one, hold nothing back.
func TestManyDelayedMessagesHoldNothingBack(t *testing.T) {
	exclusiveAndShared(t, model.Limits{MaxInFlight: 50}, func(t *testing.T, ts *testShard, sub uint64) {
		const n = 1500
		a := ts.connect("a", 1)
		a.publish("jobs", slices.Repeat([]string{delayedBy(t, time.Minute), "plain"}, n)...)
		a.attachAll(attachments{sub: sub, links: 1, credit: 2 * n})
		if got, _ := a.consumeSmall(onLink{sub: sub, gen: 1}, len("plain")); got != n {
			t.Fatalf("got %d messages before the delay ended, want %d", got, n)
		}
		time.Sleep(61 * time.Second)
		a.consumeSmall(onLink{sub: sub, gen: 1}, 1000)
		if s := ts.stats(sub); s.Acknowledged != 2*n {
			t.Errorf("unexpected stats %+v", s)
		}
	})
}

var backoffLimits = model.Limits{RedeliveryDelayMS: 1000, MaxRedeliveryDelayMS: 3000}

func TestBackoffDoubles(t *testing.T) {
	exclusiveAndShared(t, backoffLimits, func(t *testing.T, ts *testShard, sub uint64) {
		a := ts.connect("a", 1)
		a.attachAll(attachments{sub: sub, links: 1, credit: 100})
		a.publish("jobs", "poison")
		list := a.after(ts, 0, 1)
		for _, wait := range []time.Duration{time.Second, 2 * time.Second, 3 * time.Second, 3 * time.Second} {
			a.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed, list...)
			a.after(ts, wait-ms)
			if stalls := ts.stats(sub).Stalls; stalls[len(stalls)-1].Reason != rpc.StallBackoff {
				t.Errorf("unexpected diagnosis %v", stalls)
			}
			list = a.after(ts, 2*ms, 1)
		}
		a.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed, list...)
		a.receive()
		a.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 100, Drain: true})
		a.want(show(&pb.Drained{Sub: sub, Gen: 1, Limit: 100}))
	})
}

// Short-lived consumers return the same prefetched message again and again.
func TestClosingConsumersCauseNoBackoff(t *testing.T) {
	exclusiveAndShared(t, backoffLimits, func(t *testing.T, ts *testShard, sub uint64) {
		a := ts.connect("a", 1)
		a.publish("jobs", "prefetched")
		for gen := uint64(1); gen < 10; gen++ {
			a.attach(attachment{sub: sub, gen: gen, credit: 1})
			a.send(&pb.ReattachDone{})
			a.outcome(onLink{sub: sub, gen: gen}, rpc.Modified, rpc.FlagFailed|rpc.FlagUncounted, a.after(ts, 0, 1)...)
			a.send(&pb.Detach{Sub: sub, Gen: gen})
		}
	})
}

// Nothing passes a message that backs off on an exclusive subscription, on this link or the next. On a queue others do.
func TestG03BackoffKeepsTheOrder(t *testing.T) {
	exclusiveAndShared(t, backoffLimits, func(t *testing.T, ts *testShard, sub uint64) {
		a := ts.connect("a", 1)
		a.attachAll(attachments{sub: sub, links: 1, credit: 100})
		a.publish("jobs", "poison")
		a.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed, a.after(ts, 0, 1)...)
		a.publish("jobs", "next")
		if ts.cursor(sub).Shared {
			a.after(ts, 0, 2)
			a.after(ts, 1001*ms, 1)
			return
		}
		a.after(ts, 500*ms)
		a.attach(attachment{sub: sub, gen: 2, credit: 100})
		a.after(ts, 499*ms)
		a.after(ts, 2*ms, 1, 2)
	})
}

// The only consumer of a queue gets what it has rolled back before its prefetch, until the waits get long.
func TestRollbackKeepsTheOrderOfASingleConsumer(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{RedeliveryDelayMS: 20, MaxRedeliveryDelayMS: 1000})
		a := ts.connect("a", 1)
		a.attachAll(attachments{sub: sub, links: 1, credit: 100})
		a.publish("jobs", "rolled back", "prefetched")
		list := a.after(ts, 0, 1, 2)
		for _, want := range [][]uint64{{1, 2}, {1, 2}, {1, 2}, {1, 2}, {2}} {
			a.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed, list[0])
			a.outcome(onLink{sub: sub, gen: 1}, rpc.Released, 0, list[1])
			list = a.after(ts, 0, want...)
		}
	})
}

// The messages that a consumer releases with each rollback do not inherit the back-off of the one that failed.
func TestPrefetchBehindAFailureCausesNoBackoff(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("jobs", model.Limits{RedeliveryDelayMS: 1000, MaxRedeliveryDelayMS: 1000, MaxDeliveries: 5})
		a := ts.connect("a", 1)
		a.attachAll(attachments{sub: sub, links: 1, credit: 100})
		a.publish("jobs", "poison", "innocent")
		for range 5 {
			list := a.after(ts, 6001*ms, 1, 2) // from the second failure on, it is 5 s until the innocent one follows
			a.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed, list[0])
			a.outcome(onLink{sub: sub, gen: 1}, rpc.Released, 0, list[1])
		}
		a.after(ts, 0, 2)
	})
}
