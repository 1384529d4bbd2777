package routing

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
)

var largeMiB = flag.Int64("large", 40, "MiB of each large message; at most 200")

// growthMost is how much a node may grow for large messages.
const growthMost = 64 << 20

// Four large messages at once, published at one node and received at others: one to all nodes, one by a slow receiver, one that is aborted when most of it
// is out, one to nobody. The first bytes are out before the last are in, and no node grows by what they have.
func TestG07LargeMessagesStream(t *testing.T) {
	s := begin(t)
	nodes := s.Cluster.Nodes
	size := *largeMiB << 20
	rate := int64(8 << 20)
	if *largeMiB >= 200 {
		rate = 1 << 20
	}
	before := memory(nodes)
	most := watchMemory(nodes)

	var wg sync.WaitGroup
	receive := func(n *proc.Node, address string, f film, rate int64, want error) *atomic.Int64 {
		w, err := attachWire(n, amqp.RoleReceiver, address, 32)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { w.nc.Close() })
		seen := &atomic.Int64{}
		wg.Go(func() {
			began := time.Now()
			if err := w.watch(f, rate, seen); !errors.Is(err, want) {
				t.Errorf("%s at node %s: %v after %d bytes", address, n.Name, err, seen.Load())
			}
			t.Logf("%s at node %s: %d MiB in %v", address, n.Name, seen.Load()>>20, time.Since(began).Round(time.Millisecond))
		})
		return seen
	}
	publish := func(address string, f film, end int64, want amqp.DeliveryState, seen ...*atomic.Int64) {
		w, err := attachWire(nodes[0], amqp.RoleSender, address, 0)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { w.nc.Close() })
		s.Eventually(func() bool {
			if _, err := w.shoot(probe, -1, probe.size, nil); err != nil {
				t.Fatal(err)
			}
			return goesOut(seen, probe.size, 100*time.Millisecond) == nil
		}, func() string { return "not all receivers of " + address + " are reached" })
		wg.Go(func() {
			state, err := w.shoot(f, f.size/2, end, func() error { return goesOut(seen, f.size/4, actor.Timeout) })
			if err != nil || state != want {
				t.Errorf("%s is answered %v, %v", address, state, err)
			}
		})
	}
	all, slow, aborted, nobody := s.Name("all"), s.Name("slow"), s.Name("aborted"), s.Name("nobody")
	films := []film{{size}, {size - 1}, {size - 2}, {size - 3}}
	var seen [3][]*atomic.Int64
	for _, n := range nodes {
		seen[0] = append(seen[0], receive(n, all, films[0], 0, nil))
	}
	seen[1] = []*atomic.Int64{receive(nodes[1], slow, films[1], rate, nil), receive(nodes[0], slow, films[1], 0, nil)}
	seen[2] = []*atomic.Int64{receive(nodes[2], aborted, films[2], 0, io.ErrUnexpectedEOF)}
	publish(all, films[0], size, amqp.Accepted{}, seen[0]...)
	publish(slow, films[1], size-1, amqp.Accepted{}, seen[1]...)
	publish(aborted, films[2], size/10*9, nil, seen[2]...)
	publish(nobody, films[3], size-3, amqp.Accepted{})
	wg.Wait()

	s.Step("one that is too large")
	w, err := attachWire(nodes[0], amqp.RoleSender, s.Name("toolarge"), 0)
	if err != nil {
		t.Fatal(err)
	}
	defer w.nc.Close()
	f := film{1 << 30}
	_, err = w.shoot(f, -1, f.size, nil)
	var told *amqp.Error
	if !errors.As(err, &told) || told.Condition != amqp.ErrCondMessageSizeExceeded {
		t.Errorf("it is answered %v", err)
	}
	grew(s, before, most(), growthMost)
	s.End()
}

// memory is what nodes have now.
func memory(nodes []*proc.Node) []int64 {
	have := make([]int64, len(nodes))
	for i, n := range nodes {
		have[i] = n.RSS()
	}
	return have
}

// watchMemory notes the most memory that nodes have, until it is asked for.
func watchMemory(nodes []*proc.Node) (end func() []int64) {
	stop, peaks := make(chan struct{}), make(chan []int64)
	go func() {
		most := make([]int64, len(nodes))
		for {
			for i, n := range nodes {
				most[i] = max(most[i], n.RSS())
			}
			select {
			case <-stop:
				peaks <- most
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

// grew compares what nodes had with what they had before, and may have more.
func grew(s *actor.Scenario, before, most []int64, more int64) {
	s.T.Helper()
	for i, n := range s.Cluster.Nodes {
		growth := most[i] - before[i]
		s.Step("node %s grew from %d to %d MiB", n.Name, before[i]>>20, most[i]>>20)
		if before[i] == 0 || most[i] == 0 || growth > more {
			s.T.Errorf("node %s grew by %d MiB", n.Name, growth>>20)
		}
	}
}

// goesOut waits until that much has come out everywhere.
func goesOut(seen []*atomic.Int64, n int64, patience time.Duration) error {
	for deadline := time.Now().Add(patience); ; time.Sleep(time.Millisecond) {
		least := n
		for _, x := range seen {
			least = min(least, x.Load())
		}
		switch {
		case least >= n:
			return nil
		case time.Now().After(deadline):
			return fmt.Errorf("only %d bytes are out before half is in", least)
		}
	}
}
