//go:build e2e

package client

import (
	"context"
	"fmt"
	"log/slog"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/client"
)

// record checks the deliveries of one consumer, whose messages are numbered from 1.
type record struct {
	t        *testing.T
	name     string
	ordered  bool
	sequence map[int]uint64 // of each message that has arrived
	distinct atomic.Int64
}

func (r *record) add(d *client.Delivery) error {
	n, _ := strconv.Atoi(string(d.Body))
	earlier, isRepeat := r.sequence[n]
	switch {
	case d.Gap != nil:
		r.t.Errorf("%s: message %d reports %v", r.name, n, d.Gap)
	case isRepeat && earlier != d.Sequence:
		r.t.Errorf("%s: message %d was stored twice", r.name, n)
	case isRepeat && !d.Redelivered:
		r.t.Errorf("%s: message %d came again without the flag", r.name, n)
	case !isRepeat && r.ordered && n != len(r.sequence)+1:
		r.t.Errorf("%s: message %d (sequence %d) came after %d", r.name, n, d.Sequence, len(r.sequence))
	}
	r.sequence[n] = d.Sequence
	r.distinct.Store(int64(len(r.sequence)))
	return nil
}

// traffic is one client that publishes to a queue, and consumes both the queue and a durable subscription on it.
type traffic struct {
	t         *testing.T
	client    *client.Client
	publisher *client.Publisher
	records   []*record
	published atomic.Int64

	stopPublishing func()
}

func startTraffic(t *testing.T, c *client.Client, address string) *traffic {
	tr := &traffic{t: t, client: c, publisher: must(c.NewPublisher(t.Context(), address, &client.PublisherOptions{Queue: true}))(t)}
	var consumers sync.WaitGroup
	t.Cleanup(consumers.Wait)
	for _, s := range []client.Subscription{{Address: address, Queue: true}, {Address: address, Durable: address}} {
		r := &record{t: t, name: fmt.Sprintf("the consumer with Queue=%t", s.Queue), ordered: !s.Queue, sequence: map[int]uint64{}}
		tr.records = append(tr.records, r)
		check(t, must(c.Subscribe(t.Context(), s))(t).Close())
		consumers.Go(func() {
			if err := c.Consume(t.Context(), s, r.add); err != nil {
				t.Errorf("%s: %v", r.name, err)
			}
		})
	}

	ctx, cancel := context.WithCancel(t.Context())
	var publishing sync.WaitGroup
	publishing.Go(func() {
		for n := 1; ctx.Err() == nil; n++ {
			if _, err := tr.publisher.PublishAsync(ctx, numbered(n)); err == nil {
				tr.published.Store(int64(n))
			} else if ctx.Err() == nil {
				t.Errorf("message %d: %v", n, err)
			}
			time.Sleep(10 * time.Millisecond)
		}
	})
	tr.stopPublishing = func() {
		cancel()
		publishing.Wait()
	}
	t.Cleanup(tr.stopPublishing)
	tr.awaitFlow()
	return tr
}

// awaitFlow waits until both consumers have all messages so far, and twenty more.
func (tr *traffic) awaitFlow() {
	tr.t.Helper()
	tr.awaitDeliveries(tr.published.Load() + 20)
}

func (tr *traffic) awaitDeliveries(n int64) {
	tr.t.Helper()
	for _, r := range tr.records {
		await(tr.t, fmt.Sprintf("%s has %d messages", r.name, n), func() bool { return r.distinct.Load() >= n })
	}
}

// finish checks that every message was accepted and has arrived.
func (tr *traffic) finish() {
	tr.t.Helper()
	tr.stopPublishing()
	check(tr.t, tr.publisher.Close())
	tr.awaitDeliveries(tr.published.Load())
}

func urlsOf(nodes ...*cluster.Node) string {
	var urls []string
	for _, n := range nodes {
		urls = append(urls, "amqp://"+n.AMQP)
	}
	return strings.Join(urls, ",")
}

// The client has its default options. The node comes back afterwards, with links that the client has abandoned.
func TestG08ClientLeavesANodeThatIsKilledFrozenOrPartitioned(t *testing.T) {
	for _, fault := range []struct {
		name         string
		inject, undo func(*cluster.Cluster)
	}{
		{"killed", func(c *cluster.Cluster) { c.Nodes[0].Kill() }, func(c *cluster.Cluster) { c.Nodes[0].Restart() }},
		{"frozen", func(c *cluster.Cluster) { c.Nodes[0].Pause() }, func(c *cluster.Cluster) { c.Nodes[0].Continue() }},
		{"partitioned", func(c *cluster.Cluster) { c.Partition(0) }, func(c *cluster.Cluster) { c.Rejoin(0) }},
	} {
		t.Run(fault.name, func(t *testing.T) {
			t.Parallel()
			nodes := cluster.Start(t, cluster.Options{Proxies: true})
			c := connect(t, urlsOf(nodes.Nodes...), &client.Options{KeepURLOrder: true})
			first := urlsOf(nodes.Nodes[0])
			if c.URL() != first {
				t.Fatalf("connected to %s, want the first node", c.URL())
			}
			tr := startTraffic(t, c, "orders")

			start := time.Now()
			fault.inject(nodes)
			await(t, "the client is at another node", func() bool { return c.URL() != first && c.URL() != "" })
			moved := time.Since(start)
			tr.awaitFlow()
			t.Logf("moved after %v; messages flow after %v", moved, time.Since(start))
			if testenv.Soak() && moved > 10*time.Second {
				t.Errorf("the client left the node after %v, want at most 10s", moved)
			}

			fault.undo(nodes)
			nodes.WaitReady(patience)
			tr.awaitFlow()
			tr.finish()
		})
	}
}

func TestG04MessagesWhoseOutcomesWereLostAreStoredOnce(t *testing.T) {
	f := begin(t)
	c := f.connect()
	tr := startTraffic(t, c, "unanswered")
	f.proxy.Silence(false, true)
	sent := tr.published.Load()
	await(t, "messages are in doubt", func() bool { return tr.published.Load() > sent+20 })
	f.reconnect(c)
	tr.awaitFlow()
	tr.finish()
}

func TestG09ClientStaysWhenNoNodeHasAQuorumAndKeepsTheOrder(t *testing.T) {
	testenv.SoakOnly(t)
	t.Parallel()
	nodes := cluster.Start(t, cluster.Options{Config: config})
	c := connect(t, urlsOf(nodes.Nodes...), &client.Options{KeepURLOrder: true, Timeout: 2 * time.Minute})
	tr := startTraffic(t, c, "orders")
	var responder sync.WaitGroup
	t.Cleanup(responder.Wait)
	responder.Go(func() {
		c.Consume(t.Context(), client.Subscription{Address: "rpc.echo"}, func(d *client.Delivery) error { return d.Reply(t.Context(), d.Message) })
	})
	await(t, "the responder answers", func() bool {
		_, err := c.Request(t.Context(), "rpc.echo", numbered(0))
		return err == nil
	})

	nodes.Nodes[1].Kill()
	nodes.Nodes[2].Kill()
	// This outlasts the time for which the node holds publishes, so that it rejects them.
	for end := time.Now().Add(25 * time.Second); time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
		must(c.Request(t.Context(), "rpc.echo", numbered(1)))(t)
	}
	nodes.Nodes[1].Restart()
	nodes.Nodes[2].Restart()
	tr.awaitFlow()
	tr.finish()
}

// logWatch notices a text in a log.
type logWatch struct {
	text string
	seen atomic.Bool
}

func (w *logWatch) Write(line []byte) (int, error) {
	if strings.Contains(string(line), w.text) {
		w.seen.Store(true)
	}
	return len(line), nil
}

func TestG12ConsumerFinishesItsJobAtADrainingNodeAndStartsNoOther(t *testing.T) {
	t.Parallel()
	nodes := cluster.Start(t, cluster.Options{Env: map[string]string{"POSTHOUSE_AMQP_DRAIN": "1m"}})
	ctx := patient(t)
	draining := &logWatch{text: "will close this connection"}
	c := connect(t, urlsOf(nodes.Nodes...), &client.Options{KeepURLOrder: true, Logger: slog.New(slog.NewTextHandler(draining, nil))})
	const jobs = 5
	for n := 1; n <= jobs; n++ {
		check(t, c.Publish(ctx, "/queues/jobs", numbered(n)))
	}
	consumer := must(c.Subscribe(ctx, client.Subscription{Address: "jobs", Queue: true}))(t)
	running := must(consumer.Receive(ctx))(t)

	first := c.URL()
	nodes.Nodes[0].SignalTerm()
	await(t, "the client has learned of the drain", draining.seen.Load)
	check(t, running.Ack())

	done := map[string]bool{string(running.Body): true}
	for len(done) < jobs {
		d := must(consumer.Receive(ctx))(t)
		if done[string(d.Body)] || c.URL() == first {
			t.Fatalf("job %s was delivered at %s; these are done: %v", d.Body, c.URL(), done)
		}
		done[string(d.Body)] = true
		check(t, d.Ack())
	}
	check(t, nodes.Nodes[0].WaitExit(patience))
}
