//go:build e2e

package chaos

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/ledger"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// outage is a cluster in which one node, the victim, suffers several faults at once. Clients of the victim publish to a
// topic with a durable subscription and to a queue that no configuration file mentions.
type outage struct {
	*actor.Scenario
	victim       *cluster.Node
	topic, queue string
	durable      *actor.Subscriber
	jobs         *ledger.Subscriber // the messages that the queue must deliver
}

// forEachVictim runs a test for a waypoint node, a plain router and an edge.
func forEachVictim(t *testing.T, test func(o *outage)) {
	testenv.SoakOnly(t)
	for _, victim := range []string{"c", "router", "edge"} {
		t.Run(victim, func(t *testing.T) {
			t.Parallel()
			test(newOutage(t, victim))
		})
	}
}

func newOutage(t *testing.T, victim string) *outage {
	options := cluster.Options{Proxies: true, OnDisk: true}
	if victim != "c" {
		options.Routers = []cluster.Router{{Name: victim, To: []string{"a"}, Edge: victim == "edge"}}
	}
	s := actor.Begin(t, cluster.Start(t, options))
	o := &outage{Scenario: s, victim: s.Cluster.Named(victim), topic: s.Name("orders"), queue: s.Name("jobs")}
	o.jobs = s.Ledger.Subscriber("jobs", o.queue)
	a := s.Cluster.Nodes[0]
	policy := admin.PolicyDocument{Rules: []model.Rule{{Pattern: o.queue, Type: model.Queue}}}
	if _, err := a.API().SetPolicy(t.Context(), admin.SetPolicyRequest{Policy: policy}); err != nil {
		t.Fatal(err)
	}
	o.durable = s.Subscribe("billing", a, actor.Subscription{Address: o.topic, Limits: highLimits})
	o.durable.Leave()
	o.mustPublish("before")
	return o
}

func (o *outage) partition() {
	if i := slices.Index(o.Cluster.Nodes, o.victim); i >= 0 {
		o.Cluster.Partition(i)
	} else {
		o.Cluster.Connector(o.victim.Name, "a").Disconnect()
	}
}

func (o *outage) heal() {
	if i := slices.Index(o.Cluster.Nodes, o.victim); i >= 0 {
		o.Cluster.Rejoin(i)
	} else {
		o.Cluster.Connector(o.victim.Name, "a").Heal()
	}
}

// awaitPartitioned waits until the victim is up and has stopped waiting for the cluster.
func (o *outage) awaitPartitioned() {
	o.Eventually(func() bool { return o.Partitioned(o.victim) }, func() string { return "the victim is not partitioned" })
}

// publish starts a publisher to the topic and one to the queue.
func (o *outage) publish(name string, load actor.Load) []*actor.Publisher {
	return []*actor.Publisher{o.Publish(name+" order", o.victim, o.topic, load), o.Publish(name+" job", o.victim, o.queue, load)}
}

// mustPublish publishes messages that must be accepted.
func (o *outage) mustPublish(name string) {
	for _, p := range o.publish(name, actor.Load{Count: 20}) {
		p.Wait()
	}
}

// mustReject publishes messages that must be rejected although the topic has a live subscriber. The ledger checks that
// the subscriber receives none of them.
func (o *outage) mustReject(name string) {
	live := o.Receive(name+" live", o.victim, o.topic, 0)
	defer live.Leave()
	for _, p := range o.publish(name, actor.Load{Count: 20, MayBeRefused: true}) {
		p.Wait()
		if e := p.Refusal(); p.Refused() != 20 || e == nil || e.Info["reason"] != "no-quorum" {
			o.T.Errorf("without a quorum %d of 20 messages were rejected (%v) and %d accepted", p.Refused(), e, p.Accepted())
		}
	}
}

// verify waits for the cluster and checks that every accepted message is delivered.
func (o *outage) verify() {
	o.Cluster.WaitReady(actor.Timeout)
	o.mustPublish("after")
	b := o.Cluster.Nodes[1]
	o.Consume(o.jobs, b, o.queue)
	o.Eventually(func() bool { return o.Ledger.Got(o.jobs, "after job") == 20 }, func() string { return "the queue is stuck" })
	o.durable.Attach(b)
	o.durable.CatchUp()
	o.End()
}

func TestG01NodeRestartedInAPartitionRejectsStoredMessages(t *testing.T) {
	forEachVictim(t, func(o *outage) {
		o.partition()
		o.victim.Kill()
		o.victim.Restart()
		o.awaitPartitioned()
		o.mustReject("restarted")

		o.Step("ephemeral traffic flows (G9)")
		news := o.Name("news")
		reader := o.Receive("reader", o.victim, news, 0)
		o.Publish("press", o.victim, news, actor.Load{Count: 20}).Wait()
		reader.Until(20)
		o.heal()
		o.verify()
	})
}

// No policy names an auto-created queue, so only the victim's own record keeps it from treating the address as a topic.
func TestG01PartitionedNodeRemembersAutoCreatedQueues(t *testing.T) {
	forEachVictim(t, func(o *outage) {
		o.Consume(o.jobs, o.Cluster.Nodes[1], o.queue) // drain the declared queue, which this test does not use
		o.queue = o.Name("auto")
		o.autoCreateQueue()
		o.jobs = o.Ledger.Subscriber("auto", o.queue)
		o.mustPublish("created")
		o.partition()
		o.victim.Kill()
		o.victim.Restart()
		o.awaitPartitioned()
		o.mustReject("restarted")
		o.heal()
		o.verify()
	})
}

func (o *outage) autoCreateQueue() {
	ctx, cancel := context.WithTimeout(o.T.Context(), actor.Timeout)
	defer cancel()
	options := &goamqp.SenderOptions{TargetCapabilities: []string{"queue"}}
	if _, err := o.session(ctx, o.victim).NewSender(ctx, o.queue, options); err != nil {
		o.T.Fatal(err)
	}
}

// session connects to n until the test ends.
func (o *outage) session(ctx context.Context, n *cluster.Node) *goamqp.Session {
	conn, err := goamqp.Dial(ctx, "amqp://"+n.AMQP, nil)
	if err != nil {
		o.T.Fatal(err)
	}
	o.T.Cleanup(func() { conn.Close() })
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		o.T.Fatal(err)
	}
	return session
}

func TestG01EmptiedNodeInAPartitionRejectsStoredMessages(t *testing.T) {
	forEachVictim(t, func(o *outage) {
		o.partition()
		o.victim.Kill()
		o.victim.Wipe()
		o.victim.Restart()
		o.awaitPartitioned()
		o.mustReject("empty")
		o.heal()
		o.verify()
	})
}

func TestG01NodeThatStartsAloneRejectsStoredMessages(t *testing.T) {
	forEachVictim(t, func(o *outage) {
		all := slices.Concat(o.Cluster.Nodes, o.Cluster.Routers)
		for _, n := range all {
			n.Kill()
		}
		o.victim.Restart()
		o.awaitPartitioned()
		o.mustReject("first")
		o.victim.Kill()
		for _, n := range all {
			n.Restart()
		}
		o.verify()
	})
}

// The victim is killed at random moments under load, during and between partitions.
func TestG01CrashLoopLosesNoAcceptedMessage(t *testing.T) {
	forEachVictim(t, func(o *outage) {
		rng := testenv.Rand(1)
		publishers := o.publish("loop", actor.Load{Window: 20, Every: 5 * time.Millisecond, MayBreak: true, MayBeRefused: true})
		for round := range 9 {
			if round%3 == 1 {
				o.partition()
			}
			o.victim.Kill()
			o.victim.Restart()
			if round == 4 {
				o.awaitPartitioned()
			}
			time.Sleep(time.Duration(rng.IntN(2000)) * time.Millisecond)
			if round%3 == 2 {
				o.heal()
			}
		}
		o.Cluster.WaitReady(actor.Timeout)
		for _, p := range publishers {
			p.More(50)
			p.Stop()
		}
		o.verify()
	})
}

// A queue is created while the victim is partitioned. Its consumer attaches before the victim reports.
func TestG02QueueConsumerIsNotifiedOfAPartitionGap(t *testing.T) {
	forEachVictim(t, func(o *outage) {
		o.partition()
		o.awaitPartitioned()
		address, b := o.Name("auto"), o.Cluster.Nodes[1]
		ctx, cancel := context.WithTimeout(o.T.Context(), actor.Timeout)
		defer cancel()
		consumer, err := o.session(ctx, b).NewReceiver(ctx, address, &goamqp.ReceiverOptions{SourceCapabilities: []string{"queue"}})
		if err != nil {
			o.T.Fatal(err)
		}
		reader := o.Receive("reader", o.victim, address, 0)
		o.Publish("press", o.victim, address, actor.Load{Count: 20}).Wait()
		reader.Until(20)
		reader.Leave()
		o.heal()

		sender, err := o.session(ctx, b).NewSender(ctx, address, nil)
		for reported := false; err == nil && !reported; time.Sleep(100 * time.Millisecond) {
			var m *goamqp.Message
			if err = sender.Send(ctx, goamqp.NewMessage([]byte("probe")), nil); err == nil {
				m, err = consumer.Receive(ctx, nil)
			}
			if err == nil {
				gap, _ := m.Annotations["x-opt-posthouse-gap"].(map[string]any)
				reported, err = gap["messages"] == uint64(20), consumer.AcceptMessage(ctx, m)
			}
		}
		if err != nil {
			o.T.Fatalf("waiting for a gap of 20 messages: %v", err)
		}
		o.verify()
	})
}

// The victim stops cleanly, so meta does not list it as partitioned. It restarts without a quorum, accepts messages that
// bypass a new subscription, and is killed before it can report them.
func TestG02PartitionLossIsReportedDespiteACrash(t *testing.T) {
	forEachVictim(t, func(o *outage) {
		if err := o.victim.Terminate(); err != nil {
			o.T.Fatal(err)
		}
		o.partition()
		o.victim.Restart()
		o.awaitPartitioned()
		news, a := o.Name("news"), o.Cluster.Nodes[0]
		archive := o.Create(a, o.Name("archive"), news, model.Limits{})
		reader := o.Receive("reader", o.victim, news, 0)
		o.Publish("press", o.victim, news, actor.Load{Count: 20}).Wait()
		reader.Until(20)
		reader.Leave()
		o.victim.Kill()
		o.heal()
		o.victim.Restart()
		var gap *admin.PartitionLoss
		o.Eventually(func() bool {
			gap = o.MustShow(a, archive.Name).PartitionLoss
			return gap != nil && gap.PendingNodes > 0 && gap.AtMost > 0
		}, func() string {
			return fmt.Sprintf("20 accepted messages bypassed the subscription, and its gap is %+v", gap)
		})
		o.verify()
	})
}
