//go:build e2e

package durable

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// New limits from the CLI or the API take effect at once, even right after a leader failure, without detaching the
// subscriber.
func TestG06LimitsChangeAtOnce(t *testing.T) {
	testenv.SoakOnly(t)
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	sub := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, MayDrop: true, Limits: highLimits, Hold: 10, Credit: 10})
	leader := s.LeaderOf(sub.Name())
	others := s.Cluster.Others(leader)
	sub.Attach(others[0])
	s.Publish("first", others[1], orders, actor.Load{Count: 5000}).Wait()
	sub.Until(10)

	s.Step("lower max-messages")
	command(t, nodes[2], "2,990", "subscription", "set", sub.Name(), "--max-messages", "2000", "--dry-run")
	wantCounts(t, s.MustShow(nodes[1], sub.Name()), 5000, 0, 0, 5000, nil)
	if out, err := nodes[2].Command("subscription", "set", sub.Name(), "--max-messages", "2000", "--yes"); err != nil ||
		!strings.Contains(out, "-> 2,000\n") {
		t.Fatalf("%v: %s", err, out)
	}
	wantCounts(t, s.MustShow(nodes[1], sub.Name()), 5000, 0, 2990, 2010, map[string]uint64{"max-messages": 2990}) // 10 are in flight
	s.Step("kill the leader, node %s, and lower max-bytes", leader.Name)
	leader.Kill()
	show := s.Set(others[1], sub.Name(), model.Limits{MaxBytes: 100_000})
	if show.Bytes > 100_000 || show.Bytes < 99_000 || show.Dropped+show.Messages != 5000 {
		t.Errorf("after max-bytes: %+v", show)
	}
	s.Step("lower max-age below the age of all messages")
	s.Set(others[1], sub.Name(), model.Limits{MaxAgeMS: 10})
	s.Eventually(func() bool { return s.MustShow(others[0], sub.Name()).Messages == 0 }, func() string { return "max-age has not dropped the messages" })
	s.Step("raise the limits")
	s.Set(others[0], sub.Name(), model.Limits{MaxAgeMS: 3_600_000, MaxBytes: 1 << 30, MaxMessages: 100_000})
	s.Publish("second", others[1], orders, actor.Load{Count: 5000}).Wait()
	show = s.MustShow(others[0], sub.Name())
	if show.Enqueued != 10000 || show.Dropped != 5000 {
		t.Errorf("after raising: %+v", show)
	}
	sub.CatchUp()
	if v := s.End(); v.Dropped != 5000 {
		t.Errorf("%d dropped messages were reported, want 5000", v.Dropped)
	}
}

// A subscriber that requests more than a policy cap gets the cap in the attach response. An operator gets an error.
// Both hold under a new leader.
func TestG06CapsLowerClientLimitsAndRefuseOperatorLimits(t *testing.T) {
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := "capped." + s.Name("orders")
	sub := s.Subscribe("greedy", nodes[0], actor.Subscription{Address: orders, MayDrop: true, Limits: map[string]any{
		plainamqp.PropMaxMessages: 1_000_000, plainamqp.PropMaxBytes: "10GiB", plainamqp.PropMaxAge: "1000h", plainamqp.PropMaxInFlight: 500,
	}})
	wantCaps := func() {
		t.Helper()
		for property, want := range map[string]any{
			plainamqp.PropMaxMessages: uint64(100), plainamqp.PropMaxBytes: uint64(1 << 20), plainamqp.PropMaxAge: uint64(3_600_000), plainamqp.PropMaxInFlight: uint64(20),
			plainamqp.PropOverflow: "drop-oldest",
		} {
			if got := sub.Properties()[property]; got != want {
				t.Errorf("the attach response has %s %v, want %v", property, got, want)
			}
		}
	}
	wantCaps()
	sub.Leave()
	leader := s.Cluster.Leader(0, actor.Timeout)
	others := s.Cluster.Others(leader)
	s.Step("kill meta's leader, node %s", leader.Name)
	leader.Kill()
	s.Publish("shop", others[0], orders, actor.Load{Count: 500}).Wait()
	wantCounts(t, s.MustShow(others[1], sub.Name()), 500, 0, 400, 100, map[string]uint64{"max-messages": 400})

	for _, limits := range []model.Limits{{MaxMessages: 101}, {MaxBytes: 2 << 20}, {MaxAgeMS: 7_200_000}, {MaxInFlight: 21}, {Overflow: model.OverflowReject}} {
		var out admin.Subscription
		if err := s.TrySet(others[1], sub.Name(), limits, &out); err == nil {
			t.Errorf("setting %+v above the cap succeeded with %+v", limits, out.Limits)
		} else if !strings.Contains(err.Error(), "capped.#") {
			t.Errorf("setting %+v above the cap: the error %q does not name the policy", limits, err)
		}
	}
	if show := s.MustShow(others[0], sub.Name()); show.Limits.MaxMessages != 100 {
		t.Errorf("limits are now %+v", show.Limits)
	}
	sub.Attach(others[1])
	wantCaps()
	sub.CatchUp()
	s.End()
}
