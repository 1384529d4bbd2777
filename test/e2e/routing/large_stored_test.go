//go:build e2e

package routing

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// storedSize returns the size of stored large messages, which every node writes more than once.
func storedSize() int64 {
	if *largeMiB >= 200 {
		return *largeMiB << 20
	}
	return min(*largeMiB, 24) << 20
}

// fromSubscription makes a link attach to an existing durable subscription.
func fromSubscription(name string) func(*amqp.Attach) {
	return func(a *amqp.Attach) {
		a.Source.Durable, a.Source.ExpiryPolicy = amqp.DurabilityUnsettledState, amqp.ExpireNever
		a.Properties = map[amqp.Symbol]any{plainamqp.PropSubscription: name}
	}
}

// consumeLarge starts receiving a large message from a subscription, and returns its progress in bytes.
func consumeLarge(s *actor.Scenario, wg *sync.WaitGroup, n *cluster.Node, name string, f largeMessage, rate int64) *atomic.Int64 {
	seen := &atomic.Int64{}
	wg.Go(func() {
		w, err := attachWire(n, amqp.RoleReceiver, name, 32, fromSubscription(name))
		if err != nil {
			s.T.Errorf("%s at node %s: %v", name, n.Name, err)
			return
		}
		defer w.nc.Close()
		if err := w.receive(f, rate, seen); err != nil {
			s.T.Errorf("%s at node %s: %v after %d bytes", name, n.Name, err, seen.Load())
		}
	})
	return seen
}

// Large messages are stored without memory growth: first one, and then four at once, with a local, a slow and a late
// receiver, and one aborted. Their disk space is reclaimed afterwards.
func TestG07LargeMessagesAreStored(t *testing.T) {
	testenv.SoakOnly(t)
	s := beginWithLittleGarbage(t)
	size := storedSize()
	rate := size / 5
	if *largeMiB >= 200 {
		rate = 1 << 20
	}
	nodes := s.Cluster.Nodes
	// Concurrent messages share log segments. When one is deleted, the parts of the others may move to the state
	// database and fill its cache and memtables. Their size is fixed before any message exists. At full size the
	// allowance, apart from the windows, is less than half of one of the four messages. So memory that follows their size fails the test.
	cache, ok := nodes[0].Metric("posthouse_storage_memory_budget_bytes")
	limit := maxMemoryGrowth + int64(cache)
	if !ok || (*largeMiB >= 200 && limit >= size/2) {
		t.Fatalf("the storage's memory budget is missing or too large: %.0f bytes", cache)
	}
	before := memory(nodes)
	peaks := watchMemory(nodes)
	storeLarge(s, map[string]largeMessage{"single": {size}}, rate)
	checkGrowth(s, before, peaks(), maxMemoryGrowth+oneWindow)
	peaks = watchMemory(nodes)
	storeLarge(s, map[string]largeMessage{"near": {size}, "slow": {size - 1}, "later": {size - 2}, "aborted": {size - 3}}, rate)
	checkGrowth(s, before, peaks(), limit+allWindows*115/100) // GOGC allows 15% of garbage
	s.End()
}

// storeLarge publishes the messages concurrently at the first node, and consumes each as its name says.
func storeLarge(s *actor.Scenario, messages map[string]largeMessage, rate int64) {
	nodes := s.Cluster.Nodes
	for x := range messages {
		s.Create(nodes[0], s.Name(x), s.Name(x), model.Limits{MaxBytes: 4 << 30})
	}
	disk := nodes[1].DiskUsage("state")
	var sent, received sync.WaitGroup
	// The node reads the first 16 MiB of each message ahead, which TestG07LargeMessagesStream allows for. Here each message
	// starts when the previous one is past that point, so that the bound on memory can stay low.
	const pastReadAhead = 24 << 20
	for x, f := range messages {
		w, err := attachWire(nodes[0], amqp.RoleSender, s.Name(x), 0)
		if err != nil {
			s.T.Fatal(err)
		}
		s.T.Cleanup(func() { w.nc.Close() })
		end, want := f.size, amqp.DeliveryState(amqp.Accepted{})
		if x == "aborted" {
			end, want = f.size/10*9, nil
		}
		streaming, markStreaming := context.WithCancel(s.T.Context())
		sent.Go(func() {
			defer markStreaming() // also after a failure, or a message that is shorter
			state, err := w.publish(f, pastReadAhead, end, func() error {
				markStreaming()
				return nil
			})
			if err != nil || state != want {
				s.T.Errorf("%s: got outcome %v, %v", s.Name(x), state, err)
				return
			}
			switch x { // while the others are still being sent
			case "near":
				consumeLarge(s, &received, nodes[0], s.Name(x), f, 0)
			case "slow":
				consumeLarge(s, &received, nodes[1], s.Name(x), f, rate)
			}
		})
		<-streaming.Done()
	}
	sent.Wait()
	s.Step("all are sent; the state of node %s has grown by %d MiB", nodes[1].Name, (nodes[1].DiskUsage("state")-disk)>>20)
	for _, x := range []string{"single", "later"} {
		if f, ok := messages[x]; ok {
			consumeLarge(s, &received, nodes[2], s.Name(x), f, 0)
		}
	}
	received.Wait()
	s.Step("all are received")
	for x := range messages {
		s.Eventually(func() bool { return s.MustShow(nodes[0], s.Name(x)).Messages == 0 }, func() string { return x + " has a backlog" })
	}
	s.Eventually(func() bool { return nodes[1].DiskUsage("state")-disk < maxStateGrowth }, func() string { return "acknowledged or aborted messages remain on disk" })
}

// maxStateGrowth is how much a node's state may have grown once the backlog is gone.
const maxStateGrowth = 64 << 20

// The shard's leader dies in the middle of a large publish, and again in the middle of its delivery. The message
// arrives once and intact.
func TestG04LargeMessageSurvivesTheLeadersDeath(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	f, name := largeMessage{storedSize()}, s.Name("films")
	s.Create(s.Cluster.Nodes[0], name, name, model.Limits{MaxBytes: 4 << 30})
	die := func(client *cluster.Node) error {
		leader := s.LeaderOf(name)
		if leader == client {
			s.Step("node %s has become the leader and serves the client, so it is not killed", leader.Name)
			return nil
		}
		s.Step("restart the leader, node %s", leader.Name)
		leader.Kill()
		leader.Restart()
		return nil
	}
	client := s.Cluster.Others(s.LeaderOf(name))[0]
	w, err := attachWire(client, amqp.RoleSender, name, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer w.nc.Close()
	if state, err := w.publish(f, f.size/2, f.size, func() error { return die(client) }); err != nil || state != (amqp.Accepted{}) {
		t.Fatalf("got outcome %v, %v", state, err)
	}
	s.Cluster.WaitReady(actor.Timeout)
	if b := s.MustShow(s.Cluster.Nodes[0], name); b.Messages != 1 {
		t.Errorf("%d messages are stored", b.Messages)
	}
	s.Step("a receiver disconnects in the middle, and the next one gets the whole message")
	gone, err := attachWire(s.Cluster.Nodes[0], amqp.RoleReceiver, name, 4, fromSubscription(name))
	if err != nil {
		t.Fatal(err)
	}
	if _, _, err := endpointtest.Next[*amqp.Transfer](gone.FrameConn); err != nil {
		t.Fatal(err)
	}
	gone.nc.Close()
	var received sync.WaitGroup
	client = s.Cluster.Others(s.LeaderOf(name))[0]
	seen := consumeLarge(s, &received, client, name, f, f.size/4)
	if err := awaitProgress([]*atomic.Int64{seen}, f.size/4, actor.Timeout); err != nil {
		t.Fatal(err)
	}
	_ = die(client)
	received.Wait()
	s.Cluster.WaitReady(actor.Timeout)
	s.Eventually(func() bool { return s.MustShow(s.Cluster.Nodes[0], name).Messages == 0 }, func() string { return "the message is still stored" })
	s.End()
}
