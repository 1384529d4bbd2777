package main

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
)

// The benchmarks in this file count Raft entries. A shard commits one entry at a time, and each costs three disk syncs.

// spending is what some work has cost all nodes together.
type spending struct {
	entries   float64
	cpu, took time.Duration
}

func spend(nodes []*cluster.Node, work func() error) (spending, error) {
	total := func() (s spending, err error) {
		status, err := nodes[0].API().Cluster(context.Background())
		for _, g := range status.Groups {
			s.entries += float64(g.Commit)
		}
		for _, n := range nodes {
			s.cpu += n.CPUTime()
		}
		return s, err
	}
	before, err := total()
	if err != nil {
		return spending{}, err
	}
	start := time.Now()
	if err := work(); err != nil {
		return spending{}, err
	}
	took := time.Since(start)
	after, err := total()
	return spending{entries: after.entries - before.entries, cpu: after.cpu - before.cpu, took: took}, err
}

// print prints the cost of each of n units of work.
func (s spending) print(work string, n int) {
	fmt.Printf("%-40s %8.3f entries %8.0f us of CPU %8.0f per second\n",
		work, s.entries/float64(n), float64(s.cpu.Microseconds())/float64(n), float64(n)/s.took.Seconds())
}

// publishMany publishes n messages, one for each pause.
func publishMany(node, topic string, n, size int, pause time.Duration) error {
	p, err := newPublisher(node, topic, 1000)
	if err != nil {
		return err
	}
	defer p.Close()
	next, start := messages(size), time.Now()
	for i := range n {
		time.Sleep(time.Until(start.Add(time.Duration(i) * pause)))
		if err := p.publish(next()); err != nil {
			return err
		}
	}
	return p.flush()
}

// ackCost measures what a message costs with a consumer that acknowledges each. It fails if a message of a slow publisher takes
// more than o.bound entries.
func ackCost(t testing.TB, o options) error {
	const size, pause = 256, 20 * time.Millisecond
	nodes, topic := startBalanced(t), newTopic()
	// consume attaches a consumer, calls meanwhile, and waits until the consumer has n messages.
	consume := func(n int, credit uint32, meanwhile func() error) (spending, error) {
		return spend(nodes, func() error {
			s, err := newSubscriber(nodes[1].AMQP, topic, topic, credit)
			if err != nil {
				return err
			}
			defer s.Close()
			return errors.Join(meanwhile(), s.await(n, time.Minute))
		})
	}
	n := int(o.length / pause)
	live, err := consume(n, 10, func() error { return publishMany(nodes[0].AMQP, topic, n, size, pause) })
	if err != nil {
		return err
	}
	live.print("a message at 50 per second", n)
	for _, credit := range []uint32{1, 10} {
		backlog := o.history / 10
		if err := publishMany(nodes[0].AMQP, topic, backlog, size, 0); err != nil {
			return err
		}
		cost, err := consume(backlog, credit, func() error { return nil })
		if err != nil {
			return err
		}
		cost.print(fmt.Sprint("a message of a backlog, with credit ", credit), backlog)
	}
	if entries := live.entries / float64(n); o.bound > 0 && entries > o.bound {
		return fmt.Errorf("a message takes %.2f Raft entries; the limit is %.2f", entries, o.bound)
	}
	return nil
}

// largeRate publishes the same number of bytes in messages of several sizes. It fails if the large messages reach less than
// o.bound times the rate of the smallest.
func largeRate(t testing.TB, o options) error {
	nodes, topic := startBalanced(t), newTopic()
	s, err := newSubscriber(nodes[0].AMQP, topic, topic, 0)
	if err != nil {
		return err
	}
	s.Close()
	sizes := []int{100 << 10, 1 << 20, 10 << 20}
	mebibytes := 10 * max(int(2*o.length.Seconds()), 1)
	costs := make([]spending, len(sizes))
	for range alternations {
		for i, size := range sizes {
			messages(size) // encodes them ahead of the measurement
			cost, err := spend(nodes, func() error { return publishMany(nodes[0].AMQP, topic, mebibytes<<20/size, size, 0) })
			if err != nil {
				return err
			}
			costs[i] = spending{costs[i].entries + cost.entries, costs[i].cpu + cost.cpu, costs[i].took + cost.took}
		}
	}
	var errs []error
	for i, size := range sizes {
		costs[i].print(fmt.Sprintf("a MiB in messages of %d KiB", size>>10), alternations*mebibytes)
		if ratio := costs[0].took.Seconds() / costs[i].took.Seconds(); ratio < o.bound {
			errs = append(errs, fmt.Errorf("messages of %d KiB reach %.2f of the rate; the limit is %.2f", size>>10, ratio, o.bound))
		}
	}
	return errors.Join(errs...)
}

const movePolicy = `
policies:
  - {pattern: failing, type: queue, default-max-deliveries: 1, default-max-in-flight: 5000, dead-letter-address: failed}
  - {pattern: failed, type: queue}
`

// moveCost turns a backlog into dead letters, and requeues them. It fails if 1,000 messages take more than o.bound entries.
func moveCost(t testing.TB, o options) error {
	c := cluster.Start(t, cluster.Options{OnDisk: true, Config: movePolicy})
	c.WaitBalanced(time.Minute)
	node, n := c.Nodes[0], o.history/2
	if err := publishMany(node.AMQP, "failing", n, 256, 0); err != nil {
		return err
	}
	fail := func() error {
		s := &subscriber{fails: true}
		if err := s.attach(node.AMQP, 5000, subscription("failing", "")); err != nil {
			return err
		}
		defer s.Close()
		return awaitBacklog(node, "failing", 0, 0)
	}
	requeue := func() error {
		if out, err := node.Command("dlq", "requeue", "failed", "--yes"); err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return awaitBacklog(node, "failing", n, 0)
	}
	var errs []error
	for _, row := range []struct {
		name string
		work func() error
	}{{"dead letters", fail}, {"requeued messages", requeue}} {
		cost, err := spend(c.Nodes, row.work)
		if err != nil {
			return err
		}
		cost.print("1,000 "+row.name, n/1000)
		if entries := cost.entries / float64(n/1000); o.bound > 0 && entries > o.bound {
			errs = append(errs, fmt.Errorf("1,000 %s take %.1f Raft entries; the limit is %g", row.name, entries, o.bound))
		}
	}
	return errors.Join(errs...)
}
