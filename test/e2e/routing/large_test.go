//go:build e2e

package routing

import (
	"errors"
	"flag"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

var largeMiB = flag.Int64("large", 40, "MiB of each large message; at most 200")

// maxMemoryGrowth is how much a node's memory may grow while it carries large messages.
const maxMemoryGrowth = 64 << 20

// Publishers may also fill their session windows. Together, those have a quarter of the 354 MiB of message memory that the nodes of
// these tests have, and one alone has half of that (router/DESIGN.md, "Internal bounds").
const (
	allWindows = 88 << 20
	oneWindow  = allWindows / 2
)

// beginWithLittleGarbage starts a cluster for a test that measures memory. With the usual GOGC of 50, garbage alone could use up
// the allowance for overhead, and the result would depend on when the collector runs.
func beginWithLittleGarbage(t *testing.T) *actor.Scenario {
	littleGarbage := options
	littleGarbage.Env = maps.Clone(options.Env)
	littleGarbage.Env["GOGC"] = "15"
	return actor.Begin(t, cluster.Start(t, littleGarbage))
}

// Four large messages stream at once: to all nodes, to a slow receiver, aborted partway, and to no receiver. Delivery
// starts before the publish ends, and memory does not grow with the size.
func TestG07LargeMessagesStream(t *testing.T) {
	s := beginWithLittleGarbage(t)
	nodes := s.Cluster.Nodes
	size := *largeMiB << 20
	rate := int64(8 << 20)
	if *largeMiB >= 200 {
		rate = 1 << 20
	}
	before := memory(nodes)
	peaks := watchMemory(nodes)

	var wg sync.WaitGroup
	receive := func(n *cluster.Node, address string, f largeMessage, rate int64, want error) *atomic.Int64 {
		w, err := attachWire(n, amqp.RoleReceiver, address, 32)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { w.nc.Close() })
		seen := &atomic.Int64{}
		wg.Go(func() {
			start := time.Now()
			if err := w.receive(f, rate, seen); !errors.Is(err, want) {
				t.Errorf("%s at node %s: %v after %d bytes", address, n.Name, err, seen.Load())
			}
			t.Logf("%s at node %s: %d MiB in %v", address, n.Name, seen.Load()>>20, time.Since(start).Round(time.Millisecond))
		})
		return seen
	}
	publish := func(address string, f largeMessage, end int64, want amqp.DeliveryState, seen ...*atomic.Int64) {
		w, err := attachWire(nodes[0], amqp.RoleSender, address, 0)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { w.nc.Close() })
		s.Eventually(func() bool {
			if _, err := w.publish(probe, -1, probe.size, nil); err != nil {
				t.Fatal(err)
			}
			return awaitProgress(seen, probe.size, 100*time.Millisecond) == nil
		}, func() string { return "not all receivers of " + address + " are reached" })
		wg.Go(func() {
			state, err := w.publish(f, f.size/2, end, func() error { return awaitProgress(seen, f.size/4, actor.Timeout) })
			if err != nil || state != want {
				t.Errorf("%s is answered %v, %v", address, state, err)
			}
		})
	}
	all, slow, aborted, unrouted := s.Name("all"), s.Name("slow"), s.Name("aborted"), s.Name("nobody")
	messages := []largeMessage{{size}, {size - 1}, {size - 2}, {size - 3}}
	var seen [3][]*atomic.Int64
	for _, n := range nodes {
		seen[0] = append(seen[0], receive(n, all, messages[0], 0, nil))
	}
	seen[1] = []*atomic.Int64{receive(nodes[1], slow, messages[1], rate, nil), receive(nodes[0], slow, messages[1], 0, nil)}
	seen[2] = []*atomic.Int64{receive(nodes[2], aborted, messages[2], 0, errAborted)}
	publish(all, messages[0], size, amqp.Accepted{}, seen[0]...)
	publish(slow, messages[1], size-1, amqp.Accepted{}, seen[1]...)
	publish(aborted, messages[2], size/10*9, nil, seen[2]...)
	publish(unrouted, messages[3], size-3, amqp.Accepted{})
	wg.Wait()

	s.Step("an oversized message")
	w, err := attachWire(nodes[0], amqp.RoleSender, s.Name("toolarge"), 0)
	if err != nil {
		t.Fatal(err)
	}
	defer w.nc.Close()
	f := largeMessage{1 << 30}
	_, err = w.publish(f, -1, f.size, nil)
	var amqpErr *amqp.Error
	if !errors.As(err, &amqpErr) || amqpErr.Condition != amqp.ErrCondMessageSizeExceeded {
		t.Errorf("got %v, want message-size-exceeded", err)
	}
	// The publishers' node reads the first 16 MiB of each message ahead (G15). At full size, all four would be 800 MiB.
	const readAhead, overhead = 16 << 20, 32 << 20
	checkGrowth(s, before, peaks(), int64(len(messages))*readAhead+allWindows+overhead)
	s.End()
}

// memory returns the nodes' resident memory.
func memory(nodes []*cluster.Node) []int64 {
	have := make([]int64, len(nodes))
	for i, n := range nodes {
		have[i] = n.RSS()
	}
	return have
}

// watchMemory samples the nodes' memory until end is called, which returns the peaks.
func watchMemory(nodes []*cluster.Node) (end func() []int64) {
	stop, peaks := make(chan struct{}), make(chan []int64)
	go func() {
		peak := make([]int64, len(nodes))
		for {
			for i, n := range nodes {
				peak[i] = max(peak[i], n.RSS())
			}
			select {
			case <-stop:
				peaks <- peak
				return
			case <-time.After(10 * time.Millisecond):
			}
		}
	}()
	return func() []int64 {
		close(stop)
		return <-peaks
	}
}

// checkGrowth fails the test if any node's peak exceeds its earlier memory by more than limit.
func checkGrowth(s *actor.Scenario, before, peak []int64, limit int64) {
	s.T.Helper()
	for i, n := range s.Cluster.Nodes {
		growth := peak[i] - before[i]
		s.Step("node %s grew from %d to %d MiB", n.Name, before[i]>>20, peak[i]>>20)
		if before[i] == 0 || peak[i] == 0 || growth > limit {
			s.T.Errorf("node %s grew by %d MiB", n.Name, growth>>20)
		}
	}
}

// awaitProgress waits until every receiver has n bytes.
func awaitProgress(seen []*atomic.Int64, n int64, timeout time.Duration) error {
	for deadline := time.Now().Add(timeout); ; time.Sleep(time.Millisecond) {
		least := n
		for _, x := range seen {
			least = min(least, x.Load())
		}
		switch {
		case least >= n:
			return nil
		case time.Now().After(deadline):
			return fmt.Errorf("only %d bytes were delivered while the publisher waited", least)
		}
	}
}
