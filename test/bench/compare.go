package main

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// comparisonCost measures the latency from a publish to a live durable subscriber, with and without a comparison of the
// replicas of the same shard. It fails if the median ratio of the p99 latencies exceeds o.bound.
func comparisonCost(t testing.TB, o options) error {
	const policy = "policies:\n  - {pattern: replay.#, default-max-messages: 10000000, default-max-bytes: 10GiB}\n"
	nodes := cluster.Start(t, cluster.Options{OnDisk: true, Config: policy}).Nodes
	api, ctx := nodes[0].API(), context.Background()
	if _, err := api.CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: "old", Address: "replay.old"}); err != nil {
		return err
	}
	if err := fill(nodes, "replay.old", 1024, o.backlog); err != nil {
		return err
	}
	if s, err := api.Subscription(ctx, admin.SubscriptionRef{Name: "old"}); err != nil || s.Messages != uint64(o.backlog) {
		return fmt.Errorf("the backlog has %d of %d messages (error: %v)", s.Messages, o.backlog, err)
	}
	var alone, beside, ratios, lengths []float64
	for range alternations {
		without, err := probeLive(nodes, func() error { time.Sleep(o.length); return nil })
		if err != nil {
			return err
		}
		start := time.Now()
		with, err := probeLive(nodes, func() error { return compareReplicas(ctx, api) })
		if err != nil {
			return err
		}
		before, after := float64(bench.Percentile(without, 99)), float64(bench.Percentile(with, 99))
		alone, beside, ratios = append(alone, before), append(beside, after), append(ratios, after/before)
		lengths = append(lengths, time.Since(start).Seconds())
	}
	times := median(ratios)
	fmt.Printf("live p99: %v alone, %v during a comparison of %d MiB, which takes %.1f s: %.2f times (medians of %d)\n",
		bench.Short(time.Duration(median(alone))), bench.Short(time.Duration(median(beside))), o.backlog>>10, median(lengths), times, alternations)
	if o.bound > 0 && times > o.bound {
		return fmt.Errorf("during a comparison the p99 latency is %.2f times the baseline, more than %.2f", times, o.bound)
	}
	return nil
}

// compareReplicas starts a comparison, and waits for its verdict.
func compareReplicas(ctx context.Context, api *admin.Client) error {
	change, err := api.ChangeMembers(ctx, admin.ChangeMembersRequest{Compare: true})
	for err == nil {
		time.Sleep(100 * time.Millisecond)
		var view admin.Cluster
		view, err = api.Cluster(ctx)
		isComparing := slices.ContainsFunc(view.Groups, func(g admin.Group) bool {
			return slices.ContainsFunc(g.Replicas, func(r admin.Replica) bool { return r.Comparing })
		})
		if view.Version >= change.Version && !isComparing {
			break
		}
	}
	return err
}
