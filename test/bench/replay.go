package main

import (
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// replayCost measures the latency from a publish to a live durable subscriber, with and without a long replay from the
// same shard. It fails if the median ratio of the p99 latencies exceeds o.bound.
func replayCost(t testing.TB, o options) error {
	const policy = "policies:\n  - {pattern: replay.#, retain-bytes: 10GiB}\n"
	nodes := cluster.Start(t, cluster.Options{OnDisk: true, Config: policy}).Nodes
	history := o.history
	if err := fill(nodes, "replay.old", 1024, history); err != nil {
		return err
	}
	var alone, beside, ratios, rates []float64
	for range alternations {
		without, err := probeLive(nodes, func() error { time.Sleep(2 * o.length); return nil })
		if err != nil {
			return err
		}
		start := time.Now()
		with, err := probeLive(nodes, func() error { return replayAll(nodes[1].AMQP, history) })
		if err != nil {
			return err
		}
		before, after := float64(bench.Percentile(without, 99)), float64(bench.Percentile(with, 99))
		alone, beside, ratios = append(alone, before), append(beside, after), append(ratios, after/before)
		rates = append(rates, float64(history)/time.Since(start).Seconds())
	}
	times := median(ratios)
	fmt.Printf("live p99: %v alone, %v beside a replay of %d messages at %.0f/s: %.2f times (medians of %d)\n",
		bench.Short(time.Duration(median(alone))), bench.Short(time.Duration(median(beside))), history, median(rates), times, alternations)
	if o.bound > 0 && times > o.bound {
		return fmt.Errorf("beside a replay the p99 latency is %.2f times the baseline, more than %.2f", times, o.bound)
	}
	return nil
}

// fill publishes a backlog at all nodes concurrently.
func fill(nodes []*cluster.Node, topic string, size, count int) error {
	var wg sync.WaitGroup
	errs := make([]error, len(nodes))
	for i, n := range nodes {
		wg.Go(func() { errs[i] = publishAll(n.AMQP, topic, size, (count+i)/len(nodes)) })
	}
	wg.Wait()
	return errors.Join(errs...)
}

func publishAll(node, topic string, size, count int) error {
	p, err := newPublisher(node, topic, 5000)
	if err != nil {
		return err
	}
	defer p.Close()
	next := messages(size)
	for range count {
		if err := p.publish(next()); err != nil {
			return err
		}
	}
	return p.flush()
}

// replayAll reads a history of n messages with a new subscription, which has to index it first.
func replayAll(node string, n int) error {
	a := subscription("replay.old", "")
	a.Properties = map[amqp.Symbol]any{"posthouse:start": "earliest"}
	s := &subscriber{}
	if err := s.attach(node, 1000, a); err != nil {
		return err
	}
	defer s.Close()
	return s.await(n, 5*time.Minute)
}

// probeLive publishes a message every millisecond or so while during runs, and returns the times until a durable
// subscriber had them.
func probeLive(nodes []*cluster.Node, during func() error) (took []time.Duration, err error) {
	sub := &subscriber{arrived: make(chan struct{}, 1)}
	if err := sub.attach(nodes[1].AMQP, 100, subscription("replay.live", "live")); err != nil {
		return nil, err
	}
	defer sub.Close()
	pub, err := newPublisher(nodes[0].AMQP, "replay.live", 1)
	if err != nil {
		return nil, err
	}
	defer pub.Close()
	next := messages(128)
	ended := make(chan error, 1)
	go func() { ended <- during() }()
	for ; len(ended) == 0; time.Sleep(time.Millisecond) {
		start := time.Now()
		if err := pub.publishSync(next()); err != nil {
			return nil, err
		}
		select {
		case <-sub.arrived:
			took = append(took, time.Since(start))
		case <-time.After(30 * time.Second):
			return nil, errors.New("the live subscriber got no message")
		}
	}
	return took, <-ended
}
