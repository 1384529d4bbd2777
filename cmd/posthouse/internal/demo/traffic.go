package demo

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/client"
)

// trafficPolicy declares the addresses of the background traffic. Every backlog has a small limit and drops the oldest messages, so
// the traffic can run for days.
const trafficPolicy = `
policies:
  - {pattern: payments.captured, type: topic}
  - {pattern: jobs.thumbnails, type: queue, dead-letter-address: failed.thumbnails, default-max-messages: 5000}
  - {pattern: failed.thumbnails, type: queue, default-max-messages: 500, default-overflow: drop-oldest}
`

// trafficClient is one connection of the background traffic.
type trafficClient struct {
	containerID string
	node        int // index of the preferred node
	role        interface {
		// run uses c until an error occurs or ctx ends.
		run(ctx context.Context, c *client.Client) error
	}
}

var trafficClients = []trafficClient{
	{"checkout-eu", 0, source{address: address, rate: 12, period: 7 * time.Minute, body: orderBody}},
	{"checkout-us", 1, source{address: address, rate: 8, period: 11 * time.Minute, body: orderBody}},
	{"billing-service", 2, consumer{address: address, durable: subscription}},
	{"sales-dashboard", 0, consumer{address: address, durable: limited}},
	{"legacy-export", 1, consumer{address: address, durable: "legacy-export", maxMessages: 200, abandon: true}},

	{"payment-gateway", 2, source{address: "payments.captured", rate: 10, period: 5 * time.Minute, body: paymentBody}},
	{"fraud-check", 1, consumer{address: "payments.captured", durable: "fraud-check", maxMessages: 4000, work: 200 * time.Millisecond}},
	{"audit-archiver", 0, consumer{address: "payments.captured", durable: "audit", maxMessages: 50_000, noCredit: true}},

	{"upload-api", 1, source{address: "jobs.thumbnails", rate: 6, period: 3 * time.Minute, body: jobBody}},
	{"thumbnailer-1", 0, consumer{address: "jobs.thumbnails"}},
	{"thumbnailer-2", 2, consumer{address: "jobs.thumbnails", rejectEvery: 40}},

	{"warehouse-sensors", 2, source{address: "sensors.temperature", rate: 15, period: 4 * time.Minute, body: sensorBody, direct: true}},
	{"climate-control", 0, consumer{address: "sensors.temperature"}},
	{"wall-display", 1, consumer{address: "sensors.temperature"}},
}

func orderBody(n int) string {
	return fmt.Sprintf(`{"order":%d,"customer":"c-%04d","items":%d,"total":%.2f}`, n, rand.IntN(5000), 1+rand.IntN(5), 5+200*rand.Float64())
}

func paymentBody(n int) string {
	return fmt.Sprintf(`{"payment":%d,"method":%q,"amount":%.2f}`, n, pick("card", "transfer", "wallet"), 5+200*rand.Float64())
}

func jobBody(n int) string {
	return fmt.Sprintf(`{"image":"uploads/%d.%s","width":%d}`, n, pick("jpg", "png", "heic"), 128<<rand.IntN(3))
}

func sensorBody(int) string {
	return fmt.Sprintf(`{"sensor":"aisle-%d","celsius":%.1f}`, 1+rand.IntN(12), 4+rand.NormFloat64())
}

func pick(choices ...string) string { return choices[rand.IntN(len(choices))] }

// nodesGoneTimeout is how long all nodes must be unreachable before the traffic ends.
const nodesGoneTimeout = 10 * time.Second

// runTraffic runs trafficClients against the nodes' AMQP addresses, until ctx ends or all nodes are gone.
func runTraffic(ctx context.Context, nodes []string) {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	for _, c := range trafficClients {
		wg.Go(func() { c.run(ctx, nodes) })
	}
	for lastSeen := time.Now(); tick.Sleep(ctx, 2*time.Second); {
		if slices.ContainsFunc(nodes, listens) {
			lastSeen = time.Now()
		} else if time.Since(lastSeen) >= nodesGoneTimeout {
			break
		}
	}
	cancel()
	wg.Wait()
}

func listens(address string) bool {
	conn, err := net.DialTimeout("tcp", address, time.Second)
	if err == nil {
		conn.Close()
	}
	return err == nil
}

// run runs t.role until the role is complete or ctx ends. After an error that a failover does not cure, such as the removal of
// the subscription, run reconnects and starts again.
func (t trafficClient) run(ctx context.Context, nodes []string) {
	first := t.node % len(nodes)
	for {
		c, err := connect(ctx, t.containerID, slices.Concat(nodes[first:], nodes[:first])...)
		if err == nil {
			err = t.role.run(ctx, c)
			c.Close()
		}
		if err == nil || !tick.Sleep(ctx, time.Second) {
			return
		}
	}
}

// source publishes JSON messages at a rate that follows a sine wave.
type source struct {
	address string
	rate    float64 // mean number of messages per second
	period  time.Duration
	body    func(n int) string
	direct  bool // the messages are not durable
}

func (s source) run(ctx context.Context, c *client.Client) error {
	publisher, err := c.NewPublisher(ctx, s.address, nil)
	if err != nil {
		return err
	}
	defer publisher.Abort() // the outcomes do not matter
	for n := 100_000 + rand.IntN(800_000); ; n++ {
		now := time.Now()
		m := client.Message{
			Body:        []byte(s.body(n)),
			ContentType: "application/json",
			Properties:  map[string]any{"tenant": pick("acme", "globex", "initech"), "schema": int32(2)},
			Base: &goamqp.Message{
				Header:     &goamqp.MessageHeader{Durable: !s.direct, Priority: 4},
				Properties: &goamqp.MessageProperties{CreationTime: &now},
			},
		}
		if _, err := publisher.PublishAsync(ctx, m); err != nil && !client.IsTemporary(err) {
			return err
		}
		rate := s.rate * (1 + 0.5*math.Sin(2*math.Pi*float64(now.UnixNano()%int64(s.period))/float64(s.period)))
		if !tick.Sleep(ctx, time.Duration(float64(time.Second)/rate)) {
			return nil
		}
	}
}

// consumer receives from a queue, a durable subscription or, with neither, directly from a topic.
type consumer struct {
	address     string
	durable     string        // subscription name
	maxMessages int64         // the subscription's limit; 0 leaves it unchanged
	work        time.Duration // processing time of a message
	rejectEvery int           // reject one in this many messages
	noCredit    bool          // stay attached, but grant no credit
	abandon     bool          // create the subscription, disconnect, and never consume from it
}

// A slow consumer (one with consumer.work set) alternates between working slowly for slowTime and at full speed for catchUpTime.
// Its backlog therefore grows again and again, so that the console has a forecast to show.
const (
	slowTime    = 10 * time.Minute
	catchUpTime = 10 * time.Second
)

func (c consumer) run(ctx context.Context, conn *client.Client) error {
	s := client.Subscription{Address: c.address, Durable: c.durable, Limits: client.Limits{MaxMessages: c.maxMessages}, Prefetch: 20}
	if c.abandon || c.noCredit {
		_, err := conn.Subscribe(ctx, s)
		if err == nil && c.noCredit {
			<-ctx.Done() // nothing receives from the link, so the client grants no credit
		}
		return err
	}
	start := time.Now()
	received := 0
	return conn.Consume(ctx, s, func(d *client.Delivery) error {
		received++
		if c.work > 0 && time.Since(start)%(slowTime+catchUpTime) < slowTime {
			tick.Sleep(ctx, c.work)
		}
		if c.rejectEvery > 0 && received%c.rejectEvery == 0 {
			return d.Reject("unsupported image format")
		}
		return nil
	})
}
