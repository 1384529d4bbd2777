package sim

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// movingAddress returns an address that is in shard 1, which b leads, and with a namespace-depth of 2 in shard 3, which
// a leads.
func (c *stallCluster) movingAddress() string {
	for i := 0; ; i++ {
		if address := fmt.Sprint(c.topic, ".", i); waypoint.Slot(address)%3+1 == 3 {
			return address
		}
	}
}

// setRule makes r the only rule of the policy, for the addresses that begin with topic.
func (c *stallCluster) setRule(r model.Rule) error {
	r.Pattern = c.topic + ".#"
	policy := admin.PolicyDocument{Rules: []model.Rule{r}}
	return setPolicy(c.t.Context(), c.Node("a").Admin(), policy)
}

// setPolicy replaces the whole policy.
func setPolicy(ctx context.Context, operator *waypoint.Admin, policy admin.PolicyDocument) error {
	result, err := operator.Apply(ctx, new(auth.Permissions), admin.ApplyRequest{Manifest: admin.PolicyManifest(policy), Prune: true})
	return cmp.Or(err, result.Err())
}

func (c *stallCluster) remove(name string) {
	c.t.Helper()
	req := admin.DeleteSubscriptionRequest{Name: name, Now: true}
	if _, err := c.Node("a").Admin().DeleteSubscription(c.t.Context(), req); err != nil {
		c.t.Fatal(err)
	}
}

type resultChan chan store.Result

func (r resultChan) Done(result store.Result) { r <- result }

// Node c cannot reach meta while an address moves to another shard and gets a new subscription there. The old shard
// refuses what c still sends to it.
func TestG02StaleNamespaceDepthIsRefused(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startStallCluster(t)
		address, operator, stale := c.movingAddress(), c.Node("a").Admin(), c.Node("c").Waypoint().Store()
		caller := auth.NewGuard(auth.Config{}).User(auth.Anonymous)
		create := func(namespace string, shard uint32) {
			t.Helper()
			req := admin.CreateSubscriptionRequest{Name: "billing", Address: address}
			s, err := operator.CreateSubscription(t.Context(), caller, req)
			if err != nil || s.Namespace != namespace || s.Shard != shard {
				t.Fatalf("got %+v, %v; want namespace %q in shard %d", s, err, namespace, shard)
			}
			e, err := operator.Explain(t.Context(), admin.ExplainRequest{Address: address})
			if err != nil || e.Namespace != namespace || e.Shard != shard {
				t.Fatalf("explain: got %+v, %v; want namespace %q in shard %d", e, err, namespace, shard)
			}
		}
		publish := func(when string, want store.ResultKind) {
			t.Helper()
			c.Await("c admits the publish", func() bool { return stale.Admit(address).Kind == store.Durable })
			result := make(resultChan, 1)
			stale.Publish(store.Publish{Address: address, Payload: []byte("x"), Receipt: result})
			if got := await(t, "the result", result); got.Kind != want {
				t.Fatalf("%s: got %v (%v), want %v", when, got.Kind, got.Err, want)
			}
		}

		create(c.topic, 1)
		publish("with a lease", store.Committed)
		c.Peers.Partition("a", "c")
		c.Await("c has no lease", func() bool { return stale.PartitionedFor() > 0 })
		publish("without a lease", store.Committed)

		if err := c.setRule(model.Rule{NamespaceDepth: 2}); err == nil || !strings.Contains(err.Error(), address) {
			t.Fatalf("a change under a subscription: got %v", err)
		}
		c.remove("billing")
		if err := c.setRule(model.Rule{NamespaceDepth: 2}); err != nil {
			t.Fatal(err)
		}
		create(address, 3)
		publish("by the old depth", store.Rejected)

		c.Peers.Heal("a", "c")
		c.Await("c has a lease", func() bool { return stale.PartitionedFor() == 0 })
		publish("by the new depth", store.Committed)
		s, err := operator.Subscription(t.Context(), admin.SubscriptionRef{Name: "billing"})
		if err != nil || s.Messages != 1 {
			t.Errorf("got %+v, %v; want one message", s, err)
		}
	})
}

// heldRequest is the first request to stalledShard that contains name. It is not sent until the test releases it.
type heldRequest struct {
	name string

	mu      sync.Mutex
	network waypoint.Network // of node a's latest run
	to      string
	packet  []byte
}

type holdingNetwork struct {
	waypoint.Network
	held *heldRequest
}

// install intercepts the packets of node a, which leads meta.
func (h *heldRequest) install(cfg *waypoint.Config) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if cfg.Network.Node() == "a" {
		h.network, cfg.Network = cfg.Network, holdingNetwork{cfg.Network, h}
	}
}

func (h *heldRequest) release() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.packet != nil && h.network.Send(h.to, stalledShard, h.packet)
}

func (n holdingNetwork) Send(node string, group uint32, packet []byte) bool {
	h := n.held
	h.mu.Lock()
	hold := h.packet == nil && group == stalledShard && bytes.Contains(packet, []byte(h.name))
	if hold {
		h.to, h.packet = node, bytes.Clone(packet)
	}
	h.mu.Unlock()
	return hold || n.Network.Send(node, group, packet)
}

// Meta's request to start a cursor arrives after the subscription was removed and its address has moved. A cursor in
// the old shard would accept what node c, which cannot reach meta, still sends there.
func TestG02LateCursorDoesNotCapturePublishes(t *testing.T) {
	for name, restart := range map[string][]string{"same leaders": nil, "restarted leaders": {"a", "b"}} {
		t.Run(name, func(t *testing.T) { bubble(t, func(t *testing.T) { testLateCursor(t, restart) }) })
	}
}

func testLateCursor(t *testing.T, restart []string) {
	held := &heldRequest{name: "removed-subscription"}
	c := startStallCluster(t, held.install)
	address, stale := c.movingAddress(), c.Node("c").Waypoint().Store()
	create := func(name string) {
		t.Helper()
		caller := auth.NewGuard(auth.Config{}).User(auth.Anonymous)
		req := admin.CreateSubscriptionRequest{Name: name, Address: address}
		if _, err := c.Node("a").Admin().CreateSubscription(t.Context(), caller, req); err != nil {
			t.Fatal(err)
		}
	}
	create(held.name) // meta's retry succeeds
	for _, node := range restart {
		c.Down(node)
		c.Up(node)
		c.Await("leaders are spread", func() bool { return c.leaders() == "abca" })
	}
	c.Peers.Partition("a", "c")
	c.Await("c has no lease", func() bool { return stale.PartitionedFor() > 0 })
	c.remove(held.name)
	if err := c.setRule(model.Rule{NamespaceDepth: 2}); err != nil {
		t.Fatal(err)
	}
	create("billing")

	if !held.release() {
		t.Fatal("no request was held")
	}
	time.Sleep(time.Second)
	c.Await("c admits the publish", func() bool { return stale.Admit(address).Kind == store.Durable })
	result := make(resultChan, 1)
	stale.Publish(store.Publish{Address: address, Payload: []byte("x"), Receipt: result})
	if got := await(t, "the result", result); got.Kind != store.Rejected {
		t.Fatalf("after the late request: got %v (%v), want rejected", got.Kind, got.Err)
	}
}

// A router has cached a queue's shard. The queue is removed, and its next consumer creates it in another shard.
func TestQueueIsReopenedInItsNewShard(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startStallCluster(t)
		address := c.movingAddress()
		for depth, shard := range []uint32{1, 3} {
			if err := c.setRule(model.Rule{Type: model.Queue, NamespaceDepth: uint64(depth + 1)}); err != nil {
				t.Fatal(err)
			}
			probe := &attachProbe{result: make(chan bool, 1)}
			req := store.SubscribeRequest{Queue: true, Source: &amqp.Source{Address: address}}
			c.Node("c").Waypoint().Store().Subscribe(req, probe)
			if !await(t, "the attach", probe.result) {
				t.Fatalf("the attach in shard %d was refused", shard)
			}
			s, err := c.Node("a").Admin().Subscription(t.Context(), admin.SubscriptionRef{Name: address})
			if err != nil || s.Shard != shard {
				t.Fatalf("got %+v, %v; want shard %d", s, err, shard)
			}
			c.remove(address)
		}
	})
}
