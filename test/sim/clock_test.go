package sim

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/raft/rafttest"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// skew returns how far the group's wall clock is from the bubble's.
func (c *Cluster) skew(group uint32) time.Duration {
	m := c.Node(c.Leader(group)).Machine(group)
	return time.Until(time.UnixMilli(c.Node(c.Leader(group)).Group(group).Timeline().Wall(m.Clock())))
}

// shortElections keeps even an election with split votes well under two seconds. The group's time stands still during
// an election, and does not catch up while only two clocks are left and one of them is behind.
func shortElections(_ string, rc *raft.Config) { rc.HeartbeatTimeout = 150 * time.Millisecond }

// A busy node answers late. If that counted as drift, the group's time would move in steps, and delays would end early.
func TestUnevenLatencyDoesNotMoveTheGroupsTime(t *testing.T) {
	seeds(t, 1, func(t *testing.T, _ uint64) {
		c := Start(t, Options{})
		leader := c.Leader(1)
		group := c.Node(leader).Group(1)
		offset := func() time.Duration { return time.Until(time.UnixMilli(group.Now())) }
		time.Sleep(5 * time.Second)
		before := offset()

		for _, name := range c.Names() {
			c.Net.Delay(leader, name, 60*time.Millisecond)
		}
		time.Sleep(5 * time.Second)
		if moved := offset() - before; moved.Abs() > 2*time.Millisecond {
			t.Errorf("the group's time has moved by %v", moved)
		}
	})
}

// One wrong clock, on the leader or a follower, neither moves nor stops the group's time.
func TestOneWrongClockDoesNotAffectTheGroupsTime(t *testing.T) {
	for name, wrong := range map[string]func(k *rafttest.Clock, by time.Duration){
		"ahead":   func(k *rafttest.Clock, by time.Duration) { k.Set(by) },
		"behind":  func(k *rafttest.Clock, by time.Duration) { k.Set(-by) },
		"stopped": func(k *rafttest.Clock, _ time.Duration) { k.Stop() },
	} {
		for _, role := range []string{"leader", "follower"} {
			t.Run(fmt.Sprintf("%s %s", role, name), func(t *testing.T) {
				seeds(t, 3, func(t *testing.T, seed uint64) {
					rng := random(seed)
					// the default seeds cover all three
					by := []time.Duration{time.Hour, 3 * time.Second, 24 * time.Hour}[(seed-1)%3]
					c := Start(t, Options{Think: 200 * time.Millisecond, Tune: shortElections})
					l := c.StartLoad(1, "l", 50)
					l.AwaitMore(10)
					sleepRandom(rng, time.Second)
					leader := c.Leader(1)
					names := c.Names()
					rng.Shuffle(len(names), func(i, j int) { names[i], names[j] = names[j], names[i] })
					for _, node := range names {
						if (node == leader) == (role == "leader") {
							wrong(c.Node(node).Clock, by)
							break
						}
					}
					for range 10 {
						time.Sleep(time.Second)
						l.AwaitMore(1)
						if off := c.skew(1); off.Abs() > 2*time.Second {
							t.Fatalf("the group's clock is off by %v", off)
						}
					}
					// A new leader, perhaps the one with the wrong clock, changes nothing.
					old := c.Leader(1)
					c.Crash(old, 100, 1)
					l.AwaitMore(5)
					if off := c.skew(1); off.Abs() > 2*time.Second {
						t.Fatalf("the group's clock is off by %v after an election", off)
					}
					c.Up(old)
					time.Sleep(time.Second)
					l.AwaitMore(5)
					if off := c.skew(1); off.Abs() > 2*time.Second {
						t.Fatalf("the group's clock is off by %v after an election", off)
					}
					l.Stop()
					c.Settle(1)
					c.Check(1)
				})
			})
		}
	}
}

// After an outage of any length the first command has the right wall-clock time.
func TestFirstCommandAfterAnOutageHasTheRightTime(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Think: 200 * time.Millisecond})
		l := c.StartLoad(1, "l", 50)
		l.AwaitMore(10)
		l.Stop()
		for _, name := range c.Names() {
			c.Down(name)
		}
		time.Sleep(30 * 24 * time.Hour)
		for _, name := range c.Names() {
			c.Up(name)
		}
		leader := c.Leader(1)
		done := make(chan error, 1)
		g := c.Node(leader).Group(1)
		g.Propose(g.Leadership().Epoch, []byte("first"), func(_ any, err error) { done <- err })
		if err := await(t, "a response", done); err != nil {
			t.Fatal(err)
		}
		if off := c.skew(1); off.Abs() > 2*time.Second {
			t.Fatalf("the first command's time is off by %v", off)
		}
	})
}

// jumpDelay replaces the five minutes that a clock jump must last, because simulated time costs CPU.
const jumpDelay = 15 * time.Second

func shortJumpDelay(_ string, rc *raft.Config) { rc.ClockJumpDelay = jumpDelay }

func (c *Cluster) setClocks(off time.Duration) {
	for _, name := range c.Names() {
		c.Node(name).Clock.Set(off)
	}
}

// An idle group writes nothing, yet a rolling restart loses none of its elapsed time. The wait for a jump continues
// across leader changes and a crash of all nodes, and a replica that gets a snapshot gets the timeline with it.
func TestElapsedTimeSurvivesRestarts(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: func(node string, rc *raft.Config) { shortLog(node, rc); shortJumpDelay(node, rc) }})
		leader := func() *raft.Group { return c.Node(c.Leader(1)).Group(1) }
		load := func(name string, commands int) {
			l := c.StartLoad(1, name, 1000)
			l.AwaitMore(commands)
			l.Stop()
		}
		load("first", 1)
		last := leader().Status().LastIndex
		time.Sleep(5 * time.Second)
		if now := leader().Status().LastIndex; now != last {
			t.Errorf("an idle group wrote %d entries", now-last)
		}
		for _, name := range c.Names() {
			c.Crash(name, 100, 1)
			leader()
			c.Up(name)
			time.Sleep(2 * time.Second)
		}
		g := leader()
		if off := time.Until(time.UnixMilli(g.Now())); off.Abs() > time.Second || g.Timeline().PendingSize() != 0 {
			t.Fatalf("after a rolling restart elapsed time is off by %v, and the timeline is %+v", off, g.Timeline())
		}

		c.Down("c")
		before := leader().Now()
		time.Sleep(time.Second) // a jump ages only what precedes the leader's last comparison of the clocks
		c.setClocks(time.Hour)
		jumped := func() bool { return leader().Timeline().Age(before, leader().Now()) > time.Hour.Milliseconds() }
		time.Sleep(jumpDelay / 3)
		pending := leader().Timeline()
		time.Sleep(jumpDelay / 3)
		if leader().Timeline() != pending {
			t.Error("a checkpoint signals a change of the timeline")
		}
		c.PowerLoss(0, 1, "a", "b")
		c.Up("a")
		c.Up("b")
		if jumped() {
			t.Fatal("the jump took effect early")
		}
		time.Sleep(jumpDelay * 2 / 3)
		if !jumped() {
			t.Fatalf("the restart began the wait again: %+v", leader().Timeline())
		}

		load("second", 100)
		time.Sleep(time.Second) // for the log to be truncated
		c.Up("c")
		c.Settle(1)
		if g := c.Node("c").Group(1); g.Status().Installed == 0 || g.Timeline().Age(before, g.Now()) < time.Hour.Milliseconds() {
			t.Errorf("after %d snapshots the timeline is %+v", g.Status().Installed, g.Timeline())
		}
		c.Check(1)
	})
}

// A leader that served before it knew of the downtime would deliver messages that have expired.
func TestLeaderIsAnnouncedAfterItHasRecordedDowntime(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, _ := startSettled(t, Options{})
		c.PowerLoss(0, 1, c.Names()...)
		time.Sleep(time.Hour)
		pending := make(chan int64, 10)
		for _, name := range c.Names() {
			c.Up(name)
			g := c.Node(name).Group(1)
			defer g.Watch(func(l raft.Leadership) {
				if l.Leader {
					pending <- g.Timeline().PendingSize()
				}
			})()
		}
		if got := await(t, "a leader", pending); got == 0 {
			t.Error("the new leader knows of no downtime")
		}
	})
}

// timeLimits is a set of subscriptions that each have one message and one kind of time limit.
type timeLimits struct {
	c       *Cluster
	prefix  string
	limit   time.Duration
	created map[string]time.Time // by kind
}

// today is the offset of the true time from the bubble's. The bubble starts in 2000, and the leader ignores absolute
// expiry times from before AMQP 1.0.
const today = 25 * 365 * 24 * time.Hour

func startWaypointsToday(t *testing.T, nodes ...string) *Cluster {
	c := New(t, Options{Waypoint: true, Nodes: nodes, Tune: shortJumpDelay})
	c.setClocks(today)
	for _, name := range nodes {
		c.Up(name)
	}
	return c
}

type answerChan chan store.Result

func (c answerChan) Done(a store.Result) { c <- a }

func (c *Cluster) startTimeLimits(prefix string, limit time.Duration) timeLimits {
	c.T.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	must := func(err error) {
		if err != nil {
			c.T.Fatal(err)
		}
	}
	w, ms := c.Node("a").Waypoint(), limit.Milliseconds()
	operator := c.Node("a").Admin()
	created := map[string]time.Time{}
	add := func(kind string, limits model.Limits, m amqp.Message) admin.SubscriptionRef {
		start := time.Now().Add(today)
		info, err := operator.CreateSubscription(ctx, anonymous,
			admin.CreateSubscriptionRequest{Name: prefix + kind, Address: prefix + kind, Limits: limits})
		must(err)
		// A wrong clock shows in the creation time until it is corrected, so use the true time within the call.
		created[kind] = start
		if at := info.Created; at.After(start) && at.Before(time.Now().Add(today)) {
			created[kind] = at
		}
		result := make(answerChan, 1)
		m.Value = kind
		w.Store().Publish(store.Publish{Address: info.Address, Payload: m.Append(nil), Receipt: result})
		if a := await(c.T, "a response", result); a.Kind != store.Committed {
			c.T.Fatalf("publish to %s: %+v", info.Address, a)
		}
		return admin.SubscriptionRef{ID: info.ID}
	}
	add("ttl", model.Limits{}, amqp.Message{Header: &amqp.Header{TTL: amqp.Some(uint32(ms))}})
	add("absolute", model.Limits{}, amqp.Message{Properties: &amqp.Properties{AbsoluteExpiryTime: amqp.Some(time.Now().Add(today + limit).UnixMilli())}})
	add("max-age", model.Limits{MaxAgeMS: uint64(ms)}, amqp.Message{})
	paused := add("pause", model.Limits{}, amqp.Message{})
	_, err := operator.Pause(ctx, admin.PauseRequest{SubscriptionRef: paused, For: limit.String()})
	must(err)
	_, err = operator.DeleteSubscription(ctx, admin.DeleteSubscriptionRequest{SubscriptionRef: add("dropped", model.Limits{}, amqp.Message{})})
	must(err)
	return timeLimits{c, prefix, limit, created}
}

// want checks that all limits have ended or that none has, and that the displayed times are true. The kinds in
// late must not have ended in either case.
func (l timeLimits) want(when string, ended bool, late ...string) {
	t := l.c.T
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	for _, kind := range []string{"ttl", "absolute", "max-age", "pause"} {
		s, err := l.c.Node("a").Admin().Subscription(ctx, admin.SubscriptionRef{Name: l.prefix + kind})
		if err != nil || s.Error != "" {
			t.Fatalf("%s: %+v, %v", when, s, err)
		}
		got := s.Messages == 0
		if kind == "pause" {
			stall := s.BlockedReasons[0]
			got = stall.Reason != "paused"
			if end := l.created[kind].Add(l.limit); !got && (stall.Until == nil || stall.Until.Sub(end).Abs() > 2*time.Second) {
				t.Errorf("%s: the displayed end of %s is %v, want %v", when, s.Name, stall.Until, end)
			}
		}
		if want := ended && !slices.Contains(late, kind); got != want {
			t.Errorf("%s: %s has ended: %v, want %v", when, s.Name, got, want)
		}
		if off := s.Created.Sub(l.created[kind]); off.Abs() > 2*time.Second {
			t.Errorf("%s: the creation time of %s is off by %v", when, s.Name, off)
		}
	}
	deleted, err := l.c.Node("a").Admin().Subscriptions(ctx, admin.ListSubscriptionsRequest{Deleted: true})
	gone := !slices.ContainsFunc(deleted, func(s admin.Subscription) bool { return s.Name == l.prefix+"dropped" })
	if err != nil || (l.limit == undeleteWindow && gone != ended) {
		t.Errorf("%s: the undelete window has ended: %v, want %v (error %v)", when, gone, ended, err)
	}
}

func TestG01BriefWrongClockExpiresNothing(t *testing.T) {
	for name, off := range map[string]time.Duration{"ahead": 24 * time.Hour, "behind": -24 * time.Hour} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				c := startWaypointsToday(t, "a")
				before := c.startTimeLimits("before-", undeleteWindow)
				c.Down("a")
				c.setClocks(today + off)
				c.Up("a")
				during := c.startTimeLimits("during-", undeleteWindow)
				time.Sleep(2 * time.Second)
				c.setClocks(today)
				time.Sleep(time.Second)
				short := c.startTimeLimits("short-", 2*time.Second)
				short.want("at once", false)
				time.Sleep(4 * time.Second)
				if off < 0 {
					short.want("after 4 s", true, "absolute") // the correction is a forward jump, which must last
				} else {
					short.want("after 4 s", true)
				}
				time.Sleep(jumpDelay)
				short.want("after the delay", true)
				before.want("after the delay", false)
				during.want("after the delay", false)
			})
		})
	}
}

// Downtime counts after the delay, and only for limits that began before it.
func TestG01DowntimeAgesOnlyOlderMessages(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startWaypointsToday(t, "a", "b", "c")
		before, long := c.startTimeLimits("before-", undeleteWindow), c.startTimeLimits("long-", 4*time.Hour)
		c.PowerLoss(0, 1, c.Names()...)
		time.Sleep(3 * time.Hour)
		for _, name := range c.Names() {
			c.Up(name)
		}
		after := c.startTimeLimits("after-", undeleteWindow)
		before.want("during the delay", false)
		time.Sleep(jumpDelay + 3*time.Second)
		before.want("after the delay", true)
		long.want("after the delay", false)
		after.want("after the delay", false)
	})
}
