package endpointtest

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

var (
	// ErrLinkLost is the error of a link that ended without an error from the server.
	ErrLinkLost = errors.New("endpointtest: the link has ended")
	// ErrTimeout means that a wait took longer than Client.Timeout.
	ErrTimeout = errors.New("endpointtest: timed out")
)

// link is the state that senders and receivers share.
type link struct {
	client *Client

	accepted chan struct{}
	response *amqp.Attach // set before accepted is closed

	ended chan struct{}
	end   endpoint.Detached // set before ended is closed
}

func (c *Client) newLink(a *amqp.Attach) link {
	if a.Name == "" {
		a.Name = fmt.Sprint("link-", c.links.Add(1))
	}
	return link{client: c, accepted: make(chan struct{}), ended: make(chan struct{})}
}

func (l *link) base() *link { return l }

func (l *link) attached(response *amqp.Attach) {
	l.response = response
	close(l.accepted)
}

func (l *link) detached(d endpoint.Detached) {
	l.end = d
	close(l.ended)
	if !d.Local && l.client.OnLinkLost != nil {
		l.client.OnLinkLost(l.Err())
	}
}

// Attached waits until the server has accepted the link, and returns the server's attach. If the server refuses the link, the
// error is the server's reason.
func (l *link) Attached(ctx context.Context) (*amqp.Attach, error) {
	if _, err := await(ctx, l, l.accepted); err != nil {
		return nil, err
	}
	return l.response, nil
}

// Detached waits until the link has ended, and returns how the link ended. It fails only if ctx ends or Client.Timeout passes.
func (l *link) Detached(ctx context.Context) (endpoint.Detached, error) {
	if _, err := await(ctx, l, l.ended); err != nil {
		return endpoint.Detached{}, err
	}
	return l.end, nil
}

// Ended waits until the link has ended, and returns the reason, as the method Err does. It never returns nil.
func (l *link) Ended(ctx context.Context) error {
	if _, err := l.Detached(ctx); err != nil {
		return err
	}
	return l.Err()
}

// Err returns nil until the link has ended, and then the server's error or ErrLinkLost.
func (l *link) Err() error {
	select {
	case <-l.ended:
	default:
		return nil
	}
	if l.end.Err != nil {
		return l.end.Err
	}
	return ErrLinkLost
}

func await[T any](ctx context.Context, l *link, ch <-chan T) (v T, err error) {
	var timeout <-chan time.Time
	if l.client.Timeout > 0 {
		timeout = time.After(l.client.Timeout)
	}
	select {
	case v = <-ch:
		return v, nil
	case <-ctx.Done():
		return v, ctx.Err()
	case <-timeout:
		return v, fmt.Errorf("%w after %v", ErrTimeout, l.client.Timeout)
	case <-l.ended:
	}
	// The link has ended, but ch may hold a value that was sent before the end. Prefer that value.
	select {
	case v = <-ch:
		return v, nil
	default:
		return v, l.Err()
	}
}

// A signal wakes one goroutine. If no goroutine is waiting, the signal stays raised. Raising the signal again has no further
// effect.
type signal chan struct{}

func newSignal() signal { return make(signal, 1) }

func (s signal) raise() {
	select {
	case s <- struct{}{}:
	default:
	}
}
