package demo

import (
	"context"
	"fmt"
	"os"
	"slices"
	"sync/atomic"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"golang.org/x/sync/errgroup"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/terminal"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// bodySizes are the message sizes, used in rotation.
var bodySizes = []int{64, 200, 128, 1024, 90, 300, 4096, 150, 700, 16384}

// maxBytesFor returns a max-bytes limit that the given number of messages cannot reach.
func maxBytesFor(messages int) int64 { return max(1<<30, int64(messages)*int64(slices.Max(bodySizes))) }

// publish sends all messages from three publishers, one per node, and kills the leader of the subscription's shard
// half-way. The publisher that loses its node continues at another.
func (d *demo) publish(ctx context.Context) error {
	shard, err := d.shard(ctx)
	if err != nil {
		return err
	}
	d.printf("Publishing %d messages of 64 B to 16 KiB to %s, from one publisher per node; no subscriber is attached", d.messages, address)
	start := time.Now()
	bar := terminal.Progress(os.Stderr, d.messages, "  publishing")
	var settled atomic.Int64
	publishers, publishing := errgroup.WithContext(ctx)
	for i, n := range d.cluster.nodes {
		share := d.messages / len(d.cluster.nodes)
		if i == 0 {
			share += d.messages % len(d.cluster.nodes)
		}
		p := &publisher{demo: d, name: n.name, node: n, remaining: share, progress: func() { settled.Add(1); bar.Add(1) }}
		publishers.Go(func() error { return p.run(publishing) })
	}
	for half := int64(d.messages / 2); settled.Load() < half; {
		select {
		case <-publishing.Done():
			return publishers.Wait()
		case <-time.After(time.Millisecond):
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

// publisher sends its share of the messages, reconnecting as needed.
type publisher struct {
	demo      *demo
	name      string
	node      *child
	remaining int
	links     int
	progress  func()
}

func (p *publisher) run(ctx context.Context) error {
	for p.remaining > 0 {
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := p.publishOnLink(ctx); err != nil {
			// The node is gone. Continue at a running one.
			alive := p.demo.cluster.alive()
			if len(alive) == 0 {
				return fmt.Errorf("publisher %s: no node is running: %w", p.name, err)
			}
			p.node = alive[p.links%len(alive)]
			select {
			case <-ctx.Done():
			case <-time.After(50 * time.Millisecond):
			}
		}
	}
	return nil
}

// publishOnLink publishes on a new link until the share is sent or the link fails. The ledger checks order per link,
// because that is what Posthouse guarantees.
func (p *publisher) publishOnLink(ctx context.Context) error {
	dialCtx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	conn, err := goamqp.Dial(dialCtx, "amqp://"+p.node.amqp, nil)
	if err != nil {
		return err
	}
	defer conn.Close()
	link, err := amqpclient.NewPublisher(dialCtx, conn, address, 500)
	if err != nil {
		return err
	}
	p.links++
	name := fmt.Sprintf("%s%d", p.name, p.links)
	for seq := 0; p.remaining > 0 && err == nil; seq++ {
		id := p.demo.ledger.send(name, seq)
		m := goamqp.NewMessage(make([]byte, bodySizes[seq%len(bodySizes)]))
		m.Header = &goamqp.MessageHeader{Durable: true, Priority: 4}
		m.Properties = &goamqp.MessageProperties{MessageID: id}
		sendCtx, cancel := context.WithTimeout(ctx, 20*time.Second)
		err = link.Publish(sendCtx, m, func(o amqpclient.Outcome, _ error) {
			p.demo.ledger.settle(id, o)
			p.progress()
		})
		cancel()
		p.remaining--
		if err != nil {
			p.progress()
		}
	}
	link.Flush()
	if err == nil {
		err = link.Close(dialCtx)
		if p.remaining == 0 {
			return nil
		}
	}
	return err
}

// shard returns the shard that stores the subscription's messages.
func (d *demo) shard(ctx context.Context) (uint32, error) {
	s, err := d.cluster.alive()[0].client().Subscription(ctx, admin.SubscriptionRef{Name: subscription})
	return s.Shard, err
}
