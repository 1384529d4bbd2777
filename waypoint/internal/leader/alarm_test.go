package leader

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// eventLog records the leader's events.
type eventLog struct {
	mu   sync.Mutex
	list []rpc.Event
}

func (h *eventLog) record(e rpc.Event) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.list = append(h.list, e)
}

// since sleeps for wait and returns the events since the last call.
func (h *eventLog) since(ts *testShard, wait time.Duration) string {
	time.Sleep(wait)
	ts.wait()
	h.mu.Lock()
	defer h.mu.Unlock()
	var out []string
	for _, e := range h.list {
		s := fmt.Sprintf("%s %s", e.Name, e.Kind)
		switch e.Kind {
		case rpc.EventLimitNear, rpc.EventLimitReached, rpc.EventLimitCleared:
			s += fmt.Sprintf(" %s %d/%d", e.Limit, e.Used, e.Max)
		case rpc.EventHeld:
			s += fmt.Sprintf(" at %d with %d", e.Seq, e.Messages)
		case rpc.EventDropped:
			s += fmt.Sprintf(" %d of %d %v", e.Messages, e.TotalDropped, e.Causes)
		}
		out = append(out, s)
	}
	h.list = nil
	return strings.Join(out, ", ")
}

// Reaching a limit and falling below it are each reported once, across leader changes. Drops are reported as sums.
func TestLimitChangesAreReportedOnceAndDropsAsSums(t *testing.T) {
	var events eventLog
	withShard(t, func(c *Config) { c.Events = events.record }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 100, MaxInFlight: 100})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		want := func(wait time.Duration, want string) {
			t.Helper()
			if got := events.since(ts, wait); got != want {
				t.Fatalf("got events [%s], want [%s]", got, want)
			}
		}
		p.publishN("news", bodySet{count: 99, size: 10})
		want(3*time.Second, "")
		p.publishN("news", bodySet{count: 1, size: 10})
		want(3*time.Second, "s1 limit-reached max-messages 100/100")
		p.publishN("news", bodySet{count: 20, size: 10})
		want(20*time.Second, "s1 dropped 20 of 20 map[max-messages:20]")
		ts.restart()
		p, c = ts.reconnect(p), ts.reconnect(c)
		p.publishN("news", bodySet{count: 5, size: 10})
		want(20*time.Second, "s1 dropped 5 of 25 map[max-messages:5]")
		c.attach(attachment{sub: sub, gen: 1, credit: 9})
		c.accept(onLink{sub: sub, gen: 1}, c.deliveries()...)
		want(3*time.Second, "")
		p.publishN("news", bodySet{count: 9, size: 10})
		want(3*time.Second, "") // it never fell to the low mark
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 19})
		c.accept(onLink{sub: sub, gen: 1}, c.deliveries()...)
		want(3*time.Second, "s1 limit-cleared max-messages 90/100")
		ts.restart()
		p, c = ts.reconnect(p), ts.reconnect(c)
		c.attach(attachment{sub: sub, gen: 1, credit: 0})
		p.publishN("news", bodySet{count: 10, size: 10})
		want(3*time.Second, "s1 limit-reached max-messages 100/100")
		ts.setLimits(sub, model.Limits{MaxMessages: 1000})
		want(3*time.Second, "s1 limit-cleared max-messages 100/1000")
		if n := len(ts.machine.AtLimit()); n != 0 {
			t.Fatalf("%d subscriptions are at their limit, want 0", n)
		}
	})
}

// The max-age alarm is raised once, across leader changes, and clears after a tenth of max-age without a drop. It is
// independent of the size of the backlog.
func TestMaxAgeAlarmIsRaisedOnceAndClearsWhenDropsEnd(t *testing.T) {
	testenv.SoakOnly(t)
	var events eventLog
	withShard(t, func(c *Config) { c.Events = events.record }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 100, MaxAgeMS: 10 * 3_600_000, Overflow: model.OverflowReject})
		want := func(wait time.Duration, want string) {
			t.Helper()
			if got := events.since(ts, wait); got != want {
				t.Fatalf("got events [%s], want [%s]", got, want)
			}
		}
		p := ts.connect("r1", 1)
		for _, n := range []int{1, 1, 93} {
			p.publishN("news", bodySet{count: n, size: 10})
			want(30*time.Minute, "")
		}
		want(510*time.Minute-time.Second, "")
		want(20*time.Second, "s1 limit-reached max-age 0/36000, s1 dropped 1 of 1 map[max-age:1]")
		want(30*time.Minute, "s1 dropped 1 of 2 map[max-age:1]")
		ts.restart()
		if got := ts.connect("r2", 1).receive(); strings.Contains(got, "refusing") {
			t.Fatalf("a feed that was never full refuses publishes: %s", got)
		}
		ts.request(&pb.DropMessagesRequest{Sub: sub, Through: ts.machine.LastSeq()}, nil)
		want(20*time.Second, "s1 dropped 93 of 95 map[operator:93]")
		want(59*time.Minute, "")
		want(time.Minute, "s1 limit-cleared max-age 0/36000")
		ts.restart()
		want(time.Hour, "")
		if n := len(ts.machine.AtMaxAge()); n != 0 {
			t.Fatalf("%d subscriptions have a max-age alarm, want 0", n)
		}
		// Removing max-age clears the alarm.
		ts.connect("r1", 2).publishN("news", bodySet{count: 1, size: 10})
		want(10*time.Hour+20*time.Second, "s1 limit-reached max-age 0/36000, s1 dropped 1 of 96 map[max-age:1]")
		ts.setLimits(sub, model.Limits{MaxMessages: 10})
		want(3*time.Second, "s1 limit-cleared max-age 0/0")
	})
}

// A limit that is reached and cleared between two checks is still reported.
func TestBriefLimitIsReported(t *testing.T) {
	var events eventLog
	withShard(t, func(c *Config) { c.Events = events.record }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 2, MaxInFlight: 2, Overflow: model.OverflowReject})
		own := ts.subscribe("$events.subscription", model.Limits{MaxMessages: 1})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 10})
		p.publish("news", "1", "2", "3")
		c.accept(onLink{sub: sub, gen: 1}, c.deliveries()...)
		if got := events.since(ts, 3*time.Second); got != "s1 limit-reached max-messages 0/2, s1 limit-cleared max-messages 0/2" {
			t.Fatalf("unexpected events [%s]", got)
		}
		// A subscription to the events causes no events, which would never end.
		p.publish("$events.subscription", "1", "2", "3")
		if got := events.since(ts, 20*time.Second); got != "" || ts.cursor(own).Dropped.Messages != 2 {
			t.Fatalf("got events [%s] for a subscription to events, want none", got)
		}
	})
}

// A suspended subscription stays at its limit, even with an empty backlog.
func TestSuspendedStaysAtLimit(t *testing.T) {
	var events eventLog
	withShard(t, func(c *Config) { c.Events = events.record }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 10, MaxInFlight: 10, Overflow: model.OverflowSuspend})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishN("news", bodySet{count: 15, size: 10})
		if got := events.since(ts, 3*time.Second); got != "s1 limit-reached max-messages 10/10" {
			t.Fatalf("unexpected events [%s]", got)
		}
		c.attach(attachment{sub: sub, gen: 1, credit: 10})
		c.accept(onLink{sub: sub, gen: 1}, c.deliveries()...)
		if got := events.since(ts, 20*time.Second); got != "" {
			t.Fatalf("got events [%s] while suspended, want none", got)
		}
		ts.restart()
		if got := events.since(ts, 20*time.Second); got != "" {
			t.Fatalf("got events [%s] from the next leader while suspended, want none", got)
		}
		ts.reconnect(p)
		ts.request(&pb.UpdateCursorsRequest{Resume: []uint64{sub}}, nil)
		if got := events.since(ts, 20*time.Second); got != "s1 limit-cleared max-messages 0/10, s1 dropped 5 of 5 map[suspended:5]" {
			t.Fatalf("got events [%s] after resuming", got)
		}
	})
}

// If the leader fails after emitting an event and before persisting the alarm, the next leader repeats the event.
func TestEventRepeatsAfterFailover(t *testing.T) {
	var events eventLog
	withShard(t, func(c *Config) { c.Events = events.record }, func(t *testing.T, ts *testShard) {
		ts.subscribe("news", model.Limits{MaxMessages: 10})
		ts.connect("r1", 1).publishN("news", bodySet{count: 10, size: 10})
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		const want = "s1 limit-reached max-messages 10/10"
		if got := events.since(ts, 3*time.Second); got != want || ts.raft.waiting() == 0 {
			t.Fatalf("unexpected events [%s]", got)
		}
		ts.depose()
		ts.raft.drop(raft.ErrNotLeader)
		ts.elect()
		if got := events.since(ts, 3*time.Second); got != want {
			t.Fatalf("got events [%s] from the second leader, want a repeat", got)
		}
		ts.restart()
		if got := events.since(ts, 3*time.Second); got != "" {
			t.Fatalf("got events [%s] from the third leader, want none", got)
		}
	})
}

// A queue that drops its oldest messages, as a dead-letter queue does, warns once at 80%.
func TestQueueThatDropsOldestWarnsOnceNearItsLimit(t *testing.T) {
	var events eventLog
	withShard(t, func(c *Config) { c.Events = events.record }, func(t *testing.T, ts *testShard) {
		limits := model.Limits{MaxMessages: 100, Overflow: model.OverflowDropOldest}
		dead := ts.subscribeShared("dead", limits)
		ts.subscribeShared("jobs", model.Limits{MaxMessages: 100, Overflow: model.OverflowReject})
		ts.subscribe("news", limits)
		p := ts.connect("r1", 1)
		publish := func(address string, n int, want string) {
			t.Helper()
			p.publishN(address, bodySet{count: n, size: 10})
			if got := events.since(ts, 3*time.Second); got != want {
				t.Fatalf("%d more messages to %s: got events [%s], want [%s]", n, address, got, want)
			}
		}
		publish("jobs", 90, "")
		publish("news", 90, "")
		publish("dead", 79, "")
		publish("dead", 1, "dead limit-near max-messages 80/100")
		publish("dead", 10, "")

		limits.MaxMessages = 200
		ts.setLimits(dead, limits)
		publish("dead", 1, "")
		publish("dead", 69, "dead limit-near max-messages 160/200")
	})
}

func TestMessagesInFlightRaiseNoAlarm(t *testing.T) {
	var events eventLog
	withShard(t, func(c *Config) { c.Events = events.record }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 10})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 50})
		p.publishN("news", bodySet{count: 50, size: 10})
		held := c.deliveries()
		if got := events.since(ts, 3*time.Second); got != "" {
			t.Fatalf("got events [%s] although nothing waits", got)
		}
		ts.restart()
		if got := events.since(ts, 3*time.Second); got != "" {
			t.Fatalf("got events [%s] from a leader that does not know the deliveries yet", got)
		}
		p, c = ts.reconnect(p), ts.reconnect(c)
		c.attach(attachment{sub: sub, gen: 1, credit: 0}, unackedOf(held...)...)
		p.publishN("news", bodySet{count: 10, size: 10})
		if got, want := events.since(ts, 3*time.Second), "s1 limit-reached max-messages 10/10"; got != want {
			t.Fatalf("got events [%s], want [%s]", got, want)
		}
	})
}
