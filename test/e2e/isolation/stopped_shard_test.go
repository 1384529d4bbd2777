//go:build e2e

package isolation

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	placedShards = 12
	stoppedShard = 1
	stoppedText  = "shard 1 has no quorum"
)

// outage is a cluster in which stoppedShard loses its quorum. All clients are one user, so no fair share protects them.
type outage struct {
	t             *testing.T
	lost, healthy string // namespaces in stoppedShard, and in a shard that keeps its quorum
}

// namespaceIn returns a namespace that a shard stores.
func namespaceIn(shard uint32) string {
	for i := 0; ; i++ {
		if name := fmt.Sprint("ns", i); waypoint.Slot(name)%placedShards+1 == int(shard) {
			return name
		}
	}
}

// Of seven members, two and then all three that store one shard are killed, while its clients keep trying at a member,
// a router without replicas and an edge. -duration is the length of each of the two phases.
func TestG15ShardWithoutQuorumStopsOnlyItsOwnAddresses(t *testing.T) {
	testenv.SoakOnly(t)
	c := cluster.Start(t, cluster.Options{
		Nodes: 7, Shards: placedShards, Replicas: 3,
		Env: map[string]string{"POSTHOUSE_MEMORY": fmt.Sprint(*memoryMiB, "MiB")},
		Routers: []cluster.Router{
			{Name: "interior", To: []string{"a", "b", "c", "d"}},
			{Name: "edge", To: []string{"interior"}, Edge: true},
		},
	})
	o, holders := planOutage(t, c)
	others := c.Others(holders...)
	entries := append([]*cluster.Node{others[0]}, c.Routers...)
	s := actor.Begin(t, c)
	subscriber := s.Subscribe("reader", others[1], actor.Subscription{Address: o.lost + "/checked"})
	s.Create(others[0], "flooded", o.lost+"/flooded", model.Limits{MaxBytes: 8 << 20})

	ctx, stopFlood := context.WithCancel(t.Context())
	defer stopFlood()
	var publishers []*actor.Publisher
	for _, node := range entries {
		s.Create(others[0], "at-"+node.Name, o.lost+"/idle", model.Limits{})
		load := actor.Load{Every: 20 * time.Millisecond, MayBreak: true, MayBeRefused: true, MayBeReleased: true}
		publishers = append(publishers, s.Publish("at-"+node.Name, node, o.lost+"/checked", load))
	}
	subscriber.Until(10)

	s.Step("two of the shard's members die")
	holders[0].Kill()
	holders[1].Kill()
	services := o.operatorServices(others[0])
	for _, node := range entries {
		services = append(services, o.flood(ctx, node)...)
	}
	services = append(services,
		service{"transaction at a member", o.transactions(others[0])},
		service{"transaction at a router", o.transactions(c.Routers[0])},
		service{"dead letter", o.deadLetters(others[0])})
	holders[2].Kill()
	holders[2].Restart()
	s.Eventually(func() bool { return holders[2].Get("/readyz", nil) == nil },
		func() string { return "the shard's last member is not ready after a restart" })
	useAll(t, services)

	s.Step("its last member stops")
	must(t, holders[2].Terminate())
	c.Leader(waypoint.MetaGroup, patience) // the member may have led meta
	useAll(t, services)
	for _, node := range entries {
		if peak := node.PeakRSS() >> 20; peak > *memoryMiB {
			t.Errorf("node %s used %d MiB, want at most %d", node.Name, peak, *memoryMiB)
		}
	}

	s.Step("the members return")
	stopFlood()
	for _, node := range holders {
		node.Restart()
	}
	c.WaitReady(time.Minute)
	for _, p := range publishers {
		p.More(10)
		p.Stop()
	}
	subscriber.CatchUp()
	s.End()
}

// planOutage chooses the namespaces, and returns the members that store stoppedShard.
func planOutage(t *testing.T, c *cluster.Cluster) (o *outage, holders []*cluster.Node) {
	// A new cluster starts with every shard on every member, and then removes the surplus.
	var view admin.Cluster
	isUnsettled := func(g admin.Group) bool { return len(g.Voters) != len(g.Placement) }
	cluster.Eventually(t, time.Minute, func() bool {
		var err error
		view, err = c.Nodes[0].API().Cluster(t.Context())
		return err == nil && len(view.Moves) == 0 && !slices.ContainsFunc(view.Groups[1:], isUnsettled)
	}, func() string { return fmt.Sprintf("the replicas are not in their places: %+v", view.Groups) })
	voters := view.Groups[stoppedShard].Voters
	for _, name := range voters {
		holders = append(holders, c.Named(name))
	}
	for _, g := range view.Groups[1:] {
		survivors := slices.DeleteFunc(slices.Clone(g.Voters), func(name string) bool { return slices.Contains(voters, name) })
		if len(survivors) >= 2 {
			return &outage{t: t, lost: namespaceIn(stoppedShard), healthy: namespaceIn(g.ID)}, holders
		}
	}
	t.Fatalf("no shard survives the loss of %v", voters)
	return nil, nil
}

// useAll uses the services one after another, so that they compete with the flood and not with each other.
func useAll(t *testing.T, services []service) {
	turn := *duration / time.Duration(len(services))
	for _, service := range services {
		end := time.Now().Add(turn)
		longest := useUntil(t, service, func() bool { return !time.Now().Before(end) })
		t.Logf("%s: at most %v", service.name, longest.Round(time.Millisecond))
	}
}

// wantStopped returns nil if err names the stopped shard.
func wantStopped(err error) error {
	if text := fmt.Sprint(err); !strings.Contains(text, stoppedText) {
		return fmt.Errorf("got %q, want %q", text, stoppedText)
	}
	return nil
}

func messageTo(address string, size int) *goamqp.Message {
	return &goamqp.Message{Properties: &goamqp.MessageProperties{To: &address}, Data: [][]byte{make([]byte, size)}}
}

func (o *outage) dial(node *cluster.Node) *goamqp.Conn {
	conn, err := actor.DialRejecting(node)
	must(o.t, err)
	o.t.Cleanup(func() { conn.Close() })
	return conn
}

// attachOnce attaches and closes a receiver. It has its own session, because go-amqp may reuse the handle of a refused
// link before it has answered the detach.
func attachOnce(ctx context.Context, conn *goamqp.Conn, address string, options *goamqp.ReceiverOptions) error {
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		return err
	}
	defer session.Close(ctx)
	link, err := session.NewReceiver(ctx, address, options)
	if err != nil {
		return err
	}
	return link.Close(ctx)
}

func (o *outage) session(node *cluster.Node) *goamqp.Session {
	session, err := o.dial(node).NewSession(o.t.Context(), nil)
	must(o.t, err)
	return session
}

// flood keeps publishing to and subscribing in the stopped shard at a node, until ctx ends. It returns once the node
// names the shard in its rejections. The returned services use the flood's own session and anonymous link.
func (o *outage) flood(ctx context.Context, node *cluster.Node) []service {
	session := o.session(node)
	cluster.Eventually(o.t, patience, func() bool {
		sender, err := session.NewSender(ctx, o.lost+"/flooded", nil)
		must(o.t, err)
		defer sender.Close(ctx)
		return wantStopped(sender.Send(ctx, goamqp.NewMessage(nil), nil)) == nil
	}, func() string { return node.Name + " does not name the stopped shard" })

	anonymous, err := session.NewSender(ctx, "", nil)
	must(o.t, err)
	conn := o.dial(node)
	go func() {
		ticker := time.NewTicker(100 * time.Millisecond)
		defer ticker.Stop()
		for ; ctx.Err() == nil; <-ticker.C {
			// If these waited for a leader, they would use up the link's credit and the user's workers.
			for range 50 {
				_, _ = anonymous.SendWithReceipt(ctx, messageTo(o.lost+"/flooded", 8<<10), nil) // the services check the link
			}
			go attachOnce(ctx, conn, o.lost+"/"+rand.Text(), fromQueue)
		}
	}()
	o.addWaitingClient(ctx, node)
	services := o.clientServices(node, session, anonymous)
	for i := range services {
		services[i].name += " at " + node.Name
	}
	return services
}

// addWaitingClient connects a client with default settings, whose publishes and attaches wait for the stopped shard.
func (o *outage) addWaitingClient(ctx context.Context, node *cluster.Node) {
	conn, err := actor.Dial(node, "", actor.User{})
	must(o.t, err)
	o.t.Cleanup(func() { conn.Close() })
	session, err := conn.NewSession(ctx, nil)
	must(o.t, err)
	sender, err := session.NewSender(ctx, o.lost+"/flooded", nil)
	must(o.t, err)
	for range 100 {
		_, err := sender.SendWithReceipt(ctx, goamqp.NewMessage(make([]byte, 8<<10)), nil)
		must(o.t, err)
		go attachOnce(ctx, conn, o.lost+"/"+rand.Text(), fromQueue)
	}
}

func (o *outage) clientServices(node *cluster.Node, session *goamqp.Session, anonymous *goamqp.Sender) []service {
	topic := o.healthy + "/" + node.Name
	receiver, err := session.NewReceiver(o.t.Context(), topic, durable())
	must(o.t, err)
	roundTrip := func(ctx context.Context, size int) error {
		if err := anonymous.Send(ctx, messageTo(topic, size), nil); err != nil {
			return err
		}
		return acceptNext(ctx, receiver)
	}
	conn := o.dial(node)
	const large = 1200 << 10
	return []service{
		{"stored message", func(ctx context.Context) error { return roundTrip(ctx, 100) }},
		{"refused large message", func(ctx context.Context) error {
			return wantStopped(anonymous.Send(ctx, messageTo(o.lost+"/flooded", large), nil))
		}},
		{"large message", func(ctx context.Context) error { return roundTrip(ctx, large) }},
		{"new subscription", func(ctx context.Context) error { return attachOnce(ctx, conn, topic+"/new", durable()) }},
		{"new queue", func(ctx context.Context) error { return attachOnce(ctx, conn, topic+"/"+rand.Text(), fromQueue) }},
		{"refused subscription", func(ctx context.Context) error { return wantStopped(attachOnce(ctx, conn, o.lost+"/new", durable())) }},
		{"refused attach", func(ctx context.Context) error {
			options := durable()
			options.Properties = map[string]any{"posthouse:subscription": "at-" + node.Name}
			return wantStopped(attachOnce(ctx, conn, o.lost+"/idle", options))
		}},
		{"refused queue", func(ctx context.Context) error { return wantStopped(attachOnce(ctx, conn, o.lost+"/queue", fromQueue)) }},
		{"readiness check", func(context.Context) error { return node.Get("/readyz", nil) }},
		{"scrape", func(context.Context) error {
			if _, ok := node.Metric("posthouse_"); !ok {
				return errors.New("no metrics")
			}
			return nil
		}},
	}
}

// transactions returns a function that tries one transaction with the stopped shard, and commits one without it.
func (o *outage) transactions(node *cluster.Node) func(context.Context) error {
	client, err := endpointtest.DialTransacted(o.t.Context(), node.AMQP, nil)
	must(o.t, err)
	o.t.Cleanup(client.Abort)
	healthy, err := client.Sender(o.t.Context(), o.healthy+"/results", "queue")
	must(o.t, err)
	lost, err := client.Sender(o.t.Context(), o.lost+"/flooded")
	must(o.t, err)
	commit := func(ctx context.Context, senders ...*endpointtest.Sender) error {
		tx, err := client.Declare(ctx)
		if err != nil {
			return err
		}
		for _, sender := range senders {
			err = errors.Join(err, tx.Send(ctx, sender, &amqp.Message{Value: "result"}))
		}
		return errors.Join(err, tx.Commit(ctx))
	}
	return func(ctx context.Context) error {
		return errors.Join(wantStopped(commit(ctx, healthy, lost)), commit(ctx, healthy))
	}
}

// deadLetters returns a function that rejects two messages. The first has its dead-letter queue in the stopped shard,
// and must not hold up the second.
func (o *outage) deadLetters(node *cluster.Node) func(context.Context) error {
	ctx := o.t.Context()
	policy, err := node.API().Policy(ctx)
	must(o.t, err)
	session := o.session(node)
	anonymous, err := session.NewSender(ctx, "", nil)
	must(o.t, err)
	var sources []*goamqp.Receiver
	for _, namespace := range []string{o.lost, o.healthy} {
		address := o.healthy + "/to-" + namespace
		policy.Rules = append(policy.Rules, model.Rule{Pattern: address, DeadLetterAddress: namespace + "/dead"})
		policy.Rules = append(policy.Rules, model.Rule{Pattern: namespace + "/dead", Type: model.Queue})
		source, err := session.NewReceiver(ctx, address, fromQueue)
		must(o.t, err)
		sources = append(sources, source)
	}
	_, err = node.API().SetPolicy(ctx, admin.SetPolicyRequest{Policy: policy})
	must(o.t, err)
	dead, err := session.NewReceiver(ctx, o.healthy+"/dead", fromQueue)
	must(o.t, err)
	return func(ctx context.Context) error {
		for _, source := range sources {
			if err := anonymous.Send(ctx, messageTo(source.Address(), 100), nil); err != nil {
				return err
			}
			m, err := source.Receive(ctx, nil)
			if err != nil {
				return err
			}
			if err := source.RejectMessage(ctx, m, nil); err != nil {
				return err
			}
		}
		return acceptNext(ctx, dead)
	}
}

func acceptNext(ctx context.Context, receiver *goamqp.Receiver) error {
	m, err := receiver.Receive(ctx, nil)
	if err != nil {
		return err
	}
	return receiver.AcceptMessage(ctx, m)
}

func (o *outage) operatorServices(node *cluster.Node) []service {
	api := node.API()
	return []service{
		{"list", func(ctx context.Context) error {
			list, err := api.Subscriptions(ctx, admin.ListSubscriptionsRequest{})
			for _, s := range list {
				if (s.Shard == stoppedShard) != strings.Contains(s.Error, stoppedText) {
					return fmt.Errorf("%s in shard %d has the error %q", s.Name, s.Shard, s.Error)
				}
			}
			return err
		}},
		{"operator's subscription", func(ctx context.Context) error {
			name := rand.Text()
			_, err := api.CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: name, Address: o.healthy + "/" + name})
			if err != nil {
				return err
			}
			ref := admin.SubscriptionRef{Name: name}
			if _, err = api.SetLimits(ctx, admin.SetLimitsRequest{SubscriptionRef: ref, Limits: model.Limits{MaxMessages: 9}}); err != nil {
				return err
			}
			_, err = api.DeleteSubscription(ctx, admin.DeleteSubscriptionRequest{SubscriptionRef: ref, Now: true})
			return err
		}},
		{"policy change", func(ctx context.Context) error {
			policy, err := api.Policy(ctx)
			if err != nil {
				return err
			}
			policy.Rules[0].AllowReject = !policy.Rules[0].AllowReject
			_, err = api.SetPolicy(ctx, admin.SetPolicyRequest{Policy: policy})
			return err
		}},
	}
}
