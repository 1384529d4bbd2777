package leader

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// heardEvents writes down what operators are told.
type heardEvents struct {
	mu   sync.Mutex
	list []rpc.Event
}

func (h *heardEvents) take(e rpc.Event) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.list = append(h.list, e)
}

// since lists what was told since the last time, after the leader has had time to look.
func (h *heardEvents) since(w *world, wait time.Duration) string {
	time.Sleep(wait)
	w.settle()
	h.mu.Lock()
	defer h.mu.Unlock()
	var out []string
	for _, e := range h.list {
		s := fmt.Sprintf("%s %s", e.Name, e.Kind)
		switch e.Kind {
		case rpc.EventLimitReached, rpc.EventLimitCleared:
			s += fmt.Sprintf(" %s %d/%d", e.Limit, e.Used, e.Max)
		case rpc.EventDropped:
			s += fmt.Sprintf(" %d of %d %v", e.Messages, e.Total, e.Causes)
		}
		out = append(out, s)
	}
	h.list = nil
	return strings.Join(out, ", ")
}

// TestNewsOfLimits: that a subscription has reached its limit is told once, however long it is there and whoever leads, and that it has left it
// once; what was given up is summed up.
func TestNewsOfLimits(t *testing.T) {
	var heard heardEvents
	inWorld(t, func(c *Config) { c.Events = heard.take }, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{MaxMessages: 100, MaxInFlight: 100})
		p, c := w.agent("r1", 1), w.agent("r2", 1)
		want := func(wait time.Duration, want string) {
			t.Helper()
			if got := heard.since(w, wait); got != want {
				t.Fatalf("told [%s], want [%s]", got, want)
			}
		}
		p.publishN("news", 99, 10)
		want(3*time.Second, "")
		p.publishN("news", 1, 10)
		want(3*time.Second, "s1 limit-reached max-messages 100/100")
		p.publishN("news", 20, 10)
		want(20*time.Second, "s1 given-up 20 of 20 map[max-messages:20]")
		w.restart()
		p, c = w.reopen(p), w.reopen(c)
		p.publishN("news", 5, 10)
		want(20*time.Second, "s1 given-up 5 of 25 map[max-messages:5]")
		c.attach(sub, 1, 100)
		d := c.deliveries()
		c.accept(sub, 1, d[:9]...)
		want(3*time.Second, "")
		p.publishN("news", 9, 10)
		want(3*time.Second, "") // it has not left it
		c.accept(sub, 1, d[9:19]...)
		want(3*time.Second, "s1 limit-left max-messages 90/100")
		w.restart()
		p = w.reopen(p)
		p.publishN("news", 10, 10)
		want(3*time.Second, "s1 limit-reached max-messages 100/100")
		w.setLimits(sub, model.Limits{MaxMessages: 1000})
		want(3*time.Second, "s1 limit-left max-messages 100/1000")
		if n := len(w.machine.AtLimit()); n != 0 {
			t.Fatalf("%d are at their limit", n)
		}
	})
}

// TestNewsOfAge: that max-age costs a subscription messages is told once, however long it does and whoever leads, and that it no longer does once, when that
// has been so for a tenth of it. How full the subscription is has nothing to do with it.
func TestNewsOfAge(t *testing.T) {
	var heard heardEvents
	inWorld(t, func(c *Config) { c.Events = heard.take }, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{MaxMessages: 100, MaxAgeMS: 10 * 3_600_000, Overflow: model.OverflowReject})
		want := func(wait time.Duration, want string) {
			t.Helper()
			if got := heard.since(w, wait); got != want {
				t.Fatalf("told [%s], want [%s]", got, want)
			}
		}
		p := w.agent("r1", 1)
		for _, n := range []int{1, 1, 93} {
			p.publishN("news", n, 10)
			want(30*time.Minute, "")
		}
		want(510*time.Minute-time.Second, "")
		want(20*time.Second, "s1 limit-reached max-age 0/36000, s1 given-up 1 of 1 map[max-age:1]")
		want(30*time.Minute, "s1 given-up 1 of 2 map[max-age:1]")
		w.restart()
		if got := w.agent("r2", 1).hear(); strings.Contains(got, "refusing") {
			t.Fatalf("a topic refuses that was never full: %s", got)
		}
		w.request(rpc.OpGiveUp, rpc.DropMessagesRequest{Sub: sub, Through: w.machine.LastSeq()}, nil)
		want(20*time.Second, "s1 given-up 93 of 95 map[operator:93]")
		want(59*time.Minute, "")
		want(time.Minute, "s1 limit-left max-age 0/36000")
		w.restart()
		want(time.Hour, "")
		if n := len(w.machine.AtMaxAge()); n != 0 {
			t.Fatalf("%d lose messages to max-age", n)
		}
		// Who has no max-age any more loses nothing to it.
		w.agent("r1", 2).publishN("news", 1, 10)
		want(10*time.Hour+20*time.Second, "s1 limit-reached max-age 0/36000, s1 given-up 1 of 96 map[max-age:1]")
		w.setLimits(sub, model.Limits{MaxMessages: 10})
		want(3*time.Second, "s1 limit-left max-age 0/0")
	})
}

// TestNewsOfAMoment: a limit that was reached between two looks is told, since somebody has felt it.
func TestNewsOfAMoment(t *testing.T) {
	var heard heardEvents
	inWorld(t, func(c *Config) { c.Events = heard.take }, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{MaxMessages: 2, MaxInFlight: 2, Overflow: model.OverflowReject})
		own := w.start("$events.subscription", model.Limits{MaxMessages: 1})
		p, c := w.agent("r1", 1), w.agent("r2", 1)
		c.attach(sub, 1, 10)
		p.publish("news", "1", "2", "3")
		c.accept(sub, 1, c.deliveries()...)
		if got := heard.since(w, 3*time.Second); got != "s1 limit-reached max-messages 0/2, s1 limit-left max-messages 0/2" {
			t.Fatalf("told [%s]", got)
		}
		// Who hears of events makes none: they would never end.
		p.publish("$events.subscription", "1", "2", "3")
		if got := heard.since(w, 20*time.Second); got != "" || w.cursor(own).Dropped.Messages != 2 {
			t.Fatalf("told [%s] of what goes to those who are told", got)
		}
	})
}

// TestNewsOfWhoIsCutOff: who holds nothing new has not left its limit, however little is left to deliver.
func TestNewsOfWhoIsCutOff(t *testing.T) {
	var heard heardEvents
	inWorld(t, func(c *Config) { c.Events = heard.take }, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{MaxMessages: 10, MaxInFlight: 10, Overflow: model.OverflowSuspend})
		p, c := w.agent("r1", 1), w.agent("r2", 1)
		p.publishN("news", 15, 10)
		if got := heard.since(w, 3*time.Second); got != "s1 limit-reached max-messages 10/10" {
			t.Fatalf("told [%s]", got)
		}
		c.attach(sub, 1, 10)
		c.accept(sub, 1, c.deliveries()...)
		if got := heard.since(w, 20*time.Second); got != "" {
			t.Fatalf("told [%s] while it is suspended", got)
		}
		w.restart()
		if got := heard.since(w, 20*time.Second); got != "" {
			t.Fatalf("the next leader tells [%s] while it is suspended", got)
		}
		w.reopen(p)
		w.request(rpc.OpCursors, rpc.UpdateCursorsRequest{Resume: []uint64{sub}}, nil)
		if got := heard.since(w, 20*time.Second); got != "s1 limit-left max-messages 0/10, s1 given-up 5 of 5 map[suspended:5]" {
			t.Fatalf("told [%s] when it goes on", got)
		}
	})
}

// TestNewsTwiceRatherThanNever takes the leadership away between telling and noting that it was told.
func TestNewsTwiceRatherThanNever(t *testing.T) {
	var heard heardEvents
	inWorld(t, func(c *Config) { c.Events = heard.take }, func(t *testing.T, w *world) {
		w.start("news", model.Limits{MaxMessages: 10})
		w.agent("r1", 1).publishN("news", 10, 10)
		w.raft.set(func(f *fakeRaft) { f.hold = true })
		const want = "s1 limit-reached max-messages 10/10"
		if got := heard.since(w, 3*time.Second); got != want || w.raft.waiting() == 0 {
			t.Fatalf("told [%s]", got)
		}
		w.depose()
		w.raft.drop(raft.ErrNotLeader)
		w.elect()
		if got := heard.since(w, 3*time.Second); got != want {
			t.Fatalf("the next leader tells [%s]", got)
		}
		w.restart()
		if got := heard.since(w, 3*time.Second); got != "" {
			t.Fatalf("and the one after it [%s]", got)
		}
	})
}
