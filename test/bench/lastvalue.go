package main

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	updatesPerKey = 10
	dashboardName = "dashboard" // of the subscription and its topic
)

// lastValueCost updates many keys while their subscriber is away, in a cluster without last-value and in one with it. It
// fails if the median ratio of the second publish rate to the first is below o.bound. A single pair of clusters is not enough,
// because the ratio of one pair has ranged from 0.27 to 0.46 with the same build.
func lastValueCost(t testing.TB, o options) error {
	fmt.Printf("%-10s %10s %9s %9s %9s %15s %9s\n", "LAST-VALUE", "PUBLISH/S", "BACKLOG", "HEAP MIB", "DISK MIB", "FIRST DELIVERY", "CATCH-UP")
	var ratios []float64
	for range o.keyRounds {
		off, err := measureKeys(t, o, model.Off, o.keys*(1+updatesPerKey))
		if err != nil {
			return err
		}
		on, err := measureKeys(t, o, model.On, o.keys)
		if err != nil {
			return err
		}
		ratios = append(ratios, on/off)
	}
	fmt.Printf("\n%d keys get a value of 1 KiB, and then %d times as many random updates. Heap and disk are the leader's.\n",
		o.keys, updatesPerKey)
	fmt.Println("The leader is then killed. Both times count from the election of the next one, so they include loading the keys.")
	ratio := median(ratios)
	fmt.Printf("The median ratio of the publish rates is %.2f.\n", ratio)
	if ratio < o.bound {
		return fmt.Errorf("the rate is %.2f of that without last-value; it must be at least %.2f", ratio, o.bound)
	}
	return nil
}

// measureKeys prints one row, and returns its publish rate. The backlog must have exactly want messages.
func measureKeys(t testing.TB, o options, lastValue uint64, want int) (rate float64, err error) {
	c := cluster.Start(t, cluster.Options{OnDisk: true, Config: highLimits})
	for _, n := range c.Nodes {
		defer n.Kill() // before the next row is measured
	}
	c.WaitBalanced(time.Minute)
	s, err := makeSubscription(c.Nodes[0], dashboardName, dashboardName, model.Limits{LastValue: lastValue})
	if err != nil {
		return 0, err
	}
	leader := c.Leader(s.Shard, time.Minute)
	published, err := publishKeys(leader, o.keys)
	if err != nil {
		return 0, err
	}
	time.Sleep(5 * o.length) // for the trimmer and the collector
	if s, err = leader.API().Subscription(t.Context(), admin.SubscriptionRef{Name: dashboardName}); err != nil {
		return 0, err
	}
	if s.Messages != uint64(want) {
		return 0, fmt.Errorf("the backlog has %d messages, want %d", s.Messages, want)
	}
	heap, disk := leader.Heap(), leader.DiskUsage("log")+leader.DiskUsage("state")

	leader.Kill()
	first, all, err := timeCatchUp(c.Leader(s.Shard, time.Minute), want)
	if err != nil {
		return 0, err
	}
	fmt.Printf("%-10s %10.0f %9d %9d %9d %15v %9v\n",
		model.Switch.Format(lastValue), published.rate(), s.Messages, heap>>20, disk>>20, bench.Short(first), bench.Short(all))
	return published.rate(), nil
}

// publishKeys publishes each key once, and then random ones, which scatters the remaining messages over the disk.
func publishKeys(n *cluster.Node, keys int) (result, error) {
	p, err := newPublisher(n.AMQP, dashboardName, 1000)
	if err != nil {
		return result{}, err
	}
	defer p.Close()
	body := messages(1024)
	total := keys * (1 + updatesPerKey)
	start := time.Now()
	for key := range total {
		if key >= keys {
			key = rand.IntN(keys)
		}
		m := amqp.Message{ApplicationProperties: amqp.Map{{Key: "last_value_key", Value: fmt.Sprint("device-", key)}}, Data: [][]byte{body()}}
		if err := p.publish(m.Append(nil)); err != nil {
			return result{}, err
		}
	}
	err = p.flush()
	return result{messages: total, took: time.Since(start)}, err
}

// timeCatchUp returns how long the subscriber takes to get its first message, and its whole backlog.
func timeCatchUp(n *cluster.Node, backlog int) (first, all time.Duration, err error) {
	start := time.Now()
	sub, err := newSubscriber(n.AMQP, dashboardName, dashboardName, 5000)
	if err != nil {
		return 0, 0, err
	}
	defer sub.Close()
	if err := sub.await(1, time.Minute); err != nil {
		return 0, 0, err
	}
	first = time.Since(start)
	err = sub.await(backlog, 5*time.Minute)
	return first, time.Since(start), err
}
