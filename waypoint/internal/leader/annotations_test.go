package leader

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// modify sends a modified outcome with annotations for each delivery.
func (a *fakeClient) modify(l onLink, flags uint8, annotations map[amqp.Symbol]any, list ...rpc.Deliver) {
	o := &rpc.Outcome{Sub: l.sub, Gen: l.gen}
	extra := amqp.AppendState(nil, amqp.Modified{DeliveryFailed: flags&rpc.FlagFailed != 0, MessageAnnotations: annotations})
	for _, d := range list {
		o.Items = append(o.Items, rpc.OutcomeItem{Seq: d.Seq, Attempts: d.Attempts, State: rpc.Modified, Flags: flags, Encoded: extra})
	}
	a.send(o)
}

// showAnnotated formats deliveries with their annotations.
func showAnnotated(list []rpc.Deliver) string {
	var out []string
	for _, d := range list {
		s := seqs([]rpc.Deliver{d})
		values := message.DecodeAnnotations(d.Annotations)
		for _, key := range slices.Sorted(maps.Keys(values)) {
			s += fmt.Sprintf(" %s=%v", key, values[key])
		}
		out = append(out, s)
	}
	return strings.Join(out, ", ")
}

func wantAnnotated(t *testing.T, a *fakeClient, want string) []rpc.Deliver {
	t.Helper()
	got := a.deliveries()
	if showAnnotated(got) != want {
		t.Fatalf("%s got [%s], want [%s]", a.name, showAnnotated(got), want)
	}
	return got
}

type annotationMap = map[amqp.Symbol]any

// Annotations from a modified outcome (AMQP 3.4.5) go with every later delivery, across leaders and links, whether the
// payload is cached or read.
func TestAnnotationsPersist(t *testing.T) {
	for _, cacheBytes := range []int64{1, 1 << 20} {
		for name, change := range map[string]func(*testShard){"new leader": (*testShard).restart,
			"new epoch": func(ts *testShard) { ts.depose(); ts.elect() }, "new session": func(*testShard) {}} {
			t.Run(fmt.Sprint(name, ", cache bytes ", cacheBytes), func(t *testing.T) {
				withShard(t, func(c *Config) { c.CacheBytes = cacheBytes }, func(t *testing.T, ts *testShard) {
					sub, other := ts.subscribe("news", model.Limits{}), ts.subscribe("news", model.Limits{})
					p, c := ts.connect("r1", 1), ts.connect("r2", 1)
					c.attach(attachment{sub: sub, gen: 1, credit: 3})
					p.publish("news", "1", "2", "3", "4")
					d := wantAnnotated(t, c, "1, 2, 3")
					c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 100})
					d = append(d, wantAnnotated(t, c, "4")...)
					c.modify(onLink{sub: sub, gen: 1}, 0, annotationMap{"a": "1", "b": "1"}, d[0], d[2])
					d = append(wantAnnotated(t, c, "1! a=1 b=1, 3! a=1 b=1"), d[1], d[3])
					c.modify(onLink{sub: sub, gen: 1}, rpc.FlagFailed, annotationMap{"b": "2", "c": "2"}, d[0])
					d[0] = wantAnnotated(t, c, "1x1! a=1 b=2 c=2")[0]
					c.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed, d[0])
					d[0] = wantAnnotated(t, c, "1x2! a=1 b=2 c=2")[0]
					c.modify(onLink{sub: sub, gen: 1}, rpc.FlagUndeliverable, annotationMap{"here": "no"}, d[2]) // message 2
					c.accept(onLink{sub: sub, gen: 1}, d[1])                                                     // message 3
					wantAnnotated(t, c, "")
					c.disconnect()
					change(ts)
					c = ts.reconnect(c)
					c.send(&pb.Attach{Sub: sub, Gen: 1, Credit: 100, Unacked: unackedOf(d[0], d[3]), Parked: []uint64{2}})
					wantAnnotated(t, c, "")
					c.modify(onLink{sub: sub, gen: 1}, 0, annotationMap{"a": "3"}, d[0])
					wantAnnotated(t, c, "1x2! a=3 b=2 c=2")
					c.attach(attachment{sub: sub, gen: 2, credit: 100})
					c.accept(onLink{sub: sub, gen: 2}, wantAnnotated(t, c, "1x2! a=3 b=2 c=2")...) // it has failed twice, so nothing follows it
					c.accept(onLink{sub: sub, gen: 2}, wantAnnotated(t, c, "2! here=no, 4!")...)
					c.receive()
					if left := ts.annotated(sub); left != nil {
						t.Errorf("acknowledged messages %v still have annotations", left)
					}
					c.attach(attachment{sub: other, gen: 1, credit: 100})
					wantAnnotated(t, c, "1, 2, 3, 4")
				})
			})
		}
	}
}

// If the merged annotations exceed the size of one outcome, only the latest outcome's are stored.
func TestAnnotationsPerMessageAreBounded(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 100})
		p.publish("news", "1")
		d := wantAnnotated(t, c, "1")
		half := strings.Repeat("x", rpc.MaxOutcomeBytes/2-50)
		c.modify(onLink{sub: sub, gen: 1}, 0, annotationMap{"a": half}, d...)
		d = wantAnnotated(t, c, "1! a="+half)
		c.modify(onLink{sub: sub, gen: 1}, 0, annotationMap{"b": half}, d...)
		d = wantAnnotated(t, c, "1! a="+half+" b="+half)
		c.modify(onLink{sub: sub, gen: 1}, 0, annotationMap{"c": half}, d...)
		d = wantAnnotated(t, c, "1! c="+half)
		c.modify(onLink{sub: sub, gen: 1}, 0, annotationMap{"d": half + half + half}, d...) // too large; a real client never sends this
		wantAnnotated(t, c, "1! c="+half)
	})
}

// Queued annotations take bounded memory. A message whose annotations do not fit is redelivered without them.
func TestQueuedAnnotationsAreBounded(t *testing.T) {
	withShard(t, func(c *Config) { c.ReadBytes = 2500 }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 100})
		p.publish("news", "1", "2", "3", "4")
		d := wantAnnotated(t, c, "1, 2, 3, 4")
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		p.publish("news", "5") // in flight
		long := strings.Repeat("x", 1000)
		c.modify(onLink{sub: sub, gen: 1}, 0, annotationMap{"a": long}, d...)
		ts.raft.release()
		got := wantAnnotated(t, c, "1! a="+long+", 2! a="+long+", 3!, 4!, 5")
		c.modify(onLink{sub: sub, gen: 1}, 0, annotationMap{"b": long}, got[2:4]...)
		wantAnnotated(t, c, "3! b="+long+", 4! b="+long)
	})
}

// Many annotations are spread over several batches, and no message overtakes one whose outcome is still queued.
func TestAnnotationsSpanBatches(t *testing.T) {
	withShard(t, func(c *Config) { c.CommandBytes = 10_000 }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 21})
		p.publishN("news", bodySet{count: 30, size: 10})
		d := c.deliveries()
		before := ts.raft.count()
		c.modify(onLink{sub: sub, gen: 1}, 0, annotationMap{"a": strings.Repeat("x", 1000)}, d...)
		for _, entry := range ts.raft.all()[before:] {
			if n := len(entry.Encode(nil)); n > 7000 {
				t.Errorf("got a command of %d bytes, want at most 7000", n)
			}
		}
		if n := len(ts.annotated(sub)); n != 21 {
			t.Errorf("%d messages have annotations, want 21", n)
		}
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 100})
		for i, d := range c.deliveries() {
			if d.Seq != uint64(i+1) || (d.Annotations != nil) != (i < 21) {
				t.Errorf("delivery %d has seq %d and %d bytes of annotations", i, d.Seq, len(d.Annotations))
			}
		}
	})
}

// annotated returns the seqs of a subscription's messages that have annotations.
func (ts *testShard) annotated(sub uint64) (seqs []uint64) {
	for seq := range ts.machine.LastSeq() + 1 {
		if ts.machine.AnnotationVersion(sub, seq) > 0 {
			seqs = append(seqs, seq)
		}
	}
	return seqs
}

func TestDeliveryErrorIsStoredOnlyWithMaxDeliveries(t *testing.T) {
	for limit, want := range map[uint64]string{0: "1!", 5: "1! x-opt-delivery-error=oops"} {
		withShard(t, nil, func(t *testing.T, ts *testShard) {
			sub := ts.subscribe("news", model.Limits{MaxDeliveries: limit})
			p, c := ts.connect("r1", 1), ts.connect("r2", 1)
			c.attach(attachment{sub: sub, gen: 1, credit: 100})
			p.publish("news", "1")
			c.modify(onLink{sub: sub, gen: 1}, 0, annotationMap{"x-opt-delivery-error": "oops"}, wantAnnotated(t, c, "1")...)
			wantAnnotated(t, c, want)
		})
	}
}
