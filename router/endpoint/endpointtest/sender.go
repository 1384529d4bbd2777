package endpointtest

import (
	"context"
	"errors"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Sender is a link on which the client sends. It is not safe for concurrent use.
type Sender struct {
	link
	Link *endpoint.Sender

	// OnOutcome, if set, gets the final outcome of each unsettled delivery of Send, even if the delivery is lost with the link.
	// The function runs on the connection's reader, and must not block or retain the Outcome. Set OnOutcome before the first
	// Send.
	OnOutcome func(*endpoint.Outcome)

	credit signal
}

// Sender attaches a sending link to address, or an anonymous link if address is empty.
func (c *Client) Sender(ctx context.Context, address string, capabilities ...amqp.Symbol) (*Sender, error) {
	return c.AttachSender(ctx, amqp.Attach{Source: &amqp.Source{}, Target: &amqp.Target{Address: address, Capabilities: capabilities}})
}

// AttachSender attaches a sending link, and waits for the response. If a.Name is empty, a name is generated.
func (c *Client) AttachSender(ctx context.Context, a amqp.Attach) (s *Sender, err error) {
	s = &Sender{link: c.newLink(&a), credit: newSignal()}
	if s.Link, err = c.Session.NewSender(a, s); err != nil {
		return nil, err
	}
	if _, err := s.Attached(ctx); err != nil {
		return nil, err
	}
	return s, nil
}

// Send waits for credit and queues a delivery, as [endpoint.Sender.Send] does. It does not wait for the outcome.
func (s *Sender) Send(ctx context.Context, o *endpoint.Outgoing) (endpoint.SendRef, error) {
	for {
		ref, err := s.Link.Send(o, nil)
		switch {
		case errors.Is(err, endpoint.ErrNoCredit):
			if _, err := await(ctx, &s.link, s.credit); err != nil {
				return ref, err
			}
		case errors.Is(err, endpoint.ErrClosed):
			// ErrClosed does not say why the link ended. Wait for Handler.Detached, which brings the reason.
			return ref, s.Ended(ctx)
		default:
			return ref, err
		}
	}
}

// transferResult receives the outcome that Transfer waits for. It travels with the delivery as Outgoing.Cookie.
type transferResult chan amqp.DeliveryState

// Transfer sends a delivery and returns the outcome. On a link with snd-settle-mode settled, Transfer returns nil once the
// delivery is written. o.Track and o.Cookie are overwritten.
func (s *Sender) Transfer(ctx context.Context, o endpoint.Outgoing) (amqp.DeliveryState, error) {
	result := make(transferResult, 1)
	o.Track = true
	o.Cookie = result
	if _, err := s.Send(ctx, &o); err != nil {
		return nil, err
	}
	state, err := await(ctx, &s.link, result)
	if s.response.SndSettleMode == amqp.SenderSettled {
		return nil, err // The server sends no outcome on this link. The state only says that the delivery was written (Outgoing.Track).
	}
	return state, err
}

func (s *Sender) outcome(o *endpoint.Outcome) {
	if !o.Final {
		return
	}
	result, isTransfer := o.Cookie.(transferResult)
	switch {
	case isTransfer && o.Lost:
		// The link is about to end, and Transfer will return the link's error.
	case isTransfer:
		result <- o.State
	case s.OnOutcome != nil:
		s.OnOutcome(o)
	}
}
