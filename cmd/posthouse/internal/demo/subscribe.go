package demo

import (
	"context"
	"errors"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/waypoint/client"
)

// subscribe creates the two durable subscriptions by attaching a link to each, and disconnects.
func (d *demo) subscribe(ctx context.Context) error {
	d.printf("Creating two durable subscriptions to %s at node %s, then disconnecting:", address, d.cluster.nodes[0].name)
	c, err := connect(ctx, "", d.cluster.nodes[0].amqp)
	if err != nil {
		return err
	}
	defer c.Close()
	for _, s := range []client.Subscription{
		{Address: address, Durable: subscription, Limits: client.Limits{MaxMessages: int64(2 * d.messages), MaxBytes: maxBytesFor(d.messages)}},
		{Address: address, Durable: limited, Limits: client.Limits{MaxMessages: limitedMaxMessages, Overflow: client.DropOldest}},
	} {
		consumer, err := c.Subscribe(ctx, s)
		if err != nil {
			return err
		}
		l := consumer.Limits()
		d.printf("  %-10s max-messages %v, max-bytes %v, overflow %v", s.Durable, l.MaxMessages, l.MaxBytes, l.Overflow)
	}
	return c.Close()
}

// otherNode returns a running node other than the first. The subscriptions were created at the first node.
func (d *demo) otherNode() *child {
	alive := d.cluster.alive()
	return alive[len(alive)-1]
}

// replay receives the main subscription's backlog at another node, and records every delivery in d.ledger, which detects losses
// and duplicates.
func (d *demo) replay(ctx context.Context) error {
	n := d.otherNode()
	d.printf("Subscribing again as %s, at node %s, to receive the backlog in order", subscription, n.name)
	start := time.Now()
	count := 0
	complete := func() bool { return d.ledger.Totals().Lost == 0 }
	err := drain(ctx, n, subscription, complete, func(m *client.Delivery) {
		d.ledger.Deliver(m.Subject)
		count++
	})
	if err != nil {
		return err
	}
	elapsed := time.Since(start) - idleTime
	d.printf("  %d messages, each acknowledged, in %s (%.0f/s)", count, elapsed.Round(10*time.Millisecond),
		float64(count)/elapsed.Seconds())
	return nil
}

const (
	// idleTime is how long drain waits for another message before the backlog counts as drained.
	idleTime = time.Second
	// missingTimeout replaces idleTime while expected messages have not arrived, so that the demo does not report messages as
	// lost just because the machine is slow.
	missingTimeout = 20 * time.Second
)

// drain attaches to a durable subscription at n, and acknowledges messages until none has arrived for idleTime. complete reports
// whether all expected messages have arrived.
func drain(ctx context.Context, n *child, name string, complete func() bool, each func(*client.Delivery)) error {
	c, err := connect(ctx, "", n.amqp)
	if err != nil {
		return err
	}
	defer c.Close()
	consumer, err := c.Subscribe(ctx, client.Subscription{Address: address, Durable: name, Prefetch: 1000})
	if err != nil {
		return err
	}
	last := time.Now()
	for {
		receiveCtx, cancel := context.WithTimeout(ctx, idleTime)
		m, err := bench.Receive(receiveCtx, consumer)
		cancel()
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, context.DeadlineExceeded):
			if complete() || time.Since(last) >= missingTimeout {
				return consumer.Close()
			}
			continue
		case err != nil:
			return err
		}
		last = time.Now()
		each(m)
	}
}

// limitedResult holds the counts of the subscription with the small limit: the messages received, and the messages dropped
// according to the gap report.
type limitedResult struct {
	received int
	dropped  uint64

	redelivered uint64 // the dropped messages that the cluster has copied back into the backlog
	recovered   uint64 // how many of those copies the subscriber has received, without duplicates
}

func (d *demo) showLimit(ctx context.Context) error {
	n := d.otherNode()
	d.printf("Subscribing again as %s, whose limit is %d messages: the oldest were dropped, and it gets a gap report",
		limited,
		limitedMaxMessages)
	complete := func() bool { return d.limitedResult.received >= limitedMaxMessages }
	return drain(ctx, n, limited, complete, func(m *client.Delivery) {
		d.limitedResult.received++
		if m.Gap != nil {
			d.printf("  the first message reports %d dropped messages: %s", m.Gap.Messages, m.Gap.Reasons())
			d.limitedResult.dropped += m.Gap.Messages
		}
	})
}
