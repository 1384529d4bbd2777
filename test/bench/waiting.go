package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	waitingPolicy = `
policies:
  - {pattern: waiting.#, type: queue, default-max-messages: 200000, default-max-in-flight: 5000, default-redelivery-delay: 1h}
`
	waitingCredit  = 5000
	waitingSize    = 128
	waitingTimeout = 2 * time.Minute

	// A measurement takes less than a second, so the median needs more rounds than in the other benchmarks.
	waitingRounds = 11
)

// blocker is a kind of message that stays in a queue while the good messages pass it.
type blocker struct {
	name     string
	delay    time.Duration
	group    string
	selector string // of the consumer that is measured
	fails    bool   // a consumer has failed each of them before the measurement
}

var blockers = []blocker{
	{name: "delayed", delay: time.Hour},
	{name: "unselected", selector: "good"},
	{name: "backing-off", fails: true},
	{name: "busy-group", group: "busy"},
}

// backlog describes the contents of a queue.
type backlog struct {
	blocker  blocker
	blockers int // 0, or as many as there are good messages
	good     int
	among    bool // blockers and good messages alternate; otherwise the blockers come first
}

// waitingCost compares the rate at which good messages leave a queue with and without as many messages that wait (G14).
// It fails if a median ratio is below o.bound.
func waitingCost(t testing.TB, o options) error {
	nodes := cluster.Start(t, cluster.Options{OnDisk: true, Config: waitingPolicy}).Nodes
	n := o.waiting
	fmt.Printf("%-24s %12s %12s %8s\n", "WAITING", "GOOD/S", "IN ORDER/S", "RATIO")
	var errs []error
	for _, b := range blockers {
		for _, place := range []string{"before", "among"} {
			name := b.name + "/" + place
			if !strings.Contains(name, o.run) {
				continue
			}
			var inOrder, blocked, ratios []float64
			for range waitingRounds {
				without, err := consumeRate(nodes, backlog{good: n})
				if err != nil {
					return fmt.Errorf("in order: %w", err)
				}
				with, err := consumeRate(nodes, backlog{blocker: b, blockers: n, good: n, among: place == "among"})
				if err != nil {
					return fmt.Errorf("%s: %w", name, err)
				}
				inOrder = append(inOrder, without)
				blocked = append(blocked, with)
				ratios = append(ratios, with/without)
			}
			ratio := median(ratios)
			fmt.Printf("%-24s %12.0f %12.0f %8.2f\n", name, median(blocked), median(inOrder), ratio)
			if ratio < o.bound {
				errs = append(errs, fmt.Errorf("%s: the rate is %.2f of the in-order rate, less than %.2f", name, ratio, o.bound))
			}
		}
	}
	fmt.Printf("\n%d good messages pass %d that wait. All values are medians of %d.\n", n, n, waitingRounds)
	return errors.Join(errs...)
}

// consumeRate fills a new queue, and returns how many good messages a new consumer gets per second. The time starts at
// its attach, so it includes passing over the blockers.
func consumeRate(nodes []*cluster.Node, b backlog) (float64, error) {
	queue := "waiting." + newTopic()
	node := nodes[1]
	if err := b.publish(nodes[0].AMQP, queue); err != nil {
		return 0, err
	}
	if b.blocker.fails {
		failing := &subscriber{fails: true}
		if err := failing.consume(node.AMQP, queue, "NOT good", waitingCredit, b.blockers); err != nil {
			return 0, err
		}
		defer failing.Close()
		if err := awaitBacklog(node, queue, b.good+b.blockers, 0); err != nil {
			return 0, err
		}
	}
	held := 0
	if b.blocker.group != "" {
		held = 1
		busy := &subscriber{passive: true}
		if err := busy.consume(node.AMQP, queue, "", 1, held); err != nil {
			return 0, err
		}
		defer busy.Close()
	}

	start := time.Now()
	worker := &subscriber{}
	if err := worker.consume(node.AMQP, queue, b.blocker.selector, waitingCredit, b.good); err != nil {
		return 0, err
	}
	defer worker.Close()
	rate := float64(b.good) / time.Since(start).Seconds()

	if err := awaitBacklog(node, queue, b.blockers, held); err != nil {
		return 0, err
	}
	// The blockers would otherwise use up the memory for waiting messages.
	_, err := node.Command("queue", "rm", queue, "--yes")
	return rate, err
}

func (b backlog) publish(node, queue string) error {
	p, err := newPublisher(node, queue, waitingCredit)
	if err != nil {
		return err
	}
	defer p.Close()
	bodies := bench.JSONBodies(waitingSize)
	for i := range b.good + b.blockers {
		good := i >= b.blockers
		if b.among {
			good = i%2 == 1
		}
		m := amqp.Message{
			Header:                &amqp.Header{Durable: true, Priority: 4},
			ApplicationProperties: amqp.Map{{Key: "good", Value: good}},
			Data:                  [][]byte{bodies[i%len(bodies)]},
		}
		if !good {
			b.blocker.mark(&m)
		}
		if err := p.publish(m.Append(nil)); err != nil {
			return err
		}
	}
	return p.flush()
}

func (b blocker) mark(m *amqp.Message) {
	if b.group != "" {
		m.Properties = &amqp.Properties{GroupID: b.group}
	}
	if b.delay > 0 {
		m.MessageAnnotations = amqp.Map{{Key: amqp.Symbol("x-opt-delivery-delay"), Value: b.delay.Milliseconds()}}
	}
}

// consume attaches to a queue, and waits for n deliveries. The subscriber stays attached unless there is an error.
func (s *subscriber) consume(node, queue, selector string, credit uint32, n int) error {
	attach := subscription(queue, "")
	if selector != "" {
		attach = endpointtest.WithSelector(attach, selector)
	}
	if err := s.attach(node, credit, attach); err != nil {
		return err
	}
	if err := s.await(n, waitingTimeout); err != nil {
		s.Close()
		return err
	}
	return nil
}

// awaitBacklog waits until a queue has the given numbers of messages, in all and in flight.
func awaitBacklog(node *cluster.Node, queue string, messages, inFlight int) error {
	for end := time.Now().Add(waitingTimeout); ; time.Sleep(10 * time.Millisecond) {
		got, err := node.API().Subscription(context.Background(), admin.SubscriptionRef{Name: queue})
		if err != nil {
			return err
		}
		if got.Error == "" && got.Messages == uint64(messages) && got.InFlight == uint64(inFlight) {
			return nil
		}
		if time.Now().After(end) {
			return fmt.Errorf("the queue has %d messages and %d in flight, want %d and %d", got.Messages, got.InFlight, messages, inFlight)
		}
	}
}
