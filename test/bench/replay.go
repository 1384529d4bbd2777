package main

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// replayCost measures the latency from a publish to a live durable subscriber, with and without a long replay from the
// same shard. It fails if the median ratio of the p99 latencies exceeds bound, unless bound is 0.
func replayCost(t testing.TB, o tableOptions, bound float64) error {
	const policy = "policies:\n  - {pattern: replay.#, retain-bytes: 10GiB}\n"
	e := &environment{t: t, nodes: cluster.Start(t, cluster.Options{OnDisk: true, Config: policy}).Nodes}
	history := o.scale.backlog
	if err := fill(e, "replay.old", 1024, history); err != nil {
		return err
	}
	var alone, beside, ratios, rates []float64
	for range alternations {
		without, err := probeLive(e, func() error { time.Sleep(2 * o.scale.length); return nil })
		if err != nil {
			return err
		}
		start := time.Now()
		with, err := probeLive(e, func() error { return replayAll(e.nodes[1].AMQP, int64(history)) })
		if err != nil {
			return err
		}
		before, after := float64(percentile(without, 99)), float64(percentile(with, 99))
		alone, beside, ratios = append(alone, before), append(beside, after), append(ratios, after/before)
		rates = append(rates, float64(history)/time.Since(start).Seconds())
	}
	times := median(ratios)
	fmt.Printf("live p99: %v alone, %v beside a replay of %d messages at %.0f/s: %.2f times (medians of %d)\n",
		short(time.Duration(median(alone))), short(time.Duration(median(beside))), history, median(rates), times, alternations)
	if bound > 0 && times > bound {
		return fmt.Errorf("beside a replay the p99 latency is %.2f times the baseline, more than %.2f", times, bound)
	}
	return nil
}

// replayAll reads a history of n messages with a new subscription, which has to index it first.
func replayAll(node string, n int64) error {
	c := &client{}
	if err := dial(node, c, func(s *endpoint.Session) error {
		_, err := s.NewReceiver(amqp.Attach{Name: "replay", Source: &amqp.Source{Address: "replay.old"}, Target: &amqp.Target{},
			Properties: map[amqp.Symbol]any{"posthouse:start": "earliest"}}, 1000, nil)
		return err
	}); err != nil {
		return err
	}
	defer c.close()
	for end := time.Now().Add(5 * time.Minute); c.received.Load() < n && c.failure() == nil; time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			return fmt.Errorf("only %d of %d messages were replayed", c.received.Load(), n)
		}
	}
	return c.failure()
}

// probeLive publishes a message every millisecond or so while during runs, and returns the times until a durable
// subscriber had them.
func probeLive(e *environment, during func() error) (took []time.Duration, err error) {
	sub := &client{arrived: make(chan struct{}, 1)}
	if err := sub.subscribe(e.nodes[1].AMQP, "replay.live", "live", 100); err != nil {
		return nil, err
	}
	defer sub.close()
	pub, err := newPublisher(e.nodes[0].AMQP, "replay.live", 1, false)
	if err != nil {
		return nil, err
	}
	defer pub.close()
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
