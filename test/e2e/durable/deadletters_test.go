//go:build e2e

package durable

import (
	"context"
	"fmt"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Rejected messages move to the dead-letter queue exactly once, even if either shard's leader is killed. Any client can
// consume them and see their origin. A requeued message goes only to its original subscription.
func TestDeadLettersAreMovedAndRequeuedExactlyOnce(t *testing.T) {
	const dlq, all, rejected = "dlq", 40, 20
	ctx := context.Background()
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("failing.orders")
	billing := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders})
	audit := s.Subscribe("audit", nodes[0], actor.Subscription{Address: orders})
	billing.Record.MayRepeat()
	billing.Record.MayMiss()
	billing.Leave()
	audit.Leave()
	leader := s.LeaderOf(billing.Name())
	others := s.Cluster.Others(leader)
	s.Publish("shop", others[1], orders, actor.Load{Count: all}).Wait()
	h := s.AttachManual(billing, others[0])
	for i := range all {
		m := h.Next()
		if i == rejected {
			s.Step("kill the leader, node %s", leader.Name)
			leader.Kill()
		}
		var err error
		if i%2 == 0 {
			err = h.RejectMessage(ctx, m, &goamqp.Error{Condition: "shop:unknown", Description: "no such customer"})
		} else {
			err = h.AcceptMessage(ctx, m)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	h.Leave()
	dead := func() admin.Subscription { return s.MustShow(others[0], dlq) }
	s.Eventually(func() bool { return s.MustShow(others[1], billing.Name()).Messages == 0 }, func() string { return "dead letters remain in the backlog" })
	wantCounts(t, s.MustShow(others[1], billing.Name()), all, all-rejected, rejected, 0, map[string]uint64{"rejected": rejected})
	if d := dead(); d.Messages != rejected || !d.Queue {
		t.Fatalf("%d dead letters, want %d", d.Messages, rejected)
	}
	leader.Restart()
	s.Cluster.WaitReady(actor.Timeout)
	command(t, others[0], "rejected (shop:unknown: no such customer), subscription "+billing.Name()+", address "+orders, "dlq", "show", dlq, "--count", "1")
	command(t, others[0], dlq, "dlq", "ls")

	conn, err := actor.Dial(others[1], "", actor.User{})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	rcv, err := session.NewReceiver(ctx, dlq, &goamqp.ReceiverOptions{Credit: -1})
	if err == nil {
		err = rcv.IssueCredit(1)
	}
	if err != nil {
		t.Fatal(err)
	}
	m, err := rcv.Receive(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	from, _ := m.Annotations["x-opt-posthouse-dead-letter"].(map[string]any)
	if from["reason"] != "rejected" || from["address"] != orders || from["subscription"] != billing.Name() || from["deliveries"] != uint32(1) {
		t.Errorf("unexpected annotations: %v", m.Annotations)
	}
	if err := rcv.AcceptMessage(ctx, m); err != nil {
		t.Fatal(err)
	}
	if err := rcv.Close(ctx); err != nil {
		t.Fatal(err)
	}

	dlqLeader := s.LeaderOf(dlq)
	s.Step("kill the dead-letter queue's leader, node %s", dlqLeader.Name)
	dlqLeader.Kill()
	alive := s.Cluster.Others(dlqLeader)
	s.Eventually(func() bool {
		out, err := alive[0].Command("dlq", "requeue", dlq)
		if err != nil || !strings.Contains(out, "requeued") {
			t.Logf("requeue: %v: %s", err, out)
		}
		d, err := s.Show(alive[0], dlq)
		return err == nil && d.Messages == 0
	}, func() string { return "dead letters are left" })
	if got := s.MustShow(alive[1], billing.Name()).Messages; got != rejected-1 {
		t.Fatalf("%d messages were requeued, want %d", got, rejected-1)
	}
	h = s.AttachManual(billing, alive[1])
	if err := h.IssueCredit(rejected); err != nil {
		t.Fatal(err)
	}
	seen := map[string]bool{}
	for range rejected - 1 {
		m, err := h.Receive(ctx, nil) // bypass the ledger, which would count these as duplicates
		if err != nil {
			t.Fatal(err)
		}
		seen[fmt.Sprint(m.Properties.MessageID)] = true
		delete(m.Annotations, "x-opt-posthouse-sequence")
		delete(m.Annotations, "x-opt-posthouse-time")
		if len(m.Annotations) > 0 {
			t.Errorf("%v has leftover annotations: %v", m.Properties.MessageID, m.Annotations)
		}
		if err := h.AcceptMessage(ctx, m); err != nil {
			t.Fatal(err)
		}
	}
	if len(seen) != rejected-1 {
		t.Errorf("got %d distinct messages, want %d", len(seen), rejected-1)
	}
	h.Leave()
	dlqLeader.Restart()
	s.Cluster.WaitReady(actor.Timeout)
	audit.Attach(alive[0])
	audit.CatchUp()
	s.End()
}

// While the dead-letter queue is full, messages stay in the backlog and "subscription why" explains that. They move as
// soon as there is space, also under a new leader.
func TestMessagesWaitWhileTheDeadLetterQueueIsFull(t *testing.T) {
	testenv.SoakOnly(t)
	const dlq = "small-dlq"
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("blocked.orders")
	billing := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, Limits: map[string]any{plainamqp.PropMaxDeliveries: 1}})
	billing.Record.MayMiss()
	billing.Leave()
	leader := s.LeaderOf(billing.Name())
	others := s.Cluster.Others(leader)
	s.Publish("shop", others[0], orders, actor.Load{Count: 5}).Wait()
	h := s.AttachManual(billing, others[1])
	for range 5 {
		if err := h.ModifyMessage(context.Background(), h.Next(), &goamqp.ModifyMessageOptions{DeliveryFailed: true}); err != nil {
			t.Fatal(err)
		}
	}
	wantBlocked := func() {
		t.Helper()
		s.Eventually(func() bool {
			out, err := others[0].Command("subscription", "why", billing.Name())
			return err == nil && strings.Contains(out, "the dead-letter queue has not accepted") && strings.Contains(out, dlq)
		}, func() string { return "subscription why does not mention the dead-letter queue" })
		// A message leaves the backlog only after the queue has stored it, so the last move may still be under way.
		var n uint64
		s.Eventually(func() bool {
			n = s.MustShow(others[0], billing.Name()).Messages
			return n == 3
		}, func() string { return fmt.Sprintf("%d messages are in the backlog, want 3", n) })
	}
	wantBlocked()
	s.Step("kill the leader, node %s", leader.Name)
	leader.Kill()
	wantBlocked()
	command(t, others[0], "dropped 2 messages", "dlq", "purge", dlq, "--yes")
	s.Eventually(func() bool { return s.MustShow(others[0], billing.Name()).Messages == 1 }, func() string { return "messages did not move after the purge" })
	command(t, others[0], "dropped 2 messages", "dlq", "purge", dlq, "--yes")
	s.Eventually(func() bool { return s.MustShow(others[0], billing.Name()).Messages == 0 }, func() string { return "one is left" })
	command(t, others[0], "dropped 1 message of", "dlq", "purge", dlq, "--yes")
	h.Leave()
	s.End()
}
