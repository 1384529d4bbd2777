package node

import (
	"context"
	"errors"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/plainamqp"
)

// A plainamqp.Publisher with a window of one sends the next message only after the previous one is settled.
func TestPublisherWaitsWhileItsWindowIsFull(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=news,settlement=end-to-end")
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	conn, err := goamqp.Dial(ctx, "amqp://"+n.clientListener.Addr().String(), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	screen, err := session.NewReceiver(ctx, "news", nil)
	if err != nil {
		t.Fatal(err)
	}
	p, err := plainamqp.NewPublisher(ctx, conn, "news", 1)
	if err != nil {
		t.Fatal(err)
	}
	publish := func(ctx context.Context) error {
		return p.Publish(ctx, goamqp.NewMessage([]byte("x")), func(plainamqp.Outcome, error) {})
	}
	if err := publish(ctx); err != nil {
		t.Fatal(err)
	}
	first, err := screen.Receive(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	soon, stop := context.WithTimeout(ctx, 50*time.Millisecond)
	defer stop()
	if err := publish(soon); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("second publish before the first was settled: got %v, want a timeout", err)
	}
	if err := screen.AcceptMessage(ctx, first); err != nil {
		t.Fatal(err)
	}
	if err := publish(ctx); err != nil {
		t.Fatal(err)
	}
	second, err := screen.Receive(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(screen.AcceptMessage(ctx, second), p.Close(ctx)); err != nil {
		t.Error(err)
	}
}
