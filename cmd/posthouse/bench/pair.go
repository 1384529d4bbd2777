package bench

import (
	"context"
	"crypto/rand"
	"fmt"
	"strings"
	"time"

	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/client"
)

const (
	// expiry is how long a subscription remains if its run is killed before the cleanup.
	expiry = time.Minute
	// backlogWindows is the backlog capacity that a subscription needs, as a multiple of Config.Window. The window bounds the
	// messages that are published but not yet delivered. One window is not enough, because a delivered message leaves the window
	// at once, but stays in the backlog until its acknowledgment is stored.
	backlogWindows = 4
	// spareBytes is backlog capacity in addition to backlogWindows. With a small window, many windows of messages can be
	// delivered before the first acknowledgment is stored.
	spareBytes = 4 << 20
	// envelopeBytes is a generous estimate of the size of a stored message without its body.
	envelopeBytes = 512
)

// pair is a publisher and a consumer on an address of their own.
type pair struct {
	cfg     Config
	index   int    // position among the pairs of the run
	name    string // name of the durable subscription
	address string

	// Each of these fields is nil until pair.open has created its value.
	sending, receiving *client.Client
	publisher          *client.Publisher
	consumer           *client.Consumer
	ledger             *Ledger
}

func newPair(cfg Config, index int) *pair {
	name := "bench-" + strings.ToLower(rand.Text()[:16])
	return &pair{cfg: cfg, index: index, name: name, address: cfg.Prefix + "/" + name}
}

// open connects and attaches. The caller must call close, also after an error.
func (p *pair) open(ctx context.Context) (err error) {
	if p.sending, err = p.cfg.Connect(ctx); err != nil {
		return err
	}
	if p.receiving, err = p.cfg.Connect(ctx); err != nil {
		return err
	}
	// Attach the publisher first, and require a topic. If the policy makes the address a queue, the attach then fails before
	// anything is created.
	if p.publisher, err = p.sending.NewPublisher(ctx, "topic://"+p.address, &client.PublisherOptions{Window: p.cfg.Window}); err != nil {
		return err
	}
	messageBytes := int64(len(p.cfg.Bodies[0]) + envelopeBytes)
	s := client.Subscription{Address: p.address, Prefetch: p.cfg.Window}
	if p.cfg.Workload == Stored {
		s.Durable = p.name
		s.Limits = client.Limits{ExpiresAfter: expiry, KeepDropped: client.KeepNothing, MaxInFlight: int64(p.cfg.Window)}
		s.Limits.MaxBytes = backlogWindows*int64(p.cfg.Window)*messageBytes + spareBytes
		s.Limits.MaxMessages = s.Limits.MaxBytes / messageBytes
	}
	// Do not let ctx interrupt the attach. The subscription might be created anyway, and removing it requires the consumer.
	if p.consumer, err = p.receiving.Subscribe(context.WithoutCancel(ctx), s); err != nil {
		return err
	}
	if p.cfg.Workload == Stored {
		// The policy may grant lower limits than requested. Shrink the window to fit, because a subscription at its limit would
		// drop messages.
		granted := p.consumer.Limits()
		room := min(granted.MaxMessages, granted.MaxBytes/messageBytes)
		if room < backlogWindows {
			return fmt.Errorf("the limits under %s (max-messages %d, max-bytes %d) hold fewer than %d messages; change --prefix or --size",
				p.cfg.Prefix, granted.MaxMessages, granted.MaxBytes, backlogWindows)
		}
		p.cfg.Window = min(p.cfg.Window, int(room/backlogWindows))
	}
	p.ledger = NewLedger(p.cfg.Window)
	return nil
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
			_ = c.Close() // pair.run has already reported any failed messages
		}
	}
	return err
}

// run publishes count messages, and waits for their delivery. Canceling publishing stops only the publisher. Canceling ctx also
// ends the wait.
func (p *pair) run(ctx, publishing context.Context, count int) error {
	ctx, finish := context.WithCancelCause(ctx)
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

// publish sends up to count messages, and returns when every message that was sent has an outcome. Each error is passed to fail.
func (p *pair) publish(ctx, publishing context.Context, count int, fail func(error)) {
	publisher := Publisher{Link: p.publisher, Ledger: p.ledger, Bodies: p.cfg.Bodies, Window: p.cfg.Window}
	publisher.Settled = func(err error) {
		if err != nil {
			fail(err)
		}
	}
	if p.cfg.Rate > 0 {
		pace := schedule{start: time.Now()}
		publisher.awaitTurn = func(i int) time.Time {
			turn := i*p.cfg.Pairs + p.index // Stagger the pairs, which would otherwise send in bursts.
			return pace.await(publishing, time.Duration(turn)*time.Second/time.Duration(p.cfg.Rate))
		}
	}
	if p.cfg.Workload == Request {
		publisher.request = func(ctx context.Context, m client.Message) error {
			_, err := p.sending.Request(ctx, p.address, m)
			return err
		}
	}
	_ = publisher.Run(ctx, publishing, count) // Settled has already passed the error to fail
}

// schedule paces a publisher.
type schedule struct{ start, woke time.Time }

// await waits until offset has elapsed since s.start, and returns the time at which the message was due. After a stall, that time
// is in the past.
func (s *schedule) await(ctx context.Context, offset time.Duration) time.Time {
	if wait := offset - time.Since(s.start); wait > 0 {
		tick.Sleep(ctx, wait)
		s.woke = time.Now()
	}
	// If the timer fired late, count from the wake-up, because that delay is not the cluster's latency.
	return s.start.Add(max(offset, s.woke.Sub(s.start)))
}

// consume records, acknowledges and answers deliveries until ctx ends. It passes errors to the callback, which must cancel ctx.
func (p *pair) consume(ctx context.Context, fail func(error)) {
	for ctx.Err() == nil {
		d, err := Receive(ctx, p.consumer)
		if err != nil {
			fail(err)
			return
		}
		p.ledger.Deliver(d.Subject)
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
