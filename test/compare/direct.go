package main

import (
	"context"
	"errors"
	"time"
)

// directCluster is a cluster that can also forward messages without storing them.
type directCluster interface {
	// subscribeDirect connects a subscriber, which acknowledges each message if the route is unsettled.
	subscribeDirect(route directRoute, r *reader) error
	// presettledPublisher connects a publisher whose messages have no outcome.
	presettledPublisher(ctx context.Context, fail func(error)) (sendFunc, error)
	// unsettledPublisher connects a publisher. It calls confirm with each of the subscriber's acknowledgements.
	unsettledPublisher(ctx context.Context, confirm func(error)) (sendFunc, error)
}

// directRoute is how messages reach a subscriber without storage.
type directRoute struct {
	hops      int // 0 if the subscriber is at the publisher's node, and otherwise 1
	unsettled bool
}

// probeBody is the body of the messages that test a route. Readers do not count them.
var probeBody = []byte("is the route ready?")

// run publishes to one subscriber. Every message must arrive.
func (route directRoute) run(l *load, length time.Duration) (sample, error) {
	c := l.cluster.(directCluster)
	r := l.newReader()
	if err := c.subscribeDirect(route, r); err != nil {
		return sample{}, err
	}
	if err := awaitSubscriber(l, c, r); err != nil {
		return sample{}, err
	}
	if route.unsettled {
		return l.measure(func() (int, error) {
			n, err := l.publishWith(c.unsettledPublisher, noLimit, length)
			if err != nil {
				return n, err
			}
			return n, l.waitReceived(n)
		})
	}
	send, err := c.presettledPublisher(l.ctx, l.fail)
	if err != nil {
		return sample{}, err
	}
	return l.measure(func() (int, error) {
		for start := time.Now(); l.published%256 != 0 || time.Since(start) < length; {
			if err := l.sendNext(send); err != nil {
				return 0, err
			}
		}
		return l.published, l.waitReceived(l.published)
	})
}

// awaitSubscriber sends probes until one arrives. A node may drop messages until it has learned of the subscriber.
func awaitSubscriber(l *load, c directCluster, r *reader) error {
	send, err := c.presettledPublisher(l.ctx, l.fail)
	if err != nil {
		return err
	}
	return l.base().await(timeout, func() error {
		if r.probed.Load() {
			return nil
		}
		return errors.Join(errors.New("no probe has reached the subscriber"), send(probeBody))
	})
}
