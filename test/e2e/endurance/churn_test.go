//go:build e2e

package endurance

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"time"

	"github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/client"
)

// churn is the clients that come and go. They never use a name twice, so whatever a node keeps by name adds up.
type churn struct{ *workload }

func startChurn(w *workload) {
	c := churn{w}
	w.every(500*time.Millisecond, "direct visits", c.visitTopic)
	w.every(time.Second, "queue visits", c.visitQueue)
	w.every(2*time.Second, "durable visits", c.visitSubscription)
	w.every(3*time.Second, "administration", c.administer)
	w.every(5*time.Second, "users", c.addAndRemoveUser)
}

// newAddress returns an address in a new namespace. The policy expires what is abandoned there.
func newAddress() string { return rand.Text() + ".churn" }

func (c churn) visitTopic(ctx context.Context, n int) error {
	start := time.Now()
	selecting := &amqp.ReceiverOptions{Filters: []amqp.LinkFilter{amqp.NewSelectorFilter(fmt.Sprint("n = ", n))}}
	if err := c.roundTrip(ctx, survivor(c.cluster), n, selecting); err != nil {
		return err
	}
	c.visit.addSince(start)
	return nil
}

func (c churn) visitQueue(ctx context.Context, n int) error {
	return c.roundTrip(ctx, c.node(n), n, &amqp.ReceiverOptions{SourceCapabilities: []string{"queue"}})
}

// roundTrip connects with go-amqp, and sends itself a message through a new address.
func (c churn) roundTrip(ctx context.Context, node *cluster.Node, n int, options *amqp.ReceiverOptions) error {
	socket, err := (&tls.Dialer{Config: c.tls}).DialContext(ctx, "tcp", node.AMQPS)
	if err != nil {
		return err
	}
	defer socket.Close()
	conn, err := amqp.NewConn(ctx, socket, &amqp.ConnOptions{SASLType: amqp.SASLTypePlain(user, password)})
	if err != nil {
		return err
	}
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		return err
	}
	address := newAddress()
	receiver, err := session.NewReceiver(ctx, address, options)
	if err != nil {
		return err
	}
	sender, err := session.NewSender(ctx, address, nil)
	if err != nil {
		return err
	}
	if err := sender.Send(ctx, &amqp.Message{ApplicationProperties: map[string]any{"n": n}, Value: "hello"}, nil); err != nil {
		return err
	}
	m, err := receiver.Receive(ctx, nil)
	if err != nil {
		return err
	}
	if n%2 == 0 {
		// This client crashes: its socket closes while the delivery is unsettled.
		return nil
	}
	return errors.Join(receiver.AcceptMessage(ctx, m), conn.Close())
}

// visitSubscription connects a Go client, which makes a request and uses a new durable subscription.
func (c churn) visitSubscription(ctx context.Context, n int) (err error) {
	visitor, err := c.connect(ctx, c.node(n))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, visitor.Close()) }()
	if _, err := visitor.Request(ctx, "calls", client.Message{}); err != nil {
		return err
	}
	// Some subscriptions join a topic that outlives them.
	address := newAddress()
	if n%4 == 0 {
		address = "lasting.churn"
	}
	consumer, err := visitor.Subscribe(ctx, client.Subscription{
		Address: address, Durable: rand.Text(), Shared: n%4 == 1, Selector: fmt.Sprint("n = ", n),
	})
	if err != nil {
		return err
	}
	if err := visitor.Publish(ctx, address, client.Message{Properties: map[string]any{"n": n}}); err != nil {
		return err
	}
	d, err := consumer.Receive(ctx)
	if err != nil {
		return err
	}
	return errors.Join(d.Ack(), consumer.Unsubscribe(ctx))
}

// administer creates a subscription through the admin API, inspects the cluster, and deletes the subscription.
func (c churn) administer(ctx context.Context, _ int) error {
	api := survivor(c.cluster).API()
	address := newAddress()
	ref := admin.SubscriptionRef{Name: rand.Text()}
	if _, err := api.CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: ref.Name, Address: address, Owner: user}); err != nil {
		return err
	}
	return errors.Join(
		errorOf(api.Publish(ctx, admin.PublishRequest{Address: address, Text: "hello"})),
		errorOf(api.Peek(ctx, admin.PeekRequest{SubscriptionRef: ref})),
		errorOf(api.Diagnose(ctx, ref)),
		errorOf(api.Subscriptions(ctx, admin.ListSubscriptionsRequest{})),
		errorOf(api.Connections(ctx, admin.ListConnectionsRequest{})),
		errorOf(api.DeleteSubscription(ctx, admin.DeleteSubscriptionRequest{SubscriptionRef: ref})),
	)
}

// addAndRemoveUser has a new user publish to an address without subscribers.
func (c churn) addAndRemoveUser(ctx context.Context, _ int) (err error) {
	node := survivor(c.cluster)
	api := node.API()
	name := rand.Text()
	request := admin.CreateUserRequest{Name: name, Password: password, Roles: []string{cluster.EveryAddress}}
	if _, err := api.CreateUser(ctx, request); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, errorOf(api.DeleteUser(c.t.Context(), admin.NameRef{Name: name}))) }()
	visitor, err := client.Connect(ctx, "amqps://"+node.AMQPS, c.clientOptions(name))
	if err != nil {
		return err
	}
	return errors.Join(visitor.Publish(ctx, newAddress(), client.Message{}), visitor.Close())
}

func errorOf[T any](_ T, err error) error { return err }
