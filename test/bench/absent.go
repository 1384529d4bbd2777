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

// absentRate is the messages per second that absentCost publishes.
const absentRate = 100

// absentRow is a topic whose subscriptions have no consumer, and one limit.
type absentRow struct {
	limit         string
	subscriptions int
	bound         float64 // as a fraction of options.bound
	boundsBytes   bool    // the bound applies to the bytes written too
}

// absentCost compares what a publish costs while absent subscribers are below a limit, and once they are at that limit. It fails
// if the cost grows by more than the row's bound.
func absentCost(t testing.TB, o options) error {
	nodes := startBalanced(t)
	fmt.Printf("%-13s %14s %13s %9s %6s %12s %9s %6s\n",
		"LIMIT", "SUBSCRIPTIONS", "CPU MS BELOW", "AT LIMIT", "RATIO", "BYTES BELOW", "AT LIMIT", "RATIO")
	var errs []error
	for _, row := range []absentRow{
		{limit: "max-messages", subscriptions: o.many / 10, bound: 1, boundsBytes: true},
		{limit: "max-age", subscriptions: o.many / 10, bound: 0.75},
		{limit: "max-messages", subscriptions: o.many, bound: 1},
	} {
		if name := fmt.Sprint(row.limit, "-", row.subscriptions); strings.Contains(name, o.run) {
			if err := row.compare(t, nodes, o); err != nil {
				errs = append(errs, fmt.Errorf("%s: %w", name, err))
			}
		}
	}
	fmt.Printf("\nThe figures are per message, for all three nodes, at %d messages of 200 B per second.\n", absentRate)
	return errors.Join(errs...)
}

func (row absentRow) compare(t testing.TB, nodes []*cluster.Node, o options) error {
	// The leader applies postponed drops less often if there are more subscriptions, so the measurement has to be longer.
	length := o.length * time.Duration(max(7, row.subscriptions/580))
	count := int(length.Seconds() * absentRate)
	limits := model.Limits{MaxMessages: uint64(count + count/10)}
	if row.limit == "max-age" {
		limits = model.Limits{MaxAgeMS: uint64(max(length+length/10, time.Second).Milliseconds())}
	}
	topic := newTopic()
	err := concurrently(row.subscriptions, func(i int) error {
		_, err := makeSubscription(nodes[i%len(nodes)], fmt.Sprint(topic, "-", i), topic, limits)
		return err
	})
	if err != nil {
		return err
	}
	// The backlogs reach the limit in the second phase, which raises each subscription's alarm once.
	var phases [3]publishCost
	for i := range phases {
		if phases[i], err = publishSteadily(nodes, topic, count); err != nil {
			return err
		}
	}
	below, full := phases[0], phases[2]
	cpu, bytes := full.cpuMillis/below.cpuMillis, full.bytes/below.bytes
	fmt.Printf("%-13s %14d %13.2f %9.2f %6.2f %12.0f %9.0f %6.2f\n",
		row.limit, row.subscriptions, below.cpuMillis, full.cpuMillis, cpu, below.bytes, full.bytes, bytes)
	s, err := nodes[0].API().Subscription(t.Context(), admin.SubscriptionRef{Name: topic + "-0"})
	switch bound := o.bound * row.bound; {
	case err != nil:
		return err
	case s.Causes[row.limit] == 0:
		return errors.New("the subscriptions have not reached the limit")
	case bound > 0 && (cpu > bound || (row.boundsBytes && bytes > bound)):
		return fmt.Errorf("a publish takes %.2f times the processor time and %.2f times the bytes; the limit is %.2f", cpu, bytes, bound)
	}
	return nil
}

// publishCost is what all nodes spend on one message.
type publishCost struct{ cpuMillis, bytes float64 }

// publishSteadily publishes count messages at absentRate.
func publishSteadily(nodes []*cluster.Node, topic string, count int) (publishCost, error) {
	p, err := newPublisher(nodes[0].AMQP, topic, absentRate)
	if err != nil {
		return publishCost{}, err
	}
	defer p.Close()
	cpuTime := func() (sum time.Duration) {
		for _, n := range nodes {
			sum += n.CPUTime()
		}
		return sum
	}
	// Reading the bytes takes a scrape, which must not count as processor time.
	bytesBefore, err := committedBytes(nodes)
	if err != nil {
		return publishCost{}, err
	}
	cpuBefore := cpuTime()
	next, start := messages(200), time.Now()
	for i := range count {
		time.Sleep(time.Until(start.Add(time.Duration(i) * time.Second / absentRate)))
		if err := p.publish(next()); err != nil {
			return publishCost{}, err
		}
	}
	if err := p.flush(); err != nil {
		return publishCost{}, err
	}
	cpu := cpuTime() - cpuBefore
	bytes, err := committedBytes(nodes)
	return publishCost{cpu.Seconds() * 1000 / float64(count), (bytes - bytesBefore) / float64(count)}, err
}
