package endpointtest_test

import (
	"errors"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
)

func newClient(t *testing.T) *endpointtest.Client {
	c := must(endpointtest.New(t.Context(), connectToEcho(), endpoint.Config{}))
	t.Cleanup(c.Abort)
	c.Timeout = time.Minute
	return c
}

var (
	fromEcho = amqp.Attach{Source: &amqp.Source{Address: "echo"}}
	message  = (&amqp.Message{Data: [][]byte{{1}}}).Append(nil)
)

func TestSendWaitsForCreditAndReportsEachOutcome(t *testing.T) {
	const count = 10 // the server gives credit for one at a time
	out := must(newClient(t).Sender(t.Context(), "echo"))
	outcomes := make(chan amqp.DeliveryState, count)
	out.OnOutcome = func(o *endpoint.Outcome) { outcomes <- o.State }
	for range count {
		must(out.Send(t.Context(), &endpoint.Outgoing{Tail: message}))
	}
	for range count {
		if state := <-outcomes; state != (amqp.Released{}) {
			t.Errorf("got %T, want released", state)
		}
	}
}

func TestReceiveReturnsEarlierMessagesBeforeTheLinksError(t *testing.T) {
	c := newClient(t)
	in := must(c.Receiver(t.Context(), fromEcho, 1))
	must(must(c.Sender(t.Context(), "echo")).Transfer(t.Context(), endpoint.Outgoing{Tail: message}))
	for in.Queued() == 0 {
		time.Sleep(time.Millisecond)
	}
	c.Abort()
	if _, err := in.Receive(t.Context()); err != nil {
		t.Errorf("got %v, want the message", err)
	}
	if _, err := in.Receive(t.Context()); !errors.Is(err, endpointtest.ErrLinkLost) {
		t.Errorf("got %v, want ErrLinkLost", err)
	}
}

func TestUndecodableMessageEndsTheLink(t *testing.T) {
	c := newClient(t)
	in := must(c.Receiver(t.Context(), fromEcho, 1))
	must(must(c.Sender(t.Context(), "echo")).Send(t.Context(), &endpoint.Outgoing{Tail: []byte("no sections")}))
	_, err := in.Receive(t.Context())
	if reason, ok := errors.AsType[*amqp.Error](err); !ok || reason.Condition != amqp.ErrCondDecodeError {
		t.Errorf("got %v, want amqp:decode-error", err)
	}
}

func TestTimeoutEndsAWait(t *testing.T) {
	c := newClient(t)
	c.Timeout = time.Millisecond
	in := must(c.StartReceiver(fromEcho, endpointtest.ReceiverOptions{}))
	if _, err := in.Receive(t.Context()); !errors.Is(err, endpointtest.ErrTimeout) {
		t.Errorf("got %v, want ErrTimeout", err)
	}
}

func TestOnLinkLostOmitsLinksThatTheClientEnds(t *testing.T) {
	c := newClient(t)
	var lost []error
	c.OnLinkLost = func(err error) { lost = append(lost, err) }
	must(c.Sender(t.Context(), "echo"))
	_, refusal := c.Sender(t.Context(), "other")
	c.Close()
	if len(lost) != 1 || !errors.Is(lost[0], refusal) {
		t.Errorf("got %v, want only %v", lost, refusal)
	}
}
