package main

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// overflowRow describes the neighbor: the other subscription on the topic of the subscriber that overflowCost measures.
type overflowRow struct {
	name      string
	overflows bool
	consumes  bool // slowly, so that acknowledgements split its drops into many runs
}

// overflowCost measures a subscriber beside a subscription that overflows all the time. It fails if the rate is below
// o.bound times that of a cluster that keeps no dropped messages, or that runs the binary o.baseline.
func overflowCost(t testing.TB, o options) error {
	keeping := startBalanced(t)
	baseline := startBaseline(t, o.baseline)
	fmt.Printf("%-10s %12s %12s %8s   %s\n", "NEIGHBOR", "BASELINE/S", "KEEPING/S", "RATIO", "EACH RATIO")
	var errs []error
	for _, row := range []overflowRow{{name: "none"}, {name: "detached", overflows: true}, {name: "slow", overflows: true, consumes: true}} {
		if !strings.Contains(row.name, o.run) {
			continue
		}
		if err := row.compare(t, baseline[0], keeping[0], o); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", row.name, err))
		}
	}
	fmt.Println("\nMessages have 1 KiB. The neighbor has a max-messages of 1,000, and the slow one takes a message every millisecond.")
	return errors.Join(errs...)
}

// startBaseline is like startBalanced, with another binary or else with keep-dropped off.
func startBaseline(t testing.TB, binary string) []*cluster.Node {
	config := highLimits
	if binary == "" {
		config += "    default-keep-dropped: off\n" // continues the last rule
	}
	c := cluster.Start(t, cluster.Options{OnDisk: true, Config: config, Stopped: true})
	for _, n := range c.Nodes {
		if binary != "" {
			n.SetBinary(binary)
		}
		n.Start()
	}
	c.WaitReady(time.Minute)
	c.WaitBalanced(time.Minute)
	return c.Nodes
}

// compare lets the clusters take turns. The neighbor lasts for all turns, so that it reaches its keep-dropped-bytes.
func (row overflowRow) compare(t testing.TB, baseline, keeping *cluster.Node, o options) error {
	topic := newTopic()
	nodes := []*cluster.Node{baseline, keeping}
	if row.overflows {
		for _, n := range nodes {
			if _, err := makeSubscription(n, topic+"-neighbor", topic, model.Limits{MaxMessages: 1000}); err != nil {
				return err
			}
		}
	}
	var rates [2][]float64
	var ratios []float64
	for turn := range alternations {
		for i, n := range nodes {
			r, err := row.measure(n, topic, o.length)
			if err != nil {
				return err
			}
			rates[i] = append(rates[i], r.rate())
		}
		ratios = append(ratios, rates[1][turn]/rates[0][turn])
	}
	ratio := median(ratios)
	fmt.Printf("%-10s %12.0f %12.0f %8.2f   %.2f\n", row.name, median(rates[0]), median(rates[1]), ratio, ratios)
	if ratio < o.bound {
		return fmt.Errorf("the rate is %.2f of the baseline's; it must be at least %.2f", ratio, o.bound)
	}
	if !row.overflows {
		return nil
	}
	s, err := keeping.API().Subscription(t.Context(), admin.SubscriptionRef{Name: topic + "-neighbor"})
	if err == nil && s.Recoverable.Messages == 0 {
		return fmt.Errorf("the neighbor keeps none of its %d drops, so the rate means nothing; check the free disk space", s.Dropped)
	}
	return err
}

// measure publishes for a time. The result ends when the ordinary subscriber has every message.
func (row overflowRow) measure(n *cluster.Node, topic string, length time.Duration) (result, error) {
	if row.consumes {
		link := subscription(topic, topic+"-neighbor")
		link.Properties["posthouse:max-messages"] = int64(1000)
		slow := &subscriber{pause: time.Millisecond}
		if err := slow.attach(n.AMQP, 10, link); err != nil {
			return result{}, err
		}
		defer slow.Close()
	}
	ordinary, err := newSubscriber(n.AMQP, topic, topic, 5000)
	if err != nil {
		return result{}, err
	}
	defer ordinary.Close()
	next := messages(1024)
	start := time.Now()
	r, err := publishFor(length, n.AMQP, topic, next)
	if err != nil {
		return r, err
	}
	err = ordinary.await(r.messages, time.Minute)
	r.took = time.Since(start)
	return r, err
}
