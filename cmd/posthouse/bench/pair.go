package bench

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/client"
)

// expiry is how long the subscription of a killed run remains.
const expiry = time.Minute

// pair is a publisher and a consumer on an address of their own.
type pair struct {
	cfg     Config
	name    string // of the durable subscription
	address string
	ledger  *ledger

	// Each is nil until open has got that far.
	sending, receiving *client.Client
	publisher          *client.Publisher
	consumer           *client.Consumer
}

func newPair(cfg Config) *pair {
	name := "bench-" + strings.ToLower(rand.Text()[:16])
	return &pair{cfg: cfg, name: name, address: cfg.Prefix + "/" + name, ledger: newLedger(cfg.Window)}
}

// open connects and attaches. The caller must call close, also after an error.
func (p *pair) open(ctx context.Context) (err error) {
	if p.sending, err = p.cfg.Connect(ctx); err != nil {
		return err
	}
	if p.receiving, err = p.cfg.Connect(ctx); err != nil {
		return err
	}
	s := client.Subscription{Address: p.address, Prefetch: p.cfg.Window}
	if p.cfg.Workload == Stored {
		s.Durable = p.name
		s.Limits = client.Limits{ExpiresAfter: expiry, KeepDropped: client.KeepNothing, MaxInFlight: int64(p.cfg.Window)}
	}
	// An interrupted attach could create the subscription, and leave no consumer with which to remove it.
	if p.consumer, err = p.receiving.Subscribe(context.WithoutCancel(ctx), s); err != nil {
		return err
	}
	p.publisher, err = p.sending.NewPublisher(ctx, p.address, &client.PublisherOptions{Window: p.cfg.Window})
	return err
}

// close removes the subscription, and disconnects.
func (p *pair) close(ctx context.Context) (err error) {
	if p.publisher != nil {
		p.publisher.Abort()
	}
	if p.consumer != nil && p.cfg.Workload == Stored {
		if err = p.consumer.Unsubscribe(ctx); err != nil {
			err = fmt.Errorf("remove the subscription %s: %w; it expires after %v without a consumer", p.name, err, expiry)
		}
	}
	for _, c := range []*client.Client{p.sending, p.receiving} {
		if c != nil {
			_ = c.Close() // run has reported the failures of messages
		}
	}
	return err
}

// run publishes count messages, or until publishing ends, and waits for their delivery.
func (p *pair) run(publishing context.Context, count int) error {
	// Messages that are on their way outlive publishing. Otherwise they would count as missing.
	ctx, finish := context.WithCancelCause(context.WithoutCancel(publishing))
	publishing, stop := context.WithCancel(publishing)
	defer stop()
	context.AfterFunc(ctx, stop)

	consumed := make(chan struct{})
	go func() {
		defer close(consumed)
		p.consume(ctx, finish)
	}()
	p.publish(ctx, publishing, count, finish)
	p.ledger.awaitDeliveries(ctx, p.cfg.Timeout)
	err := context.Cause(ctx)
	finish(nil)
	<-consumed
	return err
}

// publish returns when each message that it has sent is confirmed, or it has called fail.
func (p *pair) publish(ctx, publishing context.Context, count int, fail func(error)) {
	var confirmations errgroup.Group
	confirmations.SetLimit(p.cfg.Window)
	pace := schedule{start: time.Now()}
	for i := range count {
		var due time.Time
		if p.cfg.Rate > 0 {
			due = pace.await(publishing, time.Duration(i*p.cfg.Pairs)*time.Second/time.Duration(p.cfg.Rate))
		}
		body := p.cfg.Bodies[i%len(p.cfg.Bodies)]
		id, sent, ok := p.ledger.admit(publishing, due)
		if !ok {
			break
		}
		wait, err := p.send(ctx, client.Message{Subject: id, Body: body})
		if err != nil {
			fail(err)
			break
		}
		confirmations.Go(func() error {
			if err := wait(ctx); err != nil {
				fail(err)
			} else {
				p.ledger.confirm(sent)
			}
			return nil
		})
	}
	_ = confirmations.Wait() // errors go to fail, which stops the loop at once
}

// schedule paces a publisher.
type schedule struct{ start, woke time.Time }

// await waits until offset after the start, and returns when the message was due. After a stall, that is in the past.
func (s *schedule) await(ctx context.Context, offset time.Duration) time.Time {
	if wait := offset - time.Since(s.start); wait > 0 {
		tick.Sleep(ctx, wait)
		s.woke = time.Now()
	}
	// A timer that fires late is not the cluster's latency.
	return s.start.Add(max(offset, s.woke.Sub(s.start)))
}

// send returns a function that waits until m is accepted or, if it is a request, answered.
func (p *pair) send(ctx context.Context, m client.Message) (wait func(context.Context) error, err error) {
	if p.cfg.Workload == Request {
		return func(ctx context.Context) error {
			_, err := p.sending.Request(ctx, p.address, m)
			return err
		}, nil
	}
	receipt, err := p.publisher.PublishAsync(ctx, m)
	if err != nil {
		return nil, err
	}
	return receipt.Wait, nil
}

// consume records, acknowledges and answers deliveries until ctx ends. fail must end ctx.
func (p *pair) consume(ctx context.Context, fail func(error)) {
	for ctx.Err() == nil {
		d, err := p.consumer.Receive(ctx)
		if err != nil {
			fail(err)
			return
		}
		// After a failover the message comes again, and counts as a duplicate.
		if err := d.Ack(); err != nil && !errors.Is(err, client.ErrDeliveryLost) {
			fail(err)
		}
		p.ledger.deliver(d.Subject)
		p.cfg.Progress()
		if p.cfg.Workload == Request {
			go func() {
				if err := d.Reply(ctx, client.Message{Body: d.Body}); err != nil {
					fail(err)
				}
			}()
		}
	}
}
