package demo

import (
	"context"
	"errors"
	"fmt"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
)

// subscribe creates the two durable subscriptions by attaching a link to each, and disconnects.
func (d *demo) subscribe(ctx context.Context) error {
	d.printf("Creating two durable subscriptions to %s at node %s, then disconnecting:", address, d.cluster.nodes[0].name)
	for _, s := range []amqpclient.Subscription{
		{Address: address, Durable: subscription, Limits: map[string]any{
			amqpclient.PropMaxMessages: int64(2 * d.messages), amqpclient.PropMaxBytes: maxBytesFor(d.messages),
		}},
		{Address: address, Durable: limited, Limits: map[string]any{
			amqpclient.PropMaxMessages: int64(limitedMaxMessages), amqpclient.PropOverflow: "drop-oldest",
		}},
	} {
		sub, detach, err := attach(ctx, d.cluster.nodes[0], s)
		if err != nil {
			return err
		}
		p := sub.Properties()
		d.printf("  %-10s max-messages %v, max-bytes %v, overflow %v",
			s.Durable, p[amqpclient.PropMaxMessages], p[amqpclient.PropMaxBytes], p[amqpclient.PropOverflow])
		if err := detach(); err != nil {
			return err
		}
	}
	return nil
}

// attach attaches to a subscription at a node. detach disconnects without deleting the subscription.
func attach(ctx context.Context, n *child, s amqpclient.Subscription) (_ *amqpclient.Subscriber, detach func() error, err error) {
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	conn, err := goamqp.Dial(ctx, "amqp://"+n.amqp, nil)
	if err != nil {
		return nil, nil, err
	}
	sub, err := amqpclient.Subscribe(ctx, conn, s)
	if err != nil {
		conn.Close()
		return nil, nil, err
	}
	return sub, func() error {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		return errors.Join(sub.Leave(ctx), conn.Close())
	}, nil
}

// otherNode returns a running node other than the one where the subscriptions were created.
func (d *demo) otherNode() *child {
	alive := d.cluster.alive()
	return alive[len(alive)-1]
}

// replay attaches to the main subscription at another node, and records every delivery in the ledger.
func (d *demo) replay(ctx context.Context) error {
	n := d.otherNode()
	d.printf("Subscribing again as %s, at node %s, to receive the backlog in order", subscription, n.name)
	start := time.Now()
	sub, detach, err := attach(ctx, n, amqpclient.Subscription{Address: address, Durable: subscription, Credit: 1000})
	if err != nil {
		return err
	}
	count := 0
	complete := func() bool { return d.ledger.totals().lost == 0 }
	err = drain(ctx, sub, complete, func(m *goamqp.Message) {
		id, _ := m.Properties.MessageID.(string)
		d.ledger.deliver(id)
		count++
	})
	if err := errors.Join(err, detach()); err != nil {
		return err
	}
	elapsed := time.Since(start) - idleTime
	d.printf("  %d messages, each acknowledged, in %s (%.0f/s)", count, elapsed.Round(10*time.Millisecond),
		float64(count)/elapsed.Seconds())
	return nil
}

const (
	// idleTime is how long no message must arrive for a backlog to count as drained.
	idleTime = time.Second
	// missingTimeout replaces idleTime while messages are missing, so that a slow machine is not reported as a loss.
	missingTimeout = 20 * time.Second
)

// drain receives and accepts messages until the link is idle. complete reports whether all expected messages have
// arrived.
func drain(ctx context.Context, sub *amqpclient.Subscriber, complete func() bool, each func(*goamqp.Message)) error {
	last := time.Now()
	for {
		receiveCtx, cancel := context.WithTimeout(ctx, idleTime)
		m, err := sub.Receive(receiveCtx, nil)
		cancel()
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, context.DeadlineExceeded):
			if complete() || time.Since(last) >= missingTimeout {
				return nil
			}
			continue
		case err != nil:
			return fmt.Errorf("receive: %w", err)
		}
		last = time.Now()
		each(m)
		if err := sub.AcceptMessage(ctx, m); err != nil {
			return fmt.Errorf("accept: %w", err)
		}
	}
}

// limitedResult counts what the limited subscription received, and what its gap reported as dropped.
type limitedResult struct {
	received int
	dropped  uint64
}

// showLimit drains the subscription with the small limit.
func (d *demo) showLimit(ctx context.Context) error {
	n := d.otherNode()
	d.printf("Subscribing again as %s, whose limit is %d messages: the oldest were dropped, and it gets a gap report",
		limited,
		limitedMaxMessages)
	sub, detach, err := attach(ctx, n, amqpclient.Subscription{Address: address, Durable: limited, Credit: 1000})
	if err != nil {
		return err
	}
	complete := func() bool { return d.limitedResult.received >= limitedMaxMessages }
	err = drain(ctx, sub, complete, func(m *goamqp.Message) {
		d.limitedResult.received++
		if gap, ok := amqpclient.GapOf(m); ok {
			d.printf("  the first message reports %d dropped messages: %s", gap.Messages, gap.Reasons())
			d.limitedResult.dropped += gap.Messages
		}
	})
	return errors.Join(err, detach())
}
