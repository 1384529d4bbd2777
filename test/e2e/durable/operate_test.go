//go:build e2e

package durable

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// command runs the CLI against a node, and checks that its output contains want.
func command(t *testing.T, n *cluster.Node, want string, args ...string) string {
	t.Helper()
	out, err := n.Command(args...)
	if err != nil || !strings.Contains(out, want) {
		t.Fatalf("posthouse %s: %v\n%s\nwant %q", strings.Join(args, " "), err, out, want)
	}
	return out
}

// An operator peeks at a backlog, skips one message and purges the rest, across a leader change. Every dropped message
// is counted and reported.
func TestOperatorPeeksSkipsAndPurgesAcrossALeaderChange(t *testing.T) {
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	sub := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, MayDrop: true, Hold: 10, Credit: 10})
	s.Publish("shop", nodes[1], orders, actor.Load{Count: 2000}).Wait()
	sub.Until(10)

	var part admin.Messages
	if err := nodes[2].Get("/v1/subscriptions/"+sub.Name()+"/messages?count=12", &part); err != nil || len(part.Messages) != 12 || part.Next == 0 {
		t.Fatalf("peek: %v %+v", err, part)
	}
	first, eleventh := part.Messages[0], part.Messages[10]
	if first.State != "in-flight" || first.Since == nil || eleventh.State != "waiting" || !strings.Contains(first.Text, "message-id=\"shop/0\"") {
		t.Errorf("peek: %+v, %+v", first, eleventh)
	}
	for _, n := range nodes { // a dry run at any node drops nothing
		command(t, n, "would drop 2,000 messages", "subscription", "purge", sub.Name(), "--dry-run")
		command(t, n, "would drop message", "subscription", "skip", sub.Name(), fmt.Sprint(eleventh.Seq), "--dry-run")
		command(t, n, "would remove", "subscription", "rm", sub.Name(), "--now", "--dry-run")
	}
	command(t, nodes[2], "dropped message", "subscription", "skip", sub.Name(), fmt.Sprint(eleventh.Seq), "--yes")
	wantCounts(t, s.MustShow(nodes[1], sub.Name()), 2000, 0, 1, 1999, map[string]uint64{"operator": 1})

	leader := s.LeaderOf(sub.Name())
	other := s.Cluster.Others(leader)[0]
	s.Step("kill the leader, node %s, and purge at %s", leader.Name, other.Name)
	sub.Record.MayRepeat()
	sub.Leave()
	leader.Kill()
	command(t, other, "dropped 1,999 messages", "subscription", "purge", sub.Name(), "--yes")
	s.Step("purged")
	wantCounts(t, s.MustShow(other, sub.Name()), 2000, 0, 2000, 0, map[string]uint64{"operator": 2000})
	s.Publish("later", other, orders, actor.Load{Count: 100}).Wait()
	sub.Attach(other)
	sub.CatchUp()
	if v := s.End(); v.Dropped != 2000 {
		t.Errorf("%d dropped messages were reported, want 2000", v.Dropped)
	}
}

// A paused subscriber keeps its link and gets nothing, across a leader change, while another subscription is
// unaffected. After resume it gets the whole backlog.
func TestPausedSubscriberGetsNothingUntilResumed(t *testing.T) {
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	witness := s.Subscribe("witness", nodes[0], actor.Subscription{Address: orders})
	leader := s.LeaderOf(witness.Name())
	others := s.Cluster.Others(leader)
	sub := s.Subscribe("billing", others[0], actor.Subscription{Address: orders})
	witness.Attach(others[1])
	s.Publish("before", others[0], orders, actor.Load{Count: 100}).Wait()
	sub.Until(100)
	command(t, others[1], "paused by an operator until it is resumed (`posthouse subscription resume "+sub.Name()+" --owner ",
		"subscription", "pause", sub.Name())
	paused := func(want bool) {
		t.Helper()
		s.Eventually(func() bool { return sub.State()["posthouse:paused"] == want }, func() string { return fmt.Sprintf("the flow properties are %v", sub.State()) })
	}
	paused(true)
	s.Step("node %s, which leads, is killed", leader.Name)
	leader.Kill()
	s.Publish("meanwhile", others[0], orders, actor.Load{Count: 1000}).Wait()
	witness.CatchUp()
	command(t, others[0], "paused by an operator", "subscription", "why", sub.Name())
	if n := sub.Record.Len(); n != 100 {
		t.Errorf("the paused subscriber got %d messages", n-100)
	}
	s.Step("resume the subscription")
	command(t, others[0], "resumed", "subscription", "resume", sub.Name())
	paused(false)
	sub.CatchUp()
	s.End()
}

// A client removes its subscription by closing its link. After undelete nothing is missing, including messages
// published meanwhile, although the shard's leader was killed.
func TestUndeleteRestoresEveryMessage(t *testing.T) {
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	sub := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders})
	leader := s.LeaderOf(sub.Name())
	others := s.Cluster.Others(leader)
	sub.Attach(others[0])
	s.Publish("before", others[1], orders, actor.Load{Count: 100}).Wait()
	sub.CatchUp()
	sub.Leave()
	s.Publish("away", others[1], orders, actor.Load{Count: 400}).Wait()
	sub.Attach(others[0])
	sub.Unsubscribe()
	if _, err := s.Show(others[1], sub.Name()); err == nil {
		t.Error("the subscription still exists")
	}
	command(t, others[0], sub.Name(), "subscription", "ls", "--deleted")
	s.Step("node %s, which leads, is killed", leader.Name)
	leader.Kill()
	s.Publish("after", others[1], orders, actor.Load{Count: 500}).Wait()
	command(t, others[1], "restored ", "subscription", "undelete", sub.Name())
	sub.Record.MayRepeat() // messages that were unsettled at the close
	sub.Attach(others[0])
	sub.CatchUp()
	s.End()
	// Remove it permanently.
	sub.Leave()
	command(t, others[1], "removed", "subscription", "rm", sub.Name(), "--now", "--yes")
	if out, err := others[0].Command("subscription", "undelete", sub.Name()); err == nil {
		t.Errorf("undelete succeeded after rm --now: %s", out)
	}
}

// A monitor at one node receives the events of leaders at other nodes: one when a limit is reached, and one from the
// next leader when it is left.
func TestLimitEventsReachAnotherNodeAcrossALeaderChange(t *testing.T) {
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	name := s.Create(nodes[0], s.Name("billing"), orders, model.Limits{MaxMessages: 100}).Name
	leader := s.LeaderOf(name)
	others := s.Cluster.Others(leader)
	ctx, cancel := context.WithTimeout(context.Background(), actor.Timeout)
	defer cancel()
	conn, err := actor.Dial(others[0], s.Name("monitor"), actor.User{})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	receiver, err := session.NewReceiver(ctx, admin.EventsAddress, nil)
	if err != nil {
		t.Fatal(err)
	}
	next := func() (e admin.Event) {
		t.Helper()
		for e.Subscription != name {
			m, err := receiver.Receive(ctx, nil)
			if err != nil {
				t.Fatalf("no event for %s: %v", name, err)
			}
			if err := json.Unmarshal(m.GetData(), &e); err != nil {
				t.Fatal(err)
			}
		}
		return e
	}
	s.Publish("shop", others[1], orders, actor.Load{Count: 100}).Wait()
	if e := next(); e.Event != "limit-reached" || e.Node != leader.Name || e.Used != 100 {
		t.Errorf("got event %+v", e)
	}
	s.Step("node %s, which leads, is killed", leader.Name)
	leader.Kill()
	command(t, others[1], "dropped 100 messages", "subscription", "purge", name, "--yes")
	e := next()
	if e.Event == "limit-reached" {
		e = next() // repeated, because the old leader died before it persisted the alarm
	}
	if e.Event != "limit-cleared" || e.Node == leader.Name || e.Used != 0 {
		t.Errorf("got event %+v", e)
	}
	s.Step("done")
}
