package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const siteRoundTrip = 100 * time.Millisecond

// siteRate measures how fast a forwarding rule with the default settings empties a backlog of one address.
func siteRate(t testing.TB, o options) error {
	fmt.Printf("%-12s %12s\n", "ROW", "MESSAGES/S")
	var errs []error
	for _, size := range []string{"128B", "1KiB"} {
		for _, direction := range []string{"to", "from"} {
			name := direction + " " + size
			if !strings.Contains(name, o.run) {
				continue
			}
			rate := measureSite(t, direction, size, o.waiting/2)
			fmt.Printf("%-12s %12.0f\n", name, rate)
			if rate < o.bound {
				errs = append(errs, fmt.Errorf("%s: %.0f messages/s; the limit is %.0f", name, rate, o.bound))
			}
		}
	}
	return errors.Join(errs...)
}

// measureSite returns the rate in messages per second. direction is "to" or "from" the hub.
func measureSite(t testing.TB, direction, size string, messages int) float64 {
	site := cluster.Start(t, cluster.Options{Nodes: 1, OnDisk: true}).Nodes[0]
	defer site.Kill()
	hub := cluster.Start(t, cluster.Options{Nodes: 1, OnDisk: true}).Nodes[0]
	defer hub.Kill()
	source := map[string]*cluster.Node{"to": site, "from": hub}[direction]
	target := map[string]*cluster.Node{"to": hub, "from": site}[direction]
	run := func(n *cluster.Node, format string, args ...any) {
		if _, err := n.Command(strings.Fields(fmt.Sprintf(format, args...))...); err != nil {
			t.Fatal(err)
		}
	}
	await := func(n int) time.Time {
		cluster.Eventually(t, time.Minute, func() bool {
			s, _ := target.API().Subscription(context.Background(), admin.SubscriptionRef{Name: "all"})
			return s.Messages >= uint64(n)
		}, func() string { return fmt.Sprint(n, " forwarded messages") })
		return time.Now()
	}

	uplink := cluster.NewProxy(t, hub.AMQP)
	run(target, "subscription create all tele.#")
	const forwarding = `
brokers: [{name: hub, site: bench, urls: ["amqp://%s"]}]
broker-rules: [{name: tele, broker: hub, forward: true, mode: %s, address: "tele.#"}]`
	mode := map[string]string{"to": "out", "from": "in"}[direction]
	if _, err := site.Apply(fmt.Sprintf(forwarding, uplink.Address(), mode)); err != nil {
		t.Fatal(err)
	}
	// A backlog at the hub exists only from the rule's first connection on.
	cluster.Eventually(t, time.Minute, func() bool {
		backlogs, _ := source.API().Subscriptions(context.Background(), admin.ListSubscriptionsRequest{})
		return len(backlogs) > 0
	}, func() string { return "the rule's backlog" })
	uplink.Disconnect()
	run(source, "pub tele.pump --size %s -n %d", size, messages)
	uplink.Heal()
	uplink.Delay(siteRoundTrip/2, 0)
	// The first messages have been under way for a round trip when they are seen.
	start := await(1).Add(-siteRoundTrip)
	return float64(messages) / await(messages).Sub(start).Seconds()
}
