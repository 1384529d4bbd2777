package leader

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// modify gives deliveries back with annotations.
func (a *agent) modify(sub, gen uint64, flags uint8, annotations map[amqp.Symbol]any, list ...rpc.Deliver) {
	o := &rpc.Outcome{Sub: sub, Gen: gen}
	extra := amqp.AppendState(nil, amqp.Modified{DeliveryFailed: flags&rpc.FlagFailed != 0, MessageAnnotations: annotations})
	for _, d := range list {
		o.Items = append(o.Items, rpc.OutcomeItem{Seq: d.Seq, Attempts: d.Attempts, State: rpc.Modified, Flags: flags, Encoded: extra})
	}
	a.say(o)
}

// noted lists deliveries with their notes.
func noted(list []rpc.Deliver) string {
	var out []string
	for _, d := range list {
		s := seqs([]rpc.Deliver{d})
		notes := decodeAnnotations(d.Annotations)
		for _, key := range slices.Sorted(maps.Keys(notes)) {
			s += fmt.Sprintf(" %s=%v", key, notes[key])
		}
		out = append(out, s)
	}
	return strings.Join(out, ", ")
}

func wantNoted(t *testing.T, a *agent, want string) []rpc.Deliver {
	t.Helper()
	got := a.deliveries()
	if noted(got) != want {
		t.Fatalf("%s got [%s], want [%s]", a.name, noted(got), want)
	}
	return got
}

type annotationMap = map[amqp.Symbol]any

// 3.4.5: what a subscriber puts into a message's annotations goes with each delivery of it from then on, whoever leads and whichever
// link gets it, and whether its payload is remembered or read.
func TestAnnotationsOfOutcomesStay(t *testing.T) {
	for _, hot := range []int64{1, 1 << 20} {
		for name, change := range map[string]func(*world){"a new leader": (*world).restart, "a new turn": func(w *world) { w.depose(); w.elect() }, "a new session": func(*world) {}} {
			t.Run(fmt.Sprint(name, ", hot bytes ", hot), func(t *testing.T) {
				inWorld(t, func(c *Config) { c.CacheBytes = hot }, func(t *testing.T, w *world) {
					sub, other := w.start("news", model.Limits{}), w.start("news", model.Limits{})
					p, c := w.agent("r1", 1), w.agent("r2", 1)
					c.attach(sub, 1, 3)
					p.publish("news", "1", "2", "3", "4")
					d := wantNoted(t, c, "1, 2, 3")
					c.say(&pb.Credit{Sub: sub, Gen: 1, Limit: 100})
					d = append(d, wantNoted(t, c, "4")...)
					c.modify(sub, 1, 0, annotationMap{"a": "1", "b": "1"}, d[0], d[2])
					d = append(wantNoted(t, c, "1! a=1 b=1, 3! a=1 b=1"), d[1], d[3])
					c.modify(sub, 1, rpc.FlagFailed, annotationMap{"b": "2", "c": "2"}, d[0])
					d[0] = wantNoted(t, c, "1x1! a=1 b=2 c=2")[0]
					c.outcome(sub, 1, rpc.Modified, rpc.FlagFailed, d[0])
					d[0] = wantNoted(t, c, "1x2! a=1 b=2 c=2")[0]
					c.modify(sub, 1, rpc.FlagUndeliverable, annotationMap{"here": "no"}, d[2]) // 2
					c.accept(sub, 1, d[1])                                                     // 3
					wantNoted(t, c, "")
					c.lost()
					change(w)
					c = w.reopen(c)
					c.say(&pb.Attach{Sub: sub, Gen: 1, Credit: 100, Unacked: held(d[0], d[3]), Parked: []uint64{2}})
					wantNoted(t, c, "")
					c.modify(sub, 1, 0, annotationMap{"a": "3"}, d[0])
					wantNoted(t, c, "1x2! a=3 b=2 c=2")
					c.attach(sub, 2, 100)
					d = wantNoted(t, c, "1x2! a=3 b=2 c=2, 2! here=no, 4!")
					c.accept(sub, 2, d...)
					c.hear()
					if left := w.machine.AnnotatedFrom(sub, 0); left != nil {
						t.Errorf("%v have notes still", left)
					}
					c.attach(other, 1, 100)
					wantNoted(t, c, "1, 2, 3, 4")
				})
			})
		}
	}
}

// Of more than one outcome may say, those of the latest are kept alone.
func TestAnnotationsOfAMessageAreBounded(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{})
		p, c := w.agent("r1", 1), w.agent("r2", 1)
		c.attach(sub, 1, 100)
		p.publish("news", "1")
		d := wantNoted(t, c, "1")
		half := strings.Repeat("x", rpc.MaxOutcomeBytes/2-50)
		c.modify(sub, 1, 0, annotationMap{"a": half}, d...)
		d = wantNoted(t, c, "1! a="+half)
		c.modify(sub, 1, 0, annotationMap{"b": half}, d...)
		d = wantNoted(t, c, "1! a="+half+" b="+half)
		c.modify(sub, 1, 0, annotationMap{"c": half}, d...)
		d = wantNoted(t, c, "1! c="+half)
		c.modify(sub, 1, 0, annotationMap{"d": half + half + half}, d...) // no agent sends that
		wantNoted(t, c, "1! c="+half)
	})
}

// Outcomes that wait for a turn take bounded memory: a message whose annotations find none goes out again without them.
func TestAnnotationsThatWaitAreBounded(t *testing.T) {
	inWorld(t, func(c *Config) { c.ReadBytes = 2500 }, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{})
		p, c := w.agent("r1", 1), w.agent("r2", 1)
		c.attach(sub, 1, 100)
		p.publish("news", "1", "2", "3", "4")
		d := wantNoted(t, c, "1, 2, 3, 4")
		w.raft.set(func(f *fakeRaft) { f.hold = true })
		p.publish("news", "5") // in flight
		long := strings.Repeat("x", 1000)
		c.modify(sub, 1, 0, annotationMap{"a": long}, d...)
		w.raft.release()
		got := wantNoted(t, c, "1! a="+long+", 2! a="+long+", 3!, 4!, 5")
		c.modify(sub, 1, 0, annotationMap{"b": long}, got[2:4]...)
		wantNoted(t, c, "3! b="+long+", 4! b="+long)
	})
}

// However many come at once, a command has its size, and nothing overtakes those that wait for the next.
func TestAnnotationsInManyCommands(t *testing.T) {
	inWorld(t, func(c *Config) { c.CommandBytes = 10_000 }, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{})
		p, c := w.agent("r1", 1), w.agent("r2", 1)
		c.attach(sub, 1, 21)
		p.publishN("news", 30, 10)
		d := c.deliveries()
		before := w.raft.count()
		c.modify(sub, 1, 0, annotationMap{"a": strings.Repeat("x", 1000)}, d...)
		for _, entry := range w.raft.all()[before:] {
			if n := len(entry.Encode(nil)); n > 7000 {
				t.Errorf("a command of %d bytes", n)
			}
		}
		if n := len(w.machine.AnnotatedFrom(sub, 0)); n != 21 {
			t.Errorf("%d messages have notes", n)
		}
		c.say(&pb.Credit{Sub: sub, Gen: 1, Limit: 100})
		for i, d := range c.deliveries() {
			if d.Seq != uint64(i+1) || (d.Annotations != nil) != (i < 21) {
				t.Errorf("delivery %d is of %d, with %d bytes of notes", i, d.Seq, len(d.Annotations))
			}
		}
	})
}
