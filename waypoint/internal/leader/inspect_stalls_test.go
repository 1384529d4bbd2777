package leader

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/inspect"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// showStalls formats each stall as "reason #seq count/limit".
func showStalls(list []*pb.Stall) string {
	var out []string
	for _, s := range list {
		out = append(out, fmt.Sprintf("%s #%d %d/%d", s.Reason, s.Seq, s.Count, s.Limit))
	}
	return strings.Join(out, ", ")
}

// Each stall appears and disappears in the stats and in the metrics.
func TestStallsAppearAndClearInStatsAndMetrics(t *testing.T) {
	registry := prometheus.NewRegistry()
	withShard(t, func(c *Config) { c.Registerer = registry }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxInFlight: 3, MaxMessages: 10, Overflow: model.OverflowReject})
		want := func(want string) {
			t.Helper()
			got := ts.stats(sub).Stalls
			if showStalls(got) != want {
				t.Fatalf("got stalls [%s], want [%s]", showStalls(got), want)
			}
			time.Sleep(2 * stallInterval)
			ts.wait()
			for _, reason := range rpc.StallReasons {
				found := 0.
				if strings.Contains(want, reason+" ") {
					found = 1
				}
				if got := metric(t, registry, "blocked_subscriptions", reason); got != found {
					t.Fatalf("with stalls [%s], the metric is %v for %s", want, got, reason)
				}
				if found == 1 {
					metric(t, registry, "subscription_blocked", reason)
				}
			}
		}
		want("no-messages-yet #0 0/0")
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publish("news", "1", "2")
		want("no-consumer #0 0/0")
		ts.pause(sub, rpc.UntilResumed)
		want("paused #0 0/0, no-consumer #0 0/0")
		ts.pause(sub, 0)
		c.attach(attachment{sub: sub, gen: 1, credit: 0})
		want("consumer-busy #0 0/0")
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 1})
		d := c.deliveries()
		want("consumer-busy #1 1/0")
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 100})
		d = append(d, c.deliveries()...)
		since := ts.stats(sub).Stalls[0].Since
		if since == 0 || since >= time.Now().UnixMilli() {
			t.Fatalf("got unacknowledged since %d, want a time in the past", since)
		}
		want("unacknowledged #1 2/0")
		p.publish("news", "3", "4", "5")
		d = append(d, c.deliveries()...)
		ts.sleep(model.SlowAck)
		want("unacknowledged #1 3/3, slow-consumer #1 3/0")
		p.publish("news", "6", "7", "8", "9", "10", "11")
		want("rejecting #0 10/10, unacknowledged #1 3/3, slow-consumer #1 3/0")
		c.accept(onLink{sub: sub, gen: 1}, d[1:]...)
		d = append(d[:1], c.deliveries()...)
		want("unacknowledged #1 3/3, slow-consumer #1 3/0")

		// The subscriber keeps failing the first message.
		for range inspect.PoisonThreshold {
			c.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagFailed, d[0])
			d[0] = c.deliveries()[0]
		}
		want("poison #1 3/0, held #1 5/0, unacknowledged #4 3/3")
		c.accept(onLink{sub: sub, gen: 1}, d...)
		for list := c.deliveries(); len(list) > 0; list = c.deliveries() {
			c.accept(onLink{sub: sub, gen: 1}, list...)
		}
		want("empty #0 0/0")

		// Both remaining messages are undeliverable to the link.
		p.publish("news", "12", "13")
		c.outcome(onLink{sub: sub, gen: 1}, rpc.Modified, rpc.FlagUndeliverable, c.deliveries()...)
		want("parked #11 2/0")
		c.attach(attachment{sub: sub, gen: 2, credit: 100})
		c.accept(onLink{sub: sub, gen: 2}, c.deliveries()...)
		want("empty #0 0/0")
	})
}

// A router's delivery window is closed.
func TestClosedWindowIsReportedAsASlowReader(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connectWithoutWindow("r2")
		c.send(&pb.DeliveryWindow{Bytes: 15})
		c.attach(attachment{sub: sub, gen: 1, credit: 100})
		p.publishN("news", bodySet{count: 5, size: 10})
		if n := len(c.deliveries()); n != 2 {
			t.Fatalf("%d deliveries", n)
		}
		if got := showStalls(ts.stats(sub).Stalls); got != "slow-reader #0 0/0" {
			t.Fatalf("got stalls [%s]", got)
		}
		c.send(&pb.DeliveryWindow{Bytes: 1000})
		if got := showStalls(ts.stats(sub).Stalls); got != "unacknowledged #1 5/0" {
			t.Fatalf("got stalls [%s]", got)
		}
	})
}

// Time in the prefetch of a consumer that acknowledges steadily does not count.
func TestHungConsumerIsReportedBesideAWorkingOne(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		p, working, hung := ts.connect("p", 1), ts.connect("working", 1), ts.connect("hung", 1)
		p.publishN("jobs", bodySet{count: 5, size: 10})
		working.attachAll(attachments{sub: sub, links: 1, credit: 3})
		hung.attachAll(attachments{sub: sub, links: 2, credit: 10})
		for _, d := range working.deliveries()[:2] {
			if got := ts.stats(sub).Stalls; len(got) != 1 {
				t.Fatalf("too early: got stalls [%s]", showStalls(got))
			}
			ts.sleep(model.SlowAck * 2 / 3)
			working.accept(onLink{sub: sub, gen: 1}, d)
		}
		got := ts.stats(sub).Stalls
		if showStalls(got[1:]) != "slow-consumer #4 2/0" || got[1].Router != "hung" {
			t.Fatalf("got stalls %v", got)
		}
	})
}

// The stalls of a shared subscription.
func TestSharedSubscriptionReportsWhyItIsStalled(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{MaxInFlight: 100})
		p, a, b := ts.connect("p", 1), ts.connect("a", 1), ts.connect("b", 1)
		want := func(want string) {
			t.Helper()
			if got := showStalls(ts.stats(sub).Stalls); got != want {
				t.Fatalf("got stalls [%s], want [%s]", got, want)
			}
		}
		p.publishN("jobs", bodySet{count: 3, size: 10})
		want("no-consumer #0 0/0")
		a.attachAll(attachments{sub: sub, links: 2, credit: 0})
		want("consumer-busy #0 0/0")
		b.attachAll(attachments{sub: sub, links: 1, credit: 2})
		got := b.deliveries()
		want("consumer-busy #1 2/0")
		b.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 10})
		got = append(got, b.deliveries()...)
		want("unacknowledged #1 3/0")
		b.accept(onLink{sub: sub, gen: 1}, got...)
		want("empty #0 0/0")
	})
}

// Failing moves are the first stall, and do not block dispatch.
func TestFailingMovesAreTheFirstStallAndBlockNoDispatch(t *testing.T) {
	withMover(t, func(t *testing.T, ts *testShard, o *fakeMover) {
		o.set(func(o *fakeMover) { o.fail = errors.New("full") })
		sub := ts.subscribe("jobs", model.Limits{MaxInFlight: 1})
		p, a := ts.connect("r1", 1), ts.connect("r2", 1)
		a.attach(attachment{sub: sub, gen: 1, credit: 10})
		for _, want := range []string{"dead-letters #0 1/0", "dead-letters #0 2/0"} {
			p.publishValues("jobs", "x")
			a.outcome(onLink{sub: sub, gen: 1}, rpc.Rejected, 0, a.deliveries()...)
			if got := showStalls(ts.stats(sub).Stalls); got != want {
				t.Errorf("got %s, want %s", got, want)
			}
		}
		p.publishValues("jobs", "x")
		if got := showStalls(ts.stats(sub).Stalls); got != "dead-letters #0 2/0, unacknowledged #3 1/1" {
			t.Errorf("got stalls [%s] after another message", got)
		}
	})
}

// Messages that wait for a particular consumer are reported as such, although another consumer has credit.
func TestMessagesThatWaitForOneConsumerAreReportedAsAStall(t *testing.T) {
	selectors := func(sub uint64, a, b *fakeClient) {
		a.attachSelecting(sub, "red", 10)
		b.attachSelecting(sub, "blue", 0)
		a.publish("jobs", colored("red", 1), colored("blue", 1), colored("blue", 1))
	}
	group := func(n int) func(uint64, *fakeClient, *fakeClient) {
		return func(sub uint64, a, b *fakeClient) {
			a.attachAll(attachments{sub: sub, links: 1, credit: 1})
			a.publishGroups(slices.Repeat([]string{"x"}, n)...)
			b.attachAll(attachments{sub: sub, links: 1, credit: 10})
		}
	}
	for _, test := range []struct {
		limits model.Limits
		setup  func(sub uint64, a, b *fakeClient)
		want   string
	}{
		{model.Limits{}, selectors, "reserved #2 2/0 selector"},
		{model.Limits{MaxActiveConsumers: 1}, selectors, "unselected #2 2/0 standby"},
		{model.Limits{}, group(3), "reserved #2 2/0 group"},
		{model.Limits{MaxInFlight: 5}, group(20), "reserved #2 19/0 group"},
	} {
		withShard(t, nil, func(t *testing.T, ts *testShard) {
			sub := ts.subscribeShared("jobs", test.limits)
			test.setup(sub, ts.connect("a", 1), ts.connect("b", 1))
			if got := ts.stats(sub).Stalls; len(got) != 2 || showStalls(got[:1])+" "+got[0].Detail != test.want {
				t.Errorf("got stalls %v, want %s", got, test.want)
			}
		})
	}
}

// A consumer that has not acknowledged a message does not hide the delayed ones, and its router is named.
func TestUnacknowledgedStallDoesNotHideDelayedMessages(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribeShared("jobs", model.Limits{})
		a := ts.connect("a", 1)
		a.attachAll(attachments{sub: sub, links: 1, credit: 10})
		a.publish("jobs", "now", delayedBy(t, time.Hour))
		got := ts.stats(sub).Stalls
		if showStalls(got) != "unacknowledged #1 1/0, delayed #2 1/0" || got[0].Detail != rpc.DetailPartial || got[0].Router != "a" {
			t.Errorf("got stalls %v", got)
		}
	})
}

func TestG18SubscriptionIsRejectingUntilItFallsToTheLowMark(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 20, Overflow: model.OverflowReject})
		want := func(names string) {
			t.Helper()
			ts.sleep(2 * stallInterval)
			if got := strings.Join(namesOf(slices.Concat(ts.leader.Rejecting())), " "); got != names {
				t.Fatalf("got the rejecting subscriptions %q, want %q", got, names)
			}
		}
		publisher, consumer := ts.connect("r1", 1), ts.connect("r2", 1)
		publisher.publish("news", strings.Split(strings.Repeat("x", 19), "")...)
		want("")
		publisher.publish("news", "the last that fits")
		want("s1")
		consumer.attach(attachment{sub: sub, gen: 1, credit: 2})
		deliveries := consumer.deliveries()
		consumer.accept(onLink{sub: sub, gen: 1}, deliveries[0])
		want("s1")
		consumer.accept(onLink{sub: sub, gen: 1}, deliveries[1])
		want("")
	})
}

func namesOf(subs []NamedSubscription) (names []string) {
	for _, s := range subs {
		names = append(names, s.Name)
	}
	return names
}
