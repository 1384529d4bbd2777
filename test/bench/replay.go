package main

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/test/proc"
)

// replayCost measures the latency from a publish to a live durable subscriber, with and without a long replay from the
// same shard. It fails if the median ratio of the p99 latencies exceeds bound, unless bound is 0.
func replayCost(t testing.TB, o tableOptions, bound float64) error {
	const policy = "policies:\n  - {pattern: replay.#, retain-bytes: 10GiB}\n"
	e := &environment{t: t, nodes: proc.Start(t, proc.Options{OnDisk: true, Config: policy}).Nodes}
	history := 5 * o.scale.backlog
	if err := fill(e, "replay.old", 1024, history); err != nil {
		return err
	}
	var alone, beside, ratios, rates []float64
	for range alternations {
		without, err := probeLive(e, o.scale.length)
		if err != nil {
			return err
		}
		stop, ended, start := make(chan struct{}), make(chan error, 1), time.Now()
		var replayed int64
		go func() { ended <- replayUntil(e.nodes[1].AMQP, int64(history), &replayed, stop) }()
		with, err := probeLive(e, 3*o.scale.length) // long enough for both the indexing and the deliveries
		close(stop)
		if err = errors.Join(err, <-ended); err != nil {
			return err
		}
		before, after := float64(percentile(without, 99)), float64(percentile(with, 99))
		alone, beside, ratios = append(alone, before), append(beside, after), append(ratios, after/before)
		rates = append(rates, float64(replayed)/time.Since(start).Seconds())
	}
	times := median(ratios)
	fmt.Printf("live p99: %v alone, %v beside a replay of %d messages at %.0f/s: %.2f times (medians of %d)\n",
		short(time.Duration(median(alone))), short(time.Duration(median(beside))), history, median(rates), times, alternations)
	if bound > 0 && times > bound {
		return fmt.Errorf("beside a replay the p99 latency is %.2f times the baseline, more than %.2f", times, bound)
	}
	return nil
}

// replayUntil reads a history of n messages again and again until stop is closed, and adds the deliveries to replayed.
func replayUntil(node string, n int64, replayed *int64, stop <-chan struct{}) error {
	for {
		c := &client{}
		if err := dial(node, c, func(s *endpoint.Session) error {
			_, err := s.NewReceiver(amqp.Attach{Name: "replay", Source: &amqp.Source{Address: "replay.old"}, Target: &amqp.Target{},
				Properties: map[amqp.Symbol]any{"posthouse:start": "earliest"}}, 1000, nil)
			return err
		}); err != nil {
			return err
		}
		stopped := false
		for !stopped && c.received.Load() < n && c.failure() == nil {
			select {
			case <-stop:
				stopped = true
			case <-time.After(10 * time.Millisecond):
			}
		}
		err := c.failure()
		*replayed += c.received.Load()
		if c.close(); stopped || err != nil {
			return err
		}
	}
}

// probeLive publishes a message every millisecond or so, and returns the times until a durable subscriber had them.
func probeLive(e *environment, length time.Duration) (took []time.Duration, err error) {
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
	for end := time.Now().Add(length); time.Now().Before(end); time.Sleep(time.Millisecond) {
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
	return took, nil
}
