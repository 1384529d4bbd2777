package main

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

const (
	// devicesPerGateway share a connection, so that the benchmark needs few file descriptors.
	devicesPerGateway = 100
	// maxIdleRatio bounds the CPU time of a cluster with idle devices, as a multiple of the time with a tenth of the devices.
	// Periodic work for each subscription moves that ratio towards 10. An empty cluster would be a poor baseline, because on
	// some virtual machines every wake-up costs several times less in a process with very little memory.
	maxIdleRatio = 2
)

// devices attaches many durable subscriptions, each to an address of its own, and all in one shard. It measures what they
// cost while idle, and then kills the shard's leader. It fails if the idle CPU time exceeds maxIdleRatio, or if the median
// pause exceeds o.bound seconds.
func devices(t testing.TB, o options) error {
	c := cluster.Start(t, cluster.Options{OnDisk: true, Config: fleetMemory})
	c.WaitBalanced(time.Minute)

	gateways := make([]*subscriber, o.devices/devicesPerGateway)
	defer abortAll(gateways)
	tenth := gateways[:max(1, len(gateways)/10)]
	if err := connectGateways(c.Nodes, tenth); err != nil {
		return err
	}
	baseline := idleLoad(c.Nodes, o.length)
	baselineDevices := len(tenth) * devicesPerGateway

	start, cpu := time.Now(), cpuTime(c.Nodes)
	if err := connectGateways(c.Nodes, gateways); err != nil {
		return err
	}
	fmt.Printf("%d more subscriptions in %v, with %v of the nodes' CPU\n",
		o.devices-baselineDevices, bench.Short(time.Since(start)), cpuTime(c.Nodes)-cpu)
	idle := idleLoad(c.Nodes, o.length)
	fmt.Printf("three idle nodes use %.1f%% of a core with %d subscriptions, and %.1f%% with %d\n",
		100*idle, o.devices, 100*baseline, baselineDevices)
	errs := []error{checkPeaks(c.Nodes, 4096)}
	if o.bound > 0 && idle > maxIdleRatio*baseline {
		errs = append(errs, fmt.Errorf("%d idle subscriptions take %.1f times the CPU time of %d; the limit is %d",
			o.devices, idle/baseline, baselineDevices, maxIdleRatio))
	}

	var pauses []time.Duration
	for round := range min(o.failovers, 5) {
		c.WaitBalanced(2 * time.Minute)
		s, err := oneFailover(c, fmt.Sprint("devices.probe-", round))
		if err == nil {
			err = connectGateways(c.Nodes, gateways)
		}
		if err != nil {
			return fmt.Errorf("round %d: %w", round+1, err)
		}
		fmt.Printf("round %d: nothing accepted for %v, nothing delivered for %v, elections: %d\n",
			round+1, bench.Short(s.publishing), bench.Short(s.delivery), s.elections)
		pauses = append(pauses, max(s.publishing, s.delivery))
	}
	errs = append(errs, checkPauses("service", pauses, time.Duration(o.bound*float64(time.Second))))
	errs = append(errs, reachDevices(c.Nodes[0], gateways), checkPeaks(c.Nodes, 4096))
	return errors.Join(errs...)
}

func deviceAddress(gateway, device int) string {
	return fmt.Sprintf("devices.%d.%d.commands", gateway, device)
}

// connectGateways connects the gateways that are nil or have lost their node.
func connectGateways(nodes []*cluster.Node, gateways []*subscriber) error {
	return concurrently(len(gateways), func(g int) error {
		if gateways[g] != nil && gateways[g].lost.Load() == nil {
			return nil
		}
		links := make([]amqp.Attach, devicesPerGateway)
		for i := range links {
			links[i] = subscription(deviceAddress(g, i), fmt.Sprintf("device-%d-%d", g, i))
		}
		gateways[g] = &subscriber{}
		return gateways[g].attach(nodes[g%len(nodes)].AMQP, 10, links...)
	})
}

// reachDevices checks that one device of each gateway still gets a message.
func reachDevices(n *cluster.Node, gateways []*subscriber) error {
	return concurrently(len(gateways), func(g int) error {
		p, err := newPublisher(n.AMQP, deviceAddress(g, g%devicesPerGateway), 1)
		if err != nil {
			return err
		}
		defer p.Close()
		if err := p.publishSync(messages(128)()); err != nil {
			return err
		}
		return gateways[g].await(1, time.Minute)
	})
}

// idleLoad returns the cores that the nodes use together. The median leaves out garbage collections and the end of earlier work.
func idleLoad(nodes []*cluster.Node, length time.Duration) float64 {
	loads := make([]float64, 9)
	for i := range loads {
		before := cpuTime(nodes)
		time.Sleep(length)
		loads[i] = float64(cpuTime(nodes)-before) / float64(length)
	}
	return median(loads)
}
