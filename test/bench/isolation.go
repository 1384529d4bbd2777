package main

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// isolation measures a client's latency with and without a misbehaving neighbor on the same node. It fails if the
// median ratio of the p99 latencies exceeds o.bound. The first case only burns a core. That cost is
// not the node's fault, so it raises the bound.
func isolation(t testing.TB, o options) error {
	n := cluster.Start(t, cluster.Options{Nodes: 1, OnDisk: true}).Nodes[0]
	length := o.length / 3
	bound := o.bound
	fmt.Printf("%-44s %10s %10s %10s %8s %12s\n", "BESIDE", "P50", "P99", "P99 ALONE", "P99 TO", "NODE'S RSS")
	var failed []error
	for _, x := range []struct {
		what   string
		behave neighbor
	}{
		{busyCore, burn},
		{"a flood of flows", flood(func(h *hostile) []byte {
			return h.frame(&amqp.Flow{IncomingWindow: 1000, OutgoingWindow: 1000, NextIncomingID: amqp.Some(uint32(0)), Echo: true})
		})},
		{"a flood of dispositions", flood(func(h *hostile) []byte {
			return h.frame(&amqp.Disposition{Role: amqp.RoleReceiver, First: 0, Last: 1 << 30, Settled: true, State: amqp.Accepted{}})
		})},
		{"a flood of sessions", flood(func(*hostile) []byte {
			begin := amqp.AppendFrame(nil, 1, &amqp.Begin{IncomingWindow: 1, OutgoingWindow: 1, HandleMax: 7})
			return amqp.AppendFrame(begin, 1, &amqp.End{})
		})},
		{"a flood of links", flood(func(h *hostile) []byte {
			h.links++
			return slices.Concat(h.frame(&amqp.Attach{Name: fmt.Sprint(h.links), Role: amqp.RoleReceiver, Source: &amqp.Source{Address: "x"}, Target: &amqp.Target{}}),
				h.frame(&amqp.Detach{Closed: true}))
		})},
		{"a flood of empty frames", flood(func(*hostile) []byte { return []byte{0, 0, 0, 8, 2, 0, 0, 0} })},
		{"a subscriber that reads a byte a second", slowSubscriber(func(nc net.Conn) {
			_, _ = nc.Read(make([]byte, 1))
			time.Sleep(time.Second)
		})},
		{"a subscriber that never reads", slowSubscriber(func(net.Conn) { time.Sleep(time.Second) })},
		{"500 silent connections", silent(500)},
		{"5,000 links on one connection", crowded(linksOnOne, 5000)},
		{"2,000 connections with a link each", crowded(oneLinkEach, 2000)},
	} {
		if x.what != busyCore && !strings.Contains(x.what, o.run) {
			continue
		}
		var alone, p50, p99, ratios []float64
		for range alternations {
			without, err := probeBeside(n, noNeighbor, length)
			if err != nil {
				return err
			}
			with, err := probeBeside(n, x.behave, length)
			if err != nil {
				return fmt.Errorf("%s: %w", x.what, err)
			}
			before, after := float64(bench.Percentile(without, 99)), float64(bench.Percentile(with, 99))
			alone, ratios = append(alone, before), append(ratios, after/before)
			p50, p99 = append(p50, float64(bench.Percentile(with, 50))), append(p99, after)
		}
		times := median(ratios)
		fmt.Printf("%-44s %10v %10v %10v %8.2f %8d MiB\n", x.what, bench.Short(time.Duration(median(p50))), bench.Short(time.Duration(median(p99))),
			bench.Short(time.Duration(median(alone))), times, n.RSS()>>20)
		switch {
		case bound == 0:
		case x.what == busyCore:
			bound = max(bound, times)
		case times > bound:
			failed = append(failed, fmt.Errorf("beside %s the p99 latency is %.2f times the baseline, more than %.2f", x.what, times, bound))
		}
	}
	fmt.Printf("\nP99 TO is the ratio to P99 ALONE. All values are medians of %d. The limit is %s.\n", alternations, cmp.Or(strings.TrimPrefix(fmt.Sprintf("%.2f", bound), "0.00"), "nothing"))
	return errors.Join(failed...)
}

const busyCore = "a busy core"

// neighbor generates load until stop is closed. It calls started once it has begun.
type neighbor func(n *cluster.Node, started func(), stop <-chan struct{}) error

func noNeighbor(_ *cluster.Node, started func(), stop <-chan struct{}) error {
	started()
	<-stop
	return nil
}

// probeBeside runs probe while a neighbor is active.
func probeBeside(n *cluster.Node, behave neighbor, length time.Duration) ([]time.Duration, error) {
	begun, stop, ended := make(chan struct{}), make(chan struct{}), make(chan error, 1)
	go func() { ended <- behave(n, func() { close(begun) }, stop) }()
	select {
	case <-begun:
	case err := <-ended:
		return nil, err
	}
	time.Sleep(length / 10)
	took, err := probe(n, length)
	close(stop)
	return took, errors.Join(err, <-ended)
}

// crowded returns a neighbor with many idle connections or links.
func crowded(connect func(*cluster.Node, int) (func(), error), count int) neighbor {
	return func(n *cluster.Node, started func(), stop <-chan struct{}) error {
		leave, err := connect(n, count)
		defer leave()
		if err == nil {
			started()
			<-stop
		}
		return err
	}
}

// probe sends messages one at a time to a subscriber, and returns their latencies.
func probe(n *cluster.Node, length time.Duration) ([]time.Duration, error) {
	sub, err := newSubscriber(n.AMQP, "probe", "", 100)
	if err != nil {
		return nil, err
	}
	defer sub.Close()
	pub, err := newPublisher(n.AMQP, "probe", 1)
	if err != nil {
		return nil, err
	}
	defer pub.Close()
	next := messages(128)
	var took []time.Duration
	for end := time.Now().Add(length); time.Now().Before(end); {
		start := time.Now()
		if err := pub.publishSync(next()); err != nil {
			return nil, err
		}
		took = append(took, time.Since(start))
	}
	return took, nil
}

// hostile is a connection that writes raw frames.
type hostile struct {
	nc    net.Conn
	links int
}

func (h *hostile) frame(p amqp.Performative) []byte { return amqp.AppendFrame(nil, 0, p) }

// dialHostile connects and begins a session.
func dialHostile(n *cluster.Node) (*hostile, error) {
	nc, err := net.DialTimeout("tcp", n.AMQP, 5*time.Second)
	if err != nil {
		return nil, err
	}
	h := &hostile{nc: nc}
	_, err = nc.Write(slices.Concat([]byte("AMQP\x00\x01\x00\x00"), h.frame(&amqp.Open{ContainerID: "hostile-" + nc.LocalAddr().String()}),
		h.frame(&amqp.Begin{IncomingWindow: 1 << 20, OutgoingWindow: 1 << 20, HandleMax: 100})))
	return h, err
}

// flood returns a neighbor that sends frames as fast as possible, and reconnects when it is disconnected.
func flood(of func(*hostile) []byte) neighbor {
	return func(n *cluster.Node, started func(), stop <-chan struct{}) error {
		started()
		for {
			h, err := dialHostile(n)
			if err != nil {
				return err
			}
			go func() {
				for b := make([]byte, 64<<10); ; {
					if _, err := h.nc.Read(b); err != nil {
						return
					}
				}
			}()
			for err == nil {
				select {
				case <-stop:
					return h.nc.Close()
				default:
				}
				var b []byte
				for len(b) < 16<<10 {
					b = append(b, of(h)...)
				}
				_ = h.nc.SetWriteDeadline(time.Now().Add(time.Second))
				_, err = h.nc.Write(b)
			}
			h.nc.Close()
		}
	}
}

// slowSubscriber returns a neighbor with unlimited credit and a busy publisher, which reads with the given function.
func slowSubscriber(read func(net.Conn)) neighbor {
	return func(n *cluster.Node, started func(), stop <-chan struct{}) error {
		h, err := dialHostile(n)
		if err != nil {
			return err
		}
		defer h.nc.Close()
		if _, err := h.nc.Write(slices.Concat(
			h.frame(&amqp.Attach{Name: "slow", Role: amqp.RoleReceiver, Source: &amqp.Source{Address: "slow"}, Target: &amqp.Target{}}),
			h.frame(&amqp.Flow{IncomingWindow: 1 << 30, OutgoingWindow: 1, NextIncomingID: amqp.Some(uint32(0)), Handle: amqp.Some(uint32(0)), DeliveryCount: amqp.Some(uint32(0)), LinkCredit: amqp.Some(uint32(1 << 30))}),
		)); err != nil {
			return err
		}
		pub, err := newPublisher(n.AMQP, "slow", presettled)
		if err != nil {
			return err
		}
		started()
		var wg sync.WaitGroup
		wg.Go(func() {
			for next := messages(1024); pub.publish(next()) == nil; {
				time.Sleep(100 * time.Microsecond) // so that the test measures the slow reader, not a flood
			}
		})
		for {
			select {
			case <-stop:
				pub.Close()
				wg.Wait()
				return nil
			default:
				read(h.nc)
			}
		}
	}
}

// silent returns a neighbor whose connections stop in the middle of the protocol header.
func silent(count int) neighbor {
	return func(n *cluster.Node, started func(), stop <-chan struct{}) error {
		for range count {
			nc, err := net.DialTimeout("tcp", n.AMQP, 5*time.Second)
			if err != nil {
				return err
			}
			defer nc.Close()
			if _, err := nc.Write([]byte("AMQP")); err != nil {
				return err
			}
		}
		started()
		<-stop
		return nil
	}
}

func burn(_ *cluster.Node, started func(), stop <-chan struct{}) error {
	started()
	sum := sha256.Sum256(nil)
	for {
		select {
		case <-stop:
			return nil
		default:
			sum = sha256.Sum256(sum[:])
		}
	}
}
