package main

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/client"
)

const (
	priorityQueue  = "prioritized"
	priorityPolicy = `
policies:
  - {pattern: prioritized, type: queue, default-max-messages: 2000000, default-max-in-flight: 5000, default-priority-delivery: on}
`
)

// priorityLatency measures how long an urgent message takes to pass a backlog, and how fast backlogs drain. It fails if
// the message takes more than o.bound seconds.
func priorityLatency(t testing.TB, o options) error {
	nodes := cluster.Start(t, cluster.Options{OnDisk: true, Config: priorityPolicy}).Nodes
	node := nodes[0].AMQP
	if err := publishPriorities(node, o.routine, 4); err != nil {
		return err
	}
	var errs []error
	// The first consumer waits for a pass over the whole backlog.
	for _, name := range []string{"first", "second"} {
		took, err := timeUrgent(node)
		if err != nil {
			return err
		}
		fmt.Printf("the %s urgent message passes %d in %v\n", name, o.routine, bench.Short(took))
		if o.bound > 0 && took.Seconds() > o.bound {
			errs = append(errs, fmt.Errorf("the %s urgent message took %v, more than %gs", name, bench.Short(took), o.bound))
		}
	}
	if err := printDrainRate(nodes[0], "one priority", o.routine); err != nil {
		return err
	}
	if err := publishPriorities(node, o.routine, 4, 9, 0, 7); err != nil {
		return err
	}
	return errors.Join(append(errs, printDrainRate(nodes[0], "four priorities", o.routine))...)
}

// publishPriorities publishes n messages, which have the priorities in turn.
func publishPriorities(node string, n int, priorities ...uint8) error {
	p, err := newPublisher(node, priorityQueue, waitingCredit)
	if err != nil {
		return err
	}
	defer p.Close()
	bodies := bench.JSONBodies(waitingSize)
	for i := range n {
		m := amqp.Message{Header: &amqp.Header{Durable: true, Priority: priorities[i%len(priorities)]}, Data: [][]byte{bodies[i%len(bodies)]}}
		if err := p.publish(m.Append(nil)); err != nil {
			return err
		}
	}
	return p.flush()
}

// timeUrgent returns the time from publishing an urgent message until a new consumer has it as its first.
func timeUrgent(node string) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(context.Background(), waitingTimeout)
	defer cancel()
	c, err := client.Connect(ctx, "amqp://"+node, nil)
	if err != nil {
		return 0, err
	}
	defer c.Close()
	start := time.Now()
	if err := publishPriorities(node, 1, 9); err != nil {
		return 0, err
	}
	consumer, err := c.Subscribe(ctx, client.Subscription{Address: priorityQueue, Prefetch: 1})
	if err != nil {
		return 0, err
	}
	d, err := consumer.Receive(ctx)
	if err != nil {
		return 0, err
	}
	if d.Priority == nil {
		return 0, errors.New("a routine message came before the urgent one")
	}
	return time.Since(start), d.Ack()
}

func printDrainRate(node *cluster.Node, name string, n int) error {
	start := time.Now()
	worker := &subscriber{}
	if err := worker.consume(node.AMQP, priorityQueue, "", waitingCredit, n); err != nil {
		return err
	}
	defer worker.Close()
	fmt.Printf("a backlog with %s drains at %.0f messages/s\n", name, float64(n)/time.Since(start).Seconds())
	return awaitBacklog(node, priorityQueue, 0, 0)
}
