package demo

import (
	"context"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/client"
)

// bodySizes are the message sizes, used in rotation.
var bodySizes = []int{64, 200, 128, 1024, 90, 300, 4096, 150, 700, 16384}

// maxBytesFor returns a max-bytes limit that the given number of messages cannot reach.
func maxBytesFor(messages int) int64 { return max(1<<30, int64(messages)*int64(slices.Max(bodySizes))) }

// publish sends all messages from three publishers, one per node, and kills the leader of the subscription's shard halfway. The
// publisher at the killed node fails over to another node.
func (d *demo) publish(ctx context.Context) error {
	shard, err := d.shard(ctx)
	if err != nil {
		return err
	}
	d.printf("Publishing %d messages of 64 B to 16 KiB to %s, from one publisher per node; no subscriber is attached", d.messages, address)
	start := time.Now()
	bar := output.Progress(os.Stderr, d.messages, "  publishing")
	var settled atomic.Int64
	progress := func(error) {
		settled.Add(1)
		bar.Add(1)
	}
	publishers, publishing := errgroup.WithContext(ctx)
	for i := range d.cluster.nodes {
		share := d.messages / len(d.cluster.nodes)
		if i == 0 {
			share += d.messages % len(d.cluster.nodes)
		}
		publishers.Go(func() error { return d.publishShare(publishing, i, share, progress) })
	}
	for half := int64(d.messages / 2); settled.Load() < half; {
		if !tick.Sleep(publishing, time.Millisecond) {
			return publishers.Wait()
		}
	}
	leader, err := d.cluster.leader(ctx, shard)
	if err != nil {
		return err
	}
	leader.kill()
	d.killed = leader
	bar.Clear()
	d.printf("  half-way: kill -9 of node %s, which leads shard %d and serves one of the publishers", leader.name, shard)
	if err := publishers.Wait(); err != nil {
		return err
	}
	bar.Finish()
	newLeader, err := d.cluster.leader(ctx, shard)
	if err != nil {
		return err
	}
	d.printf("  done in %s (%.0f/s); shard %d is now led by node %s",
		since(start), float64(d.messages)/time.Since(start).Seconds(), shard, newLeader.name)
	return nil
}

// publishShare sends one publisher's share of the messages to the node with the given index. If that node dies, the client fails
// over and resends. The outcomes are recorded in d.ledger, which checks that resending neither duplicates nor reorders messages.
func (d *demo) publishShare(ctx context.Context, index, messages int, progress func(error)) error {
	n := d.cluster.nodes[index]
	addresses := []string{n.amqp}
	for _, other := range d.cluster.nodes {
		if other != n {
			addresses = append(addresses, other.amqp)
		}
	}
	c, err := connect(ctx, "", addresses...)
	if err != nil {
		return err
	}
	defer c.Close()
	const window = 500
	link, err := c.NewPublisher(ctx, address, &client.PublisherOptions{Window: window})
	if err != nil {
		return err
	}
	defer link.Abort() // not Close, which would wait for outcomes even after Ctrl-C
	firstNode := c.URL()
	publisher := bench.Publisher{Link: link, Ledger: d.ledger, Index: index, Window: window, Settled: progress}
	for _, size := range bodySizes {
		publisher.Bodies = append(publisher.Bodies, make([]byte, size))
	}
	if err := publisher.Run(ctx, ctx, messages); err != nil {
		return err
	}
	if c.URL() != firstNode {
		d.movedPublishers.Add(1)
	}
	return ctx.Err()
}

// connect returns a client for the nodes with the given AMQP addresses. The client prefers the first address. name may be empty.
func connect(ctx context.Context, name string, addresses ...string) (*client.Client, error) {
	urls := "amqp://" + strings.Join(addresses, ",amqp://")
	return client.Connect(ctx, urls, &client.Options{Name: name, KeepURLOrder: true, Logger: slog.New(slog.DiscardHandler)})
}

func (d *demo) shard(ctx context.Context) (uint32, error) {
	s, err := d.cluster.alive()[0].client().Subscription(ctx, admin.SubscriptionRef{Name: subscription})
	return s.Shard, err
}
