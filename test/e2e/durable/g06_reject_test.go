//go:build e2e

package durable

import (
	"fmt"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// At the limit of a subscription with overflow=reject, publishes at all nodes are rejected with the subscription's
// name, and reach no subscriber. They are accepted again once the backlog is down to 90%. All of this survives a leader
// change.
func TestG06FullSubscriptionRejectsPublishesUntilItHasRoom(t *testing.T) {
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := "strict." + s.Name("orders")
	strict := s.Subscribe("strict", nodes[0], actor.Subscription{
		Address: orders, Limits: map[string]any{plainamqp.PropMaxMessages: 1000, plainamqp.PropOverflow: "reject"}, Credit: 20,
	})
	unlimited := s.Subscribe("patient", nodes[1], actor.Subscription{Address: orders, Limits: highLimits})
	if got := strict.Properties()[plainamqp.PropOverflow]; got != "reject" {
		t.Errorf("the attach response has overflow %v", got)
	}
	strict.Leave()
	leader := s.LeaderOf(strict.Name())
	others := s.Cluster.Others(leader)
	unlimited.Attach(others[1])

	var publishers []*actor.Publisher
	for i, n := range nodes {
		publishers = append(publishers, s.Publish(fmt.Sprint("shop", i), n, orders, actor.Load{Count: 1000, Window: 100, MayBeRefused: true}))
	}
	accepted := 0
	for i, p := range publishers {
		p.Wait()
		accepted += p.Accepted()
		wantLimitRefusal(t, p.Refusal(), strict.Name(), 1000, fmt.Sprint("at node ", i))
	}
	if accepted != 1000 {
		t.Errorf("%d messages were accepted, want the 1000 that fit", accepted)
	}
	wantCounts(t, s.MustShow(others[1], strict.Name()), 1000, 0, 0, 1000, nil)

	s.Step("node %s, which leads, is killed", leader.Name)
	leader.Kill()
	wantCounts(t, s.MustShow(others[1], strict.Name()), 1000, 0, 0, 1000, nil) // waits for the new leader
	for i, n := range others {
		late := s.Publish(fmt.Sprint("late", i), n, orders, actor.Load{Count: 20, MayBeRefused: true})
		late.Wait()
		if late.Accepted() > 0 {
			t.Errorf("%d messages were accepted by a new leader at a backlog of 1000 of 1000", late.Accepted())
		}
		wantLimitRefusal(t, late.Refusal(), strict.Name(), 1000, "at node "+n.Name+", by a new leader")
	}

	s.Step("consume until the backlog is just above 90%%")
	limited := s.AttachManual(strict, others[1])
	limited.Take(99)
	s.Eventually(func() bool { return s.MustShow(others[0], strict.Name()).Messages == 901 }, func() string { return "not 901 left" })
	probe := s.Publish("probe", others[0], orders, actor.Load{Count: 20, MayBeRefused: true})
	probe.Wait()
	if probe.Accepted() > 0 {
		t.Errorf("%d messages were accepted at a backlog of 901 of 1000", probe.Accepted())
	}
	s.Step("consume one more")
	limited.Take(1)
	s.Eventually(func() bool {
		again := s.Publish("again", others[0], orders, actor.Load{Count: 1, MayBeRefused: true})
		again.Wait()
		return again.Accepted() == 1
	}, func() string { return "nothing is accepted at a backlog of 900 of 1000" })
	limited.Leave()

	strict.Attach(others[1])
	strict.CatchUp()
	unlimited.CatchUp()
	s.End()
}

// max-bytes rejects the first message that does not fit, also across a leader change. Publishing resumes at once when
// the operator raises the limit or changes the overflow policy.
func TestG06RejectIsLiftedByTheOperator(t *testing.T) {
	testenv.SoakOnly(t)
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := "strict." + s.Name("orders")
	name := s.Create(nodes[0], s.Name("strict"), orders, model.Limits{MaxBytes: 100_000, Overflow: model.OverflowReject}).Name
	leader := s.LeaderOf(name)
	others := s.Cluster.Others(leader)
	full := s.Publish("full", others[0], orders, actor.Load{Count: 200, Size: 1000, Every: 2 * time.Millisecond, MayBeRefused: true})
	full.More(20)
	s.Step("node %s, which leads, is killed", leader.Name)
	leader.Kill()
	full.Wait()
	wantLimitRefusal(t, full.Refusal(), name, 100_000, "by bytes")
	if show := s.MustShow(others[1], name); show.Bytes > 100_000 || show.Messages < 80 || show.Messages != uint64(full.Accepted()) {
		t.Errorf("the backlog is %d messages, %d bytes; %d were accepted", show.Messages, show.Bytes, full.Accepted())
	}

	if _, err := others[1].Command("subscription", "set", name, "--max-bytes", "1MB", "--yes"); err != nil {
		t.Fatal(err)
	}
	more := s.Publish("more", others[0], orders, actor.Load{Count: 500, Size: 1000, MayBeRefused: true})
	more.Wait()
	if more.Accepted() != 500 {
		t.Errorf("%d of 500 messages were accepted after the limit was raised: %v", more.Accepted(), more.Refusal())
	}
	if _, err := others[0].Command("subscription", "set", name, "--max-bytes", "100000", "--overflow", "drop-oldest", "--yes"); err != nil {
		t.Fatal(err)
	}
	show := s.MustShow(others[1], name)
	if show.Bytes > 100_000 || show.Dropped == 0 || show.Messages+show.Dropped != show.Enqueued {
		t.Errorf("after the change: %+v", show)
	}
	s.Publish("last", others[0], orders, actor.Load{Count: 500, Size: 1000}).Wait()
	s.End()
}

func wantLimitRefusal(t *testing.T, e *goamqp.Error, subscription string, limit uint64, where string) {
	t.Helper()
	if e == nil {
		t.Errorf("%s: nothing was rejected", where)
		return
	}
	used, _ := e.Info["used"].(uint64)
	if e.Condition != goamqp.ErrCondResourceLimitExceeded || e.Info["subscription"] != subscription || e.Info["reason"] != "limit" ||
		e.Info["limit"] != limit || used == 0 || used > limit || e.Info["retry-after-ms"] == nil {
		t.Errorf("%s: rejected with %v, info %v", where, e, e.Info)
	}
}
