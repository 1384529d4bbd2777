package routing

import (
	"sync"
	"sync/atomic"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// keptSize is that of large messages that are kept: each is written by all nodes, more than once.
func keptSize() int64 {
	if *largeMiB >= 200 {
		return *largeMiB << 20
	}
	return min(*largeMiB, 24) << 20
}

// on has a link receive from a durable subscription that there is.
func on(name string) func(*amqp.Attach) {
	return func(a *amqp.Attach) {
		a.Source.Durable, a.Source.ExpiryPolicy = amqp.DurabilityUnsettledState, amqp.ExpireNever
		a.Properties = map[amqp.Symbol]any{amqpclient.PropSubscription: name}
	}
}

// keepFilm begins to take a film from a subscription.
func keepFilm(s *actor.Scenario, wg *sync.WaitGroup, n *proc.Node, name string, f film, rate int64) *atomic.Int64 {
	seen := &atomic.Int64{}
	wg.Go(func() {
		w, err := attachWire(n, amqp.RoleReceiver, name, 32, on(name))
		if err != nil {
			s.T.Errorf("%s at node %s: %v", name, n.Name, err)
			return
		}
		defer w.nc.Close()
		if err := w.watch(f, rate, seen); err != nil {
			s.T.Errorf("%s at node %s: %v after %d bytes", name, n.Name, err, seen.Load())
		}
	})
	return seen
}

// Large messages that are kept, on nodes that had nothing to do before. First a single one. Then four at once: one is received at its publisher's node, one by a
// slow receiver, one by a receiver that comes later, and one is aborted when most of it is there. No node grows by what they have. And what nobody needs any
// more leaves the disks.
func TestG07LargeMessagesAreKept(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	size := keptSize()
	rate := size / 5
	if *largeMiB >= 200 {
		rate = 1 << 20
	}
	nodes := s.Cluster.Nodes
	before := memory(nodes)
	most := watchMemory(nodes)
	keepFilms(s, map[string]film{"single": {size}}, rate)
	grew(s, before, most(), growthMost)
	most = watchMemory(nodes)
	keepFilms(s, map[string]film{"near": {size}, "slow": {size - 1}, "later": {size - 2}, "aborted": {size - 3}}, rate)
	grew(s, before, most(), growthMost)
	s.End()
}

// keepFilms publishes films at the first node, all at once, and has them received as their names say.
func keepFilms(s *actor.Scenario, films map[string]film, rate int64) {
	nodes := s.Cluster.Nodes
	for x := range films {
		s.Create(nodes[0], s.Name(x), s.Name(x), admin.Limits{MaxBytes: 4 << 30})
	}
	disk := nodes[1].DiskUsage("state")
	var sent, received sync.WaitGroup
	for x, f := range films {
		w, err := attachWire(nodes[0], amqp.RoleSender, s.Name(x), 0)
		if err != nil {
			s.T.Fatal(err)
		}
		s.T.Cleanup(func() { w.nc.Close() })
		end, want := f.size, amqp.DeliveryState(amqp.Accepted{})
		if x == "aborted" {
			end, want = f.size/10*9, nil
		}
		sent.Go(func() {
			if state, err := w.shoot(f, -1, end, nil); err != nil || state != want {
				s.T.Errorf("%s is answered %v, %v", s.Name(x), state, err)
				return
			}
			switch x { // while others are on their way
			case "near":
				keepFilm(s, &received, nodes[0], s.Name(x), f, 0)
			case "slow":
				keepFilm(s, &received, nodes[1], s.Name(x), f, rate)
			}
		})
	}
	sent.Wait()
	s.Step("all are sent; the state of node %s has grown by %d MiB", nodes[1].Name, (nodes[1].DiskUsage("state")-disk)>>20)
	for _, x := range []string{"single", "later"} {
		if f, ok := films[x]; ok {
			keepFilm(s, &received, nodes[2], s.Name(x), f, 0)
		}
	}
	received.Wait()
	s.Step("all are received")
	for x := range films {
		s.Eventually(func() bool { return s.MustShow(nodes[0], s.Name(x)).Messages == 0 }, func() string { return x + " has a backlog" })
	}
	s.Eventually(func() bool { return nodes[1].DiskUsage("state")-disk < stateMost }, func() string { return "what is confirmed or aborted stays on disk" })
}

// stateMost is what a node's state may take more when nothing is kept any more: it is written anew as it goes.
const stateMost = 64 << 20

// The node that leads the shard dies in the middle of a large message, on its way in and on its way out. It is there once, and as it was.
func TestG04ALeaderDiesInALargeMessage(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	f, name := film{keptSize()}, s.Name("films")
	s.Create(s.Cluster.Nodes[0], name, name, admin.Limits{MaxBytes: 4 << 30})
	die := func(client *proc.Node) error {
		leader := s.LeaderOf(name)
		if leader == client {
			s.Step("node %s has been given the lead meanwhile, and the client is there: it lives", leader.Name)
			return nil
		}
		s.Step("node %s, which leads, is restarted", leader.Name)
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
	if state, err := w.shoot(f, f.size/2, f.size, func() error { return die(client) }); err != nil || state != (amqp.Accepted{}) {
		t.Fatalf("answered %v, %v", state, err)
	}
	s.Cluster.WaitReady(actor.Timeout)
	if b := s.MustShow(s.Cluster.Nodes[0], name); b.Messages != 1 {
		t.Errorf("%d messages are kept", b.Messages)
	}
	s.Step("a receiver leaves in the middle; the next one gets it whole")
	gone, err := attachWire(s.Cluster.Nodes[0], amqp.RoleReceiver, name, 4, on(name))
	if err != nil {
		t.Fatal(err)
	}
	for begun := false; !begun; {
		p, _, err := gone.next()
		if err != nil {
			t.Fatal(err)
		}
		_, begun = p.(*amqp.Transfer)
	}
	gone.nc.Close()
	var received sync.WaitGroup
	client = s.Cluster.Others(s.LeaderOf(name))[0]
	seen := keepFilm(s, &received, client, name, f, f.size/4)
	if err := goesOut([]*atomic.Int64{seen}, f.size/4, actor.Timeout); err != nil {
		t.Fatal(err)
	}
	_ = die(client)
	received.Wait()
	s.Cluster.WaitReady(actor.Timeout)
	s.Eventually(func() bool { return s.MustShow(s.Cluster.Nodes[0], name).Messages == 0 }, func() string { return "it is still there" })
	s.End()
}
