// Package bench measures a cluster through the Go client, for `posthouse bench`. The demo also uses [Publisher], [Receive] and
// [Ledger].
//
// A run has pairs of a publisher and a consumer, and each pair has a random address. A message is pending from when it is sent
// until the consumer receives it, and a pair's window limits the pending messages. For example, with a window of 100, the
// publisher sends message 101 only when the consumer has received one of the first 100 messages.
//
// If a message left the window as soon as the publisher got the outcome, the backlog would grow whenever the consumer is slower
// than the publisher. The latency would then only measure the length of the run.
package bench

import (
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/client"
)

// Workload is a kind of traffic.
type Workload string

// The workloads.
const (
	Stored  Workload = "stored"  // to a durable subscription
	Direct  Workload = "direct"  // to a non-durable subscriber
	Request Workload = "request" // like Direct, and the subscriber replies with the body
)

const (
	// maxMessages bounds the messages of a run, because a run keeps two latencies in memory for each message.
	maxMessages = 10_000_000
	// maxWindowBytes bounds the total size of the bodies in one window. It equals what a node buffers for a non-durable
	// subscriber, so that a full window fits into that buffer.
	maxWindowBytes = 16 << 20
	// interruptGrace is how long an interrupted run waits for the pending messages.
	interruptGrace = time.Second
)

// Config describes a run. All fields except Rate are required.
type Config struct {
	Workload Workload
	Prefix   string        // the start of the addresses, without a final separator
	Bodies   [][]byte      // message bodies of equal size, sent round-robin
	Pairs    int           // each pair has two connections
	Window   int           // the maximum number of pending messages in each pair
	Rate     int           // messages per second of all pairs together, or 0 for no limit
	Duration time.Duration // publishing ends after this time
	MaxBytes int64         // publishing also ends before the bodies exceed this total
	Timeout  time.Duration // how long to wait for the last deliveries

	// Connect returns a new client, which Run closes.
	Connect func(context.Context) (*client.Client, error)
	// Progress is called for each delivery, concurrently.
	Progress func()
}

// Run measures one workload, and then removes the subscriptions that it has created. If ctx ends, Run stops publishing and
// reports on the messages sent so far. The result is nil if the run could not start. A result together with an error means that
// the run ended early, or that the cleanup failed.
func Run(ctx context.Context, cfg Config) (result *Result, err error) {
	size := len(cfg.Bodies[0])
	cfg.Window = min(cfg.Window, max(1, maxWindowBytes/size))
	messagesPerPair := int(min(cfg.MaxBytes/int64(size), maxMessages)) / cfg.Pairs

	var pairs []*pair
	defer func() { err = errors.Join(err, closeAll(context.WithoutCancel(ctx), pairs)) }()
	for i := range cfg.Pairs {
		p := newPair(cfg, i)
		pairs = append(pairs, p)
		if err := p.open(ctx); err != nil {
			return nil, err
		}
		cfg.Window = p.cfg.Window
	}

	// Delivery continues after publishing has ended, because the pending messages would otherwise count as missing.
	delivering, abandon := context.WithCancelCause(context.WithoutCancel(ctx))
	defer abandon(nil)
	stop := context.AfterFunc(ctx, func() {
		tick.Sleep(delivering, interruptGrace)
		abandon(errors.New("interrupted"))
	})
	defer stop()

	start := time.Now()
	publishing, cancel := context.WithTimeout(ctx, cfg.Duration)
	defer cancel()
	group, publishing := errgroup.WithContext(publishing)
	var ledgers []*Ledger
	for _, p := range pairs {
		ledgers = append(ledgers, p.ledger)
		group.Go(func() error { return p.run(delivering, publishing, messagesPerPair) })
	}
	if err = group.Wait(); err != nil {
		err = fmt.Errorf("%s ended early, and the messages on their way count as missing: %w", cfg.Workload, err)
	}
	return summarize(cfg, start, ledgers), err
}

// closeAll closes the pairs concurrently, so that their timeouts do not add up in an outage.
func closeAll(ctx context.Context, pairs []*pair) error {
	var group errgroup.Group
	for _, p := range pairs {
		group.Go(func() error { return p.close(ctx) })
	}
	return group.Wait()
}
