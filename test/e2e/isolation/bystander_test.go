//go:build e2e

package isolation

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"testing"

	"github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
)

// The bystander's addresses.
const (
	storedTopic  = "alice/stored"
	directTopic  = "alice/direct"
	unreadTopic  = "alice/unread"
	backlogQueue = "alice/backlog"
)

var (
	toQueue   = &amqp.SenderOptions{TargetCapabilities: []string{"queue"}}
	fromQueue = &amqp.ReceiverOptions{SourceCapabilities: []string{"queue"}, Credit: 100}
)

// service is something that the well-behaved user, alice, does again and again. It must never fail.
type service struct {
	name string
	use  func(context.Context) error
}

// bystander is the user alice, with an ordinary client library.
type bystander struct {
	t    *testing.T
	near *cluster.Node // where she publishes
	far  *cluster.Node // where she receives

	backlog int64 // messages accepted for backlogQueue, which is read only after the restart
}

func (b *bystander) services() []service {
	backlog := b.sender(backlogQueue, &amqp.SenderOptions{
		TargetCapabilities: toQueue.TargetCapabilities,
		Properties:         map[string]any{"posthouse:producer": "alice"},
	})
	unread := b.sender(unreadTopic, nil)
	return []service{
		{"stored message", b.roundTrip(storedTopic, durable())},
		{"direct message", b.roundTrip(directTopic, &amqp.ReceiverOptions{Credit: 100})},
		{"queued message", func(ctx context.Context) error {
			if err := backlog.Send(ctx, numbered(b.backlog), nil); err != nil {
				return err
			}
			b.backlog++
			// If the first message's key has been evicted, checkBacklog finds this duplicate.
			return backlog.Send(ctx, numbered(0), nil)
		}},
		{"burst", func(ctx context.Context) error { return sendBurst(ctx, unread) }},
		{"new subscription", b.onNewConnection(func(ctx context.Context, session *amqp.Session) error {
			options := durable()
			options.Filters = []amqp.LinkFilter{amqp.NewSelectorFilter("region = 'eu'")}
			_, err := session.NewReceiver(ctx, storedTopic, options)
			return err
		})},
		{"new queue", b.onNewConnection(func(ctx context.Context, session *amqp.Session) error {
			_, err := session.NewSender(ctx, "alice/"+rand.Text(), toQueue)
			return err
		})},
		{"scrape", b.scrape},
	}
}

func durable() *amqp.ReceiverOptions {
	return &amqp.ReceiverOptions{Credit: 100, SourceDurability: amqp.DurabilityUnsettledState, SourceExpiryPolicy: amqp.ExpiryPolicyNever}
}

func numbered(n int64) *amqp.Message {
	return &amqp.Message{
		Properties:            &amqp.MessageProperties{MessageID: fmt.Sprint(n)},
		ApplicationProperties: map[string]any{"text": costlyText},
		Value:                 n,
	}
}

func dial(ctx context.Context, node *cluster.Node) (*amqp.Conn, error) {
	return amqp.Dial(ctx, "amqp://"+node.AMQP, &amqp.ConnOptions{SASLType: amqp.SASLTypePlain("alice", password)})
}

func (b *bystander) session(node *cluster.Node) *amqp.Session {
	conn, err := dial(b.t.Context(), node)
	must(b.t, err)
	b.t.Cleanup(func() { conn.Close() })
	session, err := conn.NewSession(b.t.Context(), nil)
	must(b.t, err)
	return session
}

func (b *bystander) sender(address string, options *amqp.SenderOptions) *amqp.Sender {
	sender, err := b.session(b.near).NewSender(b.t.Context(), address, options)
	must(b.t, err)
	return sender
}

func (b *bystander) receiver(address string, options *amqp.ReceiverOptions) *amqp.Receiver {
	receiver, err := b.session(b.far).NewReceiver(b.t.Context(), address, options)
	must(b.t, err)
	return receiver
}

// roundTrip returns a function that publishes a message and receives it.
func (b *bystander) roundTrip(address string, options *amqp.ReceiverOptions) func(context.Context) error {
	receiver := b.receiver(address, options)
	sender := b.sender(address, nil)
	var n int64
	return func(ctx context.Context) error {
		n++
		if err := sender.Send(ctx, numbered(n), nil); err != nil {
			return fmt.Errorf("sending message %d: %w", n, err)
		}
		return expect(ctx, receiver, n)
	}
}

func expect(ctx context.Context, receiver *amqp.Receiver, n int64) error {
	m, err := receiver.Receive(ctx, nil)
	if err != nil {
		return fmt.Errorf("receiving message %d: %w", n, err)
	}
	if m.Value != n {
		return fmt.Errorf("received message %v, want %d", m.Value, n)
	}
	return receiver.AcceptMessage(ctx, m)
}

// sendBurst sends enough messages that a few bursts use up the link's credit, so that pacing would show.
func sendBurst(ctx context.Context, sender *amqp.Sender) error {
	for i := range int64(200) {
		if _, err := sender.SendWithReceipt(ctx, numbered(i), nil); err != nil {
			return err
		}
	}
	return sender.Send(ctx, amqp.NewMessage(make([]byte, 200_000)), nil)
}

func (b *bystander) onNewConnection(use func(context.Context, *amqp.Session) error) func(context.Context) error {
	return func(ctx context.Context) error {
		conn, err := dial(ctx, b.near)
		if err != nil {
			return fmt.Errorf("connecting: %w", err)
		}
		defer conn.Close()
		session, err := conn.NewSession(ctx, nil)
		if err != nil {
			return err
		}
		return use(ctx, session)
	}
}

func (b *bystander) scrape(ctx context.Context) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+b.near.Metrics+"/metrics", nil)
	if err != nil {
		return err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("status %s", response.Status)
	}
	_, err = io.Copy(io.Discard, response.Body)
	return err
}

// checkBacklog checks that backlogQueue takes another message, and has all that it accepted.
func (b *bystander) checkBacklog() {
	ctx, cancel := context.WithTimeout(b.t.Context(), patience)
	defer cancel()
	must(b.t, b.sender(backlogQueue, toQueue).Send(ctx, numbered(b.backlog), nil))
	receiver := b.receiver(backlogQueue, fromQueue)
	for n := range b.backlog + 1 {
		must(b.t, expect(ctx, receiver, n))
	}
}
