package main

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// idleCost publishes to topics with more and more detached durable subscriptions. It fails if the bytes written per
// message exceed those with one subscription by more than the factor o.bound.
func idleCost(t testing.TB, o options) error {
	nodes := startBalanced(t)
	fmt.Printf("%-14s %12s %14s %8s\n", "SUBSCRIPTIONS", "MESSAGES/S", "BYTES/MESSAGE", "RATIO")
	var one result
	var errs []error
	for _, n := range []int{1, 100, o.many} {
		r, err := publishToIdle(nodes, n, o.length)
		if err != nil {
			return fmt.Errorf("%d subscriptions: %w", n, err)
		}
		if n == 1 {
			one = r
		}
		fmt.Printf("%-14d %12.0f %14.0f %8.2f\n", n, r.rate(), r.bytesPerMessage(), r.bytesPerMessage()/one.bytesPerMessage())
		if err := checkBytes(r, one, o.bound); err != nil {
			errs = append(errs, fmt.Errorf("%d subscriptions: %w", n, err))
		}
	}
	fmt.Println("\nMessages have 128 B. The bytes are those that all three nodes commit to their logs and states.")
	return errors.Join(errs...)
}

// checkBytes returns an error if r wrote more than bound times as many bytes per message as base, unless bound is 0.
func checkBytes(r, base result, bound float64) error {
	got, want := r.bytesPerMessage(), base.bytesPerMessage()
	switch {
	case bound == 0:
	case got == 0 || want == 0:
		return errors.New("no written bytes were measured")
	case got > bound*want:
		return fmt.Errorf("a message writes %.0f bytes, %.2f times as many as with one; the limit is %.2f", got, got/want, bound)
	}
	return nil
}

// publishToIdle measures publishing to a new topic with n subscriptions.
func publishToIdle(nodes []*cluster.Node, n int, length time.Duration) (result, error) {
	topic := newTopic()
	if err := makeSubscriptions(nodes, topic, n, func(int) string { return topic }); err != nil {
		return result{}, err
	}
	before, err := committedBytes(nodes)
	if err != nil {
		return result{}, err
	}
	r, err := publishFor(length, nodes[0].AMQP, topic, messages(128))
	if err != nil {
		return result{}, err
	}
	after, err := committedBytes(nodes)
	r.bytes = after - before
	return r, err
}

// committedBytes returns what the nodes have committed since they started, before write amplification.
func committedBytes(nodes []*cluster.Node) (sum float64, err error) {
	const metric = "posthouse_storage_committed_bytes_total"
	for _, n := range nodes {
		// Node.Metric gives up too soon for a busy node with thousands of backlogs, and hides the reason.
		api := n.API()
		api.Timeout = time.Minute
		metrics, err := api.Get(context.Background(), admin.PathMetrics)
		if err != nil {
			return 0, fmt.Errorf("scrape node %s: %w", n.Name, err)
		}
		v, ok := cluster.SumMetric(string(metrics), metric)
		if !ok {
			return 0, fmt.Errorf("node %s has no metric %s", n.Name, metric)
		}
		sum += v
	}
	return sum, nil
}
