// Package rabbitclient runs RabbitMQ's unmodified Go client for AMQP 1.0 against a cluster.
package rabbitclient

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/Azure/go-amqp"
	rmq "github.com/rabbitmq/rabbitmq-amqp-go-client/pkg/rabbitmqamqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const timeout = 2 * time.Minute

func TestMain(m *testing.M) {
	code := m.Run()
	cluster.RemoveBinaries()
	os.Exit(code)
}

// app is an application with one connection.
type app struct {
	*rmq.AmqpConnection
	t   *testing.T
	ctx context.Context
}

func connect(t *testing.T, n *cluster.Node) app {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	t.Cleanup(cancel)
	conn, err := rmq.Dial(ctx, "amqp://guest:guest@"+n.AMQP, &rmq.AmqpConnOptions{TopologyRecoveryOptions: rmq.TopologyRecoveryAllEnabled})
	a := app{conn, t, ctx}
	a.must(err)
	t.Cleanup(func() { _ = conn.Close(ctx) })
	return a
}

func (a app) must(err error) {
	a.t.Helper()
	if err != nil {
		a.t.Fatal(err)
	}
}

func (a app) declare(spec rmq.IQueueSpecification) *rmq.Publisher {
	a.t.Helper()
	info, err := a.Management().DeclareQueue(a.ctx, spec)
	a.must(err)
	p, err := a.NewPublisher(a.ctx, &rmq.QueueAddress{Queue: info.Name()}, nil)
	a.must(err)
	return p
}

// publish returns how many of the messages were accepted.
func (a app) publish(p *rmq.Publisher, bodies ...string) (accepted int) {
	a.t.Helper()
	for _, body := range bodies {
		result, err := p.Publish(a.ctx, rmq.NewMessage([]byte(body)))
		a.must(err)
		if _, ok := result.Outcome.(*rmq.StateAccepted); ok {
			accepted++
		}
	}
	return accepted
}

func (a app) consumer(queue string) *rmq.Consumer {
	a.t.Helper()
	c, err := a.NewConsumer(a.ctx, queue, nil)
	a.must(err)
	return c
}

func (a app) expect(c *rmq.Consumer, bodies ...string) {
	a.t.Helper()
	for _, want := range bodies {
		d, err := c.Receive(a.ctx)
		a.must(err)
		if got := string(d.Message().GetData()); got != want {
			a.t.Fatalf("received %q, want %q", got, want)
		}
		a.must(d.Accept(a.ctx))
	}
}

func (a app) info(queue string) *rmq.AmqpQueueInfo {
	a.t.Helper()
	info, err := a.Management().QueueInfo(a.ctx, queue)
	a.must(err)
	return info
}

func TestRabbitMQsGoClient(t *testing.T) {
	c := cluster.Start(t, cluster.Options{Routers: []cluster.Router{
		{Name: "router", To: []string{"b"}}, {Name: "edge", To: []string{"b"}, Edge: true},
	}})
	member := c.Named("a")
	t.Run("limits", func(t *testing.T) { argumentsBecomeLimits(t, connect(t, member)) })
	t.Run("member", func(t *testing.T) { purgesAndDeletes(t, connect(t, member)) })
	t.Run("router", func(t *testing.T) { purgesAndDeletes(t, connect(t, c.Named("router"))) })
	t.Run("rpc", func(t *testing.T) { calls(t, connect(t, member), connect(t, c.Named("c"))) })
	t.Run("fast replies", func(t *testing.T) { getsFastReplies(t, connect(t, member), connect(t, c.Named("c"))) })
	t.Run("exchanges", func(t *testing.T) { routes(t, connect(t, member), connect(t, c.Named("edge"))) })
	t.Run("refusals", func(t *testing.T) { continuesAfterRefusals(t, connect(t, c.Named("edge"))) })
	t.Run("restart", func(t *testing.T) { recoversAfterARestart(t, c.Leader(0, timeout)) })
}

func argumentsBecomeLimits(t *testing.T, a app) {
	if version := a.Properties()["version"]; version != "4.2.0" {
		t.Errorf("the version is %v, want the one that brought direct reply-to", version)
	}
	spec := &rmq.QuorumQueueSpecification{Name: "latest/a b", MaxLength: 2, DeliveryLimit: 5, SingleActiveConsumer: true}
	a.publish(a.declare(spec), "1", "2", "3")
	a.declare(spec)
	spec.MaxLength = 1
	if _, err := a.Management().DeclareQueue(a.ctx, spec); !errors.Is(err, rmq.ErrPreconditionFailed) {
		t.Errorf("declaring a lower limit: got %v, want ErrPreconditionFailed", err)
	}
	a.expect(a.consumer(spec.Name), "2", "3")
	info := a.info(spec.Name)
	hasLimits := info.Arguments()["x-delivery-limit"] == int64(5) && info.Arguments()["x-single-active-consumer"] == true
	if !hasLimits || info.ConsumerCount() != 1 || len(info.Members()) != 0 {
		t.Errorf("got %+v, want the declared limits, one consumer and no members", info)
	}

	if a.publish(a.declare(&rmq.ClassicQueueSpecification{Name: "brief", MessageTTL: 100}), "1") != 1 {
		t.Fatal("the message was not accepted")
	}
	cluster.Eventually(t, timeout, func() bool { return a.info("brief").MessageCount() == 0 }, func() string { return "nothing expires" })
}

func purgesAndDeletes(t *testing.T, a app) {
	p := a.declare(&rmq.ClassicQueueSpecification{Name: "jobs", MaxLength: 2, OverflowStrategy: &rmq.RejectPublishOverflowStrategy{}})
	if n := a.publish(p, "1", "2", "3"); n != 2 {
		t.Errorf("%d messages were accepted, want 2", n)
	}
	if n, err := a.Management().PurgeQueue(a.ctx, "jobs"); n != 2 || err != nil {
		t.Errorf("purged %d messages, want 2: %v", n, err)
	}
	a.must(a.Management().DeleteQueue(a.ctx, "jobs"))
	if _, err := a.Management().QueueInfo(a.ctx, "jobs"); !errors.Is(err, rmq.ErrDoesNotExist) {
		t.Errorf("after the deletion: got %v, want ErrDoesNotExist", err)
	}
}

// calls makes a request with each kind of reply address, which a responder at another node answers.
func calls(t *testing.T, client, server app) {
	server.declare(&rmq.QuorumQueueSpecification{Name: "echo"})
	// The library expects a reply only once Publish has returned. With direct reply-to, it loses one that it reads earlier.
	// The server's delay (management.ReplyDelay) makes that rare, but a stalled test process could still exceed the delay.
	published := make(chan struct{}, 1)
	echo := func(_ context.Context, m *amqp.Message) (*amqp.Message, error) {
		select {
		case <-published:
		case <-server.ctx.Done():
		}
		return rmq.NewMessage(m.GetData()), nil
	}
	responder, err := server.NewResponder(server.ctx, rmq.ResponderOptions{RequestQueue: "echo", Handler: echo})
	server.must(err)
	defer responder.Close(server.ctx)

	for _, strategy := range []rmq.ConsumerSettleStrategy{rmq.ExplicitSettle, rmq.DirectReplyTo} {
		requester, err := client.NewRequester(client.ctx, &rmq.RequesterOptions{RequestQueueName: "echo", SettleStrategy: strategy})
		client.must(err)
		replies, err := requester.Publish(client.ctx, requester.Message([]byte("ping")))
		client.must(err)
		published <- struct{}{}
		if reply := <-replies; reply == nil || string(reply.GetData()) != "ping" {
			t.Errorf("with the strategy %v, the reply is %v", strategy, reply)
		}
		client.must(requester.Close(client.ctx))
	}
}

// getsFastReplies checks the manual's advice. The Requester requeues a reply that it reads too early, and gets it again from its
// exclusive queue.
func getsFastReplies(t *testing.T, client, server app) {
	server.declare(&rmq.QuorumQueueSpecification{Name: "fast"})
	echo := func(_ context.Context, m *amqp.Message) (*amqp.Message, error) {
		return rmq.NewMessage(m.GetData()), nil
	}
	responder, err := server.NewResponder(server.ctx, rmq.ResponderOptions{RequestQueue: "fast", Handler: echo})
	server.must(err)
	defer responder.Close(server.ctx)
	requester, err := client.NewRequester(client.ctx, &rmq.RequesterOptions{RequestQueueName: "fast"})
	client.must(err)
	defer requester.Close(client.ctx)

	for i := range 500 {
		replies, err := requester.Publish(client.ctx, requester.Message([]byte("ping")))
		client.must(err)
		if <-replies == nil {
			t.Fatalf("request %d has timed out", i)
		}
	}
}

// bind binds a queue, and returns the path that unbinds it.
func (a app) bind(exchange, queue, key string) string {
	a.t.Helper()
	path, err := a.Management().Bind(a.ctx, &rmq.ExchangeToQueueBindingSpecification{
		SourceExchange: exchange, DestinationQueue: queue, BindingKey: key,
	})
	a.must(err)
	return path
}

func (a app) publisherTo(exchange, key string) *rmq.Publisher {
	a.t.Helper()
	p, err := a.NewPublisher(a.ctx, &rmq.ExchangeAddress{Exchange: exchange, Key: key}, nil)
	a.must(err)
	return p
}

// routes follows the tutorials on exchanges, with a publisher at an edge.
func routes(t *testing.T, reader, writer app) {
	for key, exchange := range map[string]rmq.IExchangeSpecification{
		"":          &rmq.FanOutExchangeSpecification{Name: "to "},
		"kern.info": &rmq.DirectExchangeSpecification{Name: "to kern.info"},
		"*.info":    &rmq.TopicExchangeSpecification{Name: "to *.info"},
	} {
		name := "to " + key
		_, err := reader.Management().DeclareExchange(reader.ctx, exchange)
		reader.must(err)
		queue, err := reader.Management().DeclareQueue(reader.ctx, &rmq.AutoGeneratedQueueSpecification{IsExclusive: true, IsAutoDelete: true})
		reader.must(err)
		binding := reader.bind(name, queue.Name(), key)
		consumer := reader.consumer(queue.Name())
		p := writer.publisherTo(name, "kern.info")
		writer.publish(p, name)
		reader.expect(consumer, name)

		reader.must(reader.Management().Unbind(reader.ctx, binding))
		// An edge learns a moment later that the address is no longer stored.
		cluster.Eventually(t, timeout, func() bool { return writer.publish(p, "unroutable") == 0 },
			func() string { return "a message without a binding is accepted" })
		reader.must(reader.Management().DeleteExchange(reader.ctx, name))
	}
}

func TestG01BoundQueueLosesNothingWhenItsLeaderIsKilled(t *testing.T) {
	c := cluster.Start(t, cluster.Options{})
	setup := connect(t, c.Nodes[0])
	_, err := setup.Management().DeclareQueue(setup.ctx, &rmq.QuorumQueueSpecification{Name: "audit"})
	setup.must(err)
	setup.bind("amq.topic", "audit", "orders.#")
	queue, err := c.Nodes[0].API().Subscription(setup.ctx, admin.SubscriptionRef{Name: "audit"})
	setup.must(err)
	leader := c.Leader(queue.Shard, timeout)
	a := connect(t, c.Nodes[(slices.Index(c.Nodes, leader)+1)%len(c.Nodes)])

	p := a.publisherTo("amq.topic", "orders.paid")
	var bodies []string
	for i := range 200 {
		if i == 100 {
			go leader.Kill()
		}
		bodies = append(bodies, fmt.Sprint(i))
		if a.publish(p, bodies[i]) != 1 {
			t.Fatalf("message %d was not accepted", i)
		}
	}
	a.expect(a.consumer("audit"), bodies...)
}

func TestExclusiveQueueEndsWhenItsNodeDies(t *testing.T) {
	c := cluster.Start(t, cluster.Options{})
	victim, survivor := connect(t, c.Nodes[0]), connect(t, c.Nodes[1])
	wanted := &rmq.ClassicQueueSpecification{Name: "wanted", IsExclusive: true}
	victim.publish(victim.declare(wanted), "old")
	victim.declare(&rmq.ClassicQueueSpecification{Name: "forgotten", IsExclusive: true})
	victim.bind("amq.fanout", "forgotten", "")
	c.Nodes[0].Kill()

	// A client that moves to another node gets its name back at once.
	survivor.publish(survivor.declare(wanted), "new")
	survivor.expect(survivor.consumer("wanted"), "new")
	cluster.Eventually(t, timeout, func() bool {
		_, err := survivor.Management().QueueInfo(survivor.ctx, "forgotten")
		return errors.Is(err, rmq.ErrDoesNotExist)
	}, func() string { return "the queue has outlived its node" })
}

func continuesAfterRefusals(t *testing.T, atEdge app) {
	_, exchangeErr := atEdge.Management().DeclareExchange(atEdge.ctx, &rmq.TopicExchangeSpecification{Name: "events"})
	_, queueErr := atEdge.Management().DeclareQueue(atEdge.ctx, &rmq.QuorumQueueSpecification{Name: "remote"})
	for _, err := range []error{exchangeErr, queueErr} {
		if err == nil || !strings.Contains(err.Error(), "400") {
			t.Errorf("got %v, want the status 400", err)
		}
	}
	p, err := atEdge.NewPublisher(atEdge.ctx, &rmq.QueueAddress{Queue: "remote"}, nil)
	atEdge.must(err)
	atEdge.publish(p, "1")
	atEdge.expect(atEdge.consumer("remote"), "1")
}

func recoversAfterARestart(t *testing.T, n *cluster.Node) {
	a := connect(t, n)
	p := a.declare(&rmq.QuorumQueueSpecification{Name: "lasting", MaxLength: 10})
	a.publish(p, "before")
	consumer := a.consumer("lasting")
	changes := make(chan *rmq.StateChanged, 16)
	a.NotifyStatusChange(changes)
	n.Kill()
	n.Restart()
	for isOpen := false; !isOpen; {
		select {
		case change := <-changes:
			_, isOpen = change.To.(*rmq.StateOpen)
		case <-a.ctx.Done():
			t.Fatal("the client has not reconnected")
		}
	}
	// The consumer's earlier link may still hold this message, which a later one could then overtake.
	a.expect(consumer, "before")
	a.publish(p, "after")
	a.expect(consumer, "after")
	if limit := a.info("lasting").Arguments()["x-max-length"]; limit != int64(10) {
		t.Errorf("x-max-length is %v after the client has declared its queue again, want 10", limit)
	}
}
