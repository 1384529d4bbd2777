// Package bench measures a cluster through the Go client, for `posthouse bench`. The demo uses its [Publisher],
// [Receive] and [Ledger] too.
//
// A run has pairs of a publisher and a consumer, each pair with a random address. A message occupies a place in its pair's
// window until the consumer has it. A window that ended at the publisher's outcome would let the backlog grow whenever the
// consumer is the slower one, and the latency would then only measure the length of the run.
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
	Request Workload = "request" // the same, and the subscriber replies with the body
)

const (
	// maxMessages bounds a run, which keeps two latencies for each message.
	maxMessages = 10_000_000
	// maxWindowBytes bounds the bodies in one window. It is what a node buffers for a non-durable subscriber.
	maxWindowBytes = 16 << 20
	// interruptGrace is how long an interrupted run waits for the messages on their way.
	interruptGrace = time.Second
)

// Config describes a run. All fields except Rate are required.
type Config struct {
	Workload Workload
	Prefix   string        // of the addresses, without a final separator
	Bodies   [][]byte      // of equal size; they are sent in turn
	Pairs    int           // each has two connections
	Window   int           // the most messages on their way in each pair
	Rate     int           // messages per second of all pairs together, or 0 for no limit
	Duration time.Duration // publishing ends after this time,
	MaxBytes int64         // or before the bodies exceed this total
	Timeout  time.Duration // the wait for the last deliveries

	// Connect returns a new client, which Run closes.
	Connect func(context.Context) (*client.Client, error)
	// Progress is called for each delivery, concurrently.
	Progress func()
}

// Run measures one workload, and removes its subscriptions. If ctx ends, it stops publishing and reports the messages so far.
// The result is nil if the run could not start. An error beside a result means that it ended early, or that the cleanup has failed.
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

	// Messages that are on their way outlive publishing. Otherwise they would count as missing.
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
