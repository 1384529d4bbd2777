package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/waypoint/client"
)

const (
	// libraryRounds is how often the two libraries take turns. The total time counts. With 20 rounds, the standard error
	// of a ratio was 2%, which is about the distance between the 16 KiB ratio and its bound.
	libraryRounds = 40

	libraryWindow   = 1000 // the client's default
	libraryPrefetch = 100  // likewise
)

// library is a way to publish and consume from Go. Each method returns when the cluster has confirmed its work.
type library interface {
	// publish publishes n messages with at most window unconfirmed.
	publish(ctx context.Context, topic string, bodies [][]byte, n, window int) error
	// consume acknowledges n messages of the durable subscription that has the topic's name, which it creates if necessary.
	consume(ctx context.Context, topic string, n int) error
}

// clientRate compares waypoint/client with plain go-amqp. It fails if the client's rate is below o.bound times go-amqp's. Only
// the client has its messages deduplicated, so that cost counts against it.
func clientRate(t testing.TB, o options) error {
	url := "amqp://" + startBalanced(t)[0].AMQP
	ctx := context.Background()
	conn, err := goamqp.Dial(ctx, url, nil)
	if err != nil {
		return err
	}
	defer conn.Close()
	c, err := client.Connect(ctx, url, nil)
	if err != nil {
		return err
	}
	defer c.Close()

	fmt.Printf("%-26s %12s %12s %8s\n", "WORK", "GO-AMQP/S", "CLIENT/S", "RATIO")
	var errs []error
	report := func(work string, plain, ours []float64) {
		ratio := overallRate(ours) / overallRate(plain)
		fmt.Printf("%-26s %12.0f %12.0f %8.2f\n", work, overallRate(plain), overallRate(ours), ratio)
		if ratio < o.bound {
			errs = append(errs, fmt.Errorf("%s: the client reaches %.2f of go-amqp's rate; the limit is %.2f", work, ratio, o.bound))
		}
	}
	for _, row := range []libraryRow{
		{name: "128B", size: 128, window: libraryWindow, perSecond: 10_000},
		{name: "1KiB", size: 1 << 10, window: libraryWindow, perSecond: 8000},
		{name: "16KiB", size: 16 << 10, window: libraryWindow, perSecond: 4000},
		{name: "1KiB one at a time", size: 1 << 10, window: 1, perSecond: 200},
	} {
		if !strings.Contains(row.name, o.run) {
			continue
		}
		plain, ours, err := row.measure(ctx, plainGoAMQP{conn}, posthouseClient{c}, o.length)
		if err != nil {
			return fmt.Errorf("%s: %w", row.name, err)
		}
		report("publish "+row.name, plain.publish, ours.publish)
		if row.window > 1 { // the other rows have too few messages to time their consumption
			report("consume "+row.name, plain.consume, ours.consume)
		}
	}
	return errors.Join(errs...)
}

// libraryRow is one workload.
type libraryRow struct {
	name      string
	size      int // of a body, in bytes
	window    int
	perSecond int // messages per second of options.length
}

// libraryRates holds messages per second, for each round.
type libraryRates struct{ publish, consume []float64 }

// overallRate returns the rate over rounds of equal work, which is the harmonic mean of their rates.
func overallRate(rates []float64) float64 {
	var secondsPerMessage float64
	for _, rate := range rates {
		secondsPerMessage += 1 / rate
	}
	return float64(len(rates)) / secondsPerMessage
}

// measure lets each library fill a backlog and then empty it. Both use one topic, and so the same leader.
func (row libraryRow) measure(ctx context.Context, a, b library, length time.Duration) (ratesA, ratesB libraryRates, err error) {
	topic := newTopic()
	bodies := bench.JSONBodies(row.size)
	n := int(float64(row.perSecond) * length.Seconds())
	timed := func(rates *[]float64, work func() error) error {
		start := time.Now()
		err := work()
		*rates = append(*rates, float64(n)/time.Since(start).Seconds())
		return err
	}
	round := func(l library, rates *libraryRates) error {
		if err := timed(&rates.publish, func() error { return l.publish(ctx, topic, bodies, n, row.window) }); err != nil {
			return err
		}
		return timed(&rates.consume, func() error { return l.consume(ctx, topic, n) })
	}
	if err := a.consume(ctx, topic, 0); err != nil {
		return ratesA, ratesB, err
	}
	// The first round on a topic can be a third slower, which would count against the library that happens to begin.
	var warmUp libraryRates
	err = errors.Join(round(a, &warmUp), round(b, &warmUp))
	for i := 0; i < libraryRounds && err == nil; i++ {
		// The nodes flush and compact at regular intervals. In a fixed order, that work could always fall to the same library.
		if rand.IntN(2) == 0 {
			err = errors.Join(round(a, &ratesA), round(b, &ratesB))
		} else {
			err = errors.Join(round(b, &ratesB), round(a, &ratesA))
		}
	}
	return ratesA, ratesB, err
}

type posthouseClient struct{ *client.Client }

func (c posthouseClient) publish(ctx context.Context, topic string, bodies [][]byte, n, window int) error {
	p, err := c.NewPublisher(ctx, topic, &client.PublisherOptions{Window: window})
	if err != nil {
		return err
	}
	for i := 0; i < n && err == nil; i++ {
		m := client.Message{Body: bodies[i%len(bodies)]}
		if window == 1 {
			err = p.Publish(ctx, m)
		} else {
			_, err = p.PublishAsync(ctx, m)
		}
	}
	return errors.Join(err, p.Close())
}

func (c posthouseClient) consume(ctx context.Context, topic string, n int) error {
	return c.Consume(ctx, client.Subscription{Address: topic, Durable: topic, StopAfter: n}, func(*client.Delivery) error { return nil })
}

type plainGoAMQP struct{ *goamqp.Conn }

func (c plainGoAMQP) publish(ctx context.Context, topic string, bodies [][]byte, n, window int) error {
	session, err := c.NewSession(ctx, nil)
	if err != nil {
		return err
	}
	defer session.Close(ctx)
	sender, err := session.NewSender(ctx, topic, nil)
	if err != nil {
		return err
	}
	var receipts []goamqp.SendReceipt
	for sent := 0; sent < n || len(receipts) > 0; {
		if sent < n && len(receipts) < window {
			receipt, err := sender.SendWithReceipt(ctx, goamqp.NewMessage(bodies[sent%len(bodies)]), nil)
			if err != nil {
				return err
			}
			receipts = append(receipts, receipt)
			sent++
			continue
		}
		state, err := receipts[0].Wait(ctx)
		if _, ok := state.(*goamqp.StateAccepted); !ok {
			return errors.Join(fmt.Errorf("the outcome is %v", state), err)
		}
		receipts = receipts[1:]
	}
	return nil
}

func (c plainGoAMQP) consume(ctx context.Context, topic string, n int) error {
	session, err := c.NewSession(ctx, nil)
	if err != nil {
		return err
	}
	defer session.Close(ctx)
	options := &goamqp.ReceiverOptions{Credit: libraryPrefetch, Properties: map[string]any{"posthouse:subscription": topic}}
	receiver, err := session.NewReceiver(ctx, topic, options)
	if err != nil {
		return err
	}
	for range n {
		m, err := receiver.Receive(ctx, nil)
		if err == nil {
			err = receiver.AcceptMessage(ctx, m)
		}
		if err != nil {
			return err
		}
	}
	return receiver.Close(ctx)
}
