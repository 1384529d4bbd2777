package sim

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// placedCluster is a cluster of waypoints with three replicas of each shard. Its clients use node a.
type placedCluster struct{ volumeCluster }

func startPlaced(t *testing.T, nodes string, tune func(node string, wc *waypoint.Config)) placedCluster {
	c := Start(t, Options{
		Nodes: letters(nodes), Replicas: 3, Waypoint: true, TuneWaypoint: tune, Think: 200 * time.Millisecond,
		Store: func(_ string, sc *storage.Config) {
			sc.WarnSpace = placedWarnSpace
		},
		Tune: func(_ string, rc *raft.Config) {
			rc.NoBalance = false
			rc.BalanceInterval = 0
		},
	})
	c.Await("the nodes are ready, and the leaders are balanced", func() bool {
		isUnbalanced := func(g waypoint.Group) bool { return g.Status.LeaderNode != g.PreferredLeader }
		return !slices.ContainsFunc(c.Names(), func(name string) bool {
			w := c.Node(name).Waypoint()
			return len(w.Status().NotReady) > 0 || slices.ContainsFunc(w.Groups(), isUnbalanced)
		})
	})
	return placedCluster{volumeCluster{c, rand.NewChaCha8([32]byte{})}}
}

const placedWarnSpace = 24 << 20

// addressIn returns an address that a shard stores.
func addressIn(shard uint32) string {
	for i := 0; ; i++ {
		if name := fmt.Sprint("topic", i); waypoint.Slot(name)%3+1 == int(shard) {
			return name
		}
	}
}

func (c placedCluster) holders(shard uint32) []string {
	roster, _ := c.Node("a").Raft().Roster()
	return slices.Clone(roster.Placement[shard])
}

func (c placedCluster) leader(shard uint32) string {
	return c.Node("a").Waypoint().Groups()[shard].Status.LeaderNode
}

// followers returns the two holders of a shard that do not lead it.
func (c placedCluster) followers(shard uint32) []string {
	return slices.DeleteFunc(c.holders(shard), func(name string) bool { return name == c.leader(shard) })
}

// shardWhere returns the first shard that matches.
func (c placedCluster) shardWhere(match func(shard uint32) bool) uint32 {
	c.T.Helper()
	i := slices.IndexFunc(waypointGroups[1:], match)
	if i < 0 {
		c.T.Fatalf("no shard suits the test: %v, %v, %v", c.holders(1), c.holders(2), c.holders(3))
	}
	return waypointGroups[1+i]
}

func (c placedCluster) isOnAll(shard uint32, nodes ...string) bool {
	return !slices.ContainsFunc(nodes, func(name string) bool { return !slices.Contains(c.holders(shard), name) })
}

// retain changes the policy, so that it retains the messages of an address.
func (c placedCluster) retain(address string) error {
	operator := c.Node("a").Admin()
	policy, err := operator.Policy(c.T.Context())
	if err != nil {
		return err
	}
	policy.Rules = append(policy.Rules, model.Rule{Pattern: address, RetainBytes: 1 << 20})
	policy.Prepare()
	return setPolicy(c.T.Context(), operator, policy)
}

func TestG15NothingWaitsForAStoppedShard(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startPlaced(t, "abcde", nil)
		lost := c.shardWhere(func(shard uint32) bool { return !c.isOnAll(shard, "a") })
		victims := c.followers(lost)
		healthy := c.shardWhere(func(shard uint32) bool { return !c.isOnAll(shard, victims...) })
		wantStopped := func(what string, got any) {
			t.Helper()
			if !strings.Contains(fmt.Sprint(got), fmt.Sprintf("shard %d has no quorum", lost)) {
				t.Fatalf("%s does not name the stopped shard: %v", what, got)
			}
		}
		c.subscribe(addressIn(lost))
		c.fill(addressIn(lost), messageSize)

		c.PowerLoss(0, 1, victims...)
		failed := time.Now()
		inFlight := make(answerChan, 1)
		client := c.Node("a").Waypoint().Store()
		client.Publish(store.Publish{Address: addressIn(lost), Payload: command("late", 300), Receipt: inFlight})
		wantStopped("a change of retention that began too early", c.retain(addressIn(lost)+"/early"))
		if r := await(t, "an outcome", inFlight); r.Kind == store.Committed || time.Since(failed) > resumeWithin {
			t.Fatalf("the publish in flight held its memory for %v: %+v", time.Since(failed), r)
		}

		start := time.Now()
		wantStopped("a publish", client.Admit(addressIn(lost)).Err)
		wantStopped("a change of retention", c.retain(addressIn(lost)))
		operator := c.Node("a").Admin()
		_, err := operator.CreateSubscription(t.Context(), anonymous, admin.CreateSubscriptionRequest{Name: "new", Address: addressIn(lost)})
		wantStopped("a creation", err)
		if !errors.Is(err, admin.ErrUnavailable) {
			t.Errorf("the creation failed with %#v, want ErrUnavailable", err)
		}
		list, err := operator.Subscriptions(t.Context(), admin.ListSubscriptionsRequest{})
		if err != nil || len(list) != 1 {
			t.Fatalf("the list is %+v, %v; want only the first subscription", list, err)
		}
		wantStopped("the list", list[0].Error)
		c.subscribe(addressIn(healthy))
		c.fill(addressIn(healthy), messageSize)
		if err := c.retain(addressIn(healthy)); err != nil {
			t.Errorf("a change of retention in another shard: %v", err)
		}
		if took := time.Since(start); took > time.Second {
			t.Errorf("the requests waited for %v", took)
		}

		for _, name := range victims {
			c.Up(name)
		}
		c.Await("the shard accepts publishes", func() bool {
			if reasons := c.Node("a").Waypoint().Status().NotReady; len(reasons) > 0 {
				t.Fatalf("a is not ready: %v", reasons)
			}
			return client.Admit(addressIn(lost)).Kind == store.Durable
		})
		c.fill(addressIn(lost), messageSize)
		if s := c.show(addressIn(lost)); s.Bytes < 2*messageSize {
			t.Errorf("an accepted message is missing: %+v", s)
		}
	})
}

// Two of four members fail. That takes the quorum of meta and of one shard, but not that of another.
func TestG15NoPublishWaitsForAShardThatIsLostWithMeta(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startPlaced(t, "abcd", nil)
		healthy := c.shardWhere(func(shard uint32) bool { return c.isOnAll(shard, "a") })
		lost := c.shardWhere(func(shard uint32) bool { return !c.isOnAll(shard, c.holders(healthy)...) })
		// The healthy shard keeps a, and a member that leaves the lost shard with at most one.
		victims := slices.DeleteFunc(c.holders(lost), func(name string) bool { return name == "a" })
		if len(victims) > 2 {
			spared := slices.IndexFunc(victims, func(name string) bool { return c.isOnAll(healthy, name) })
			victims = slices.Delete(victims, spared, spared+1)
		}
		c.subscribe(addressIn(lost))
		c.subscribe(addressIn(healthy))
		client := c.Node("a").Waypoint().Store()

		c.PowerLoss(0, 1, victims...)
		for range 2 {
			time.Sleep(resumeWithin)
			c.fill(addressIn(healthy), messageSize)
			if a := client.Admit(addressIn(lost)); a.Kind != store.Reject {
				t.Fatalf("a publish to the lost shard still waits, and holds its link's credit: %+v", a)
			}
		}

		c.Up(victims[0])
		c.Await("the shard accepts publishes", func() bool { return client.Admit(addressIn(lost)).Kind == store.Durable })
		c.fill(addressIn(lost), messageSize)
	})
}

// Only the publishes of a member without a replica show the fault.
func TestG08LeaderHandsOverForAMemberWithoutTheShard(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startPlaced(t, "abcde", nil)
		shard := c.shardWhere(func(shard uint32) bool { return !c.isOnAll(shard, "a") })
		c.subscribe(addressIn(shard))
		c.Peers.DropLarger("a", c.leader(shard), 200)
		fault := time.Now()
		if r := c.publish(addressIn(shard)); r.Kind != store.Committed || time.Since(fault) > resumeWithin {
			t.Errorf("publishing did not resume within %v: %+v after %v", resumeWithin, r, time.Since(fault))
		}
	})
}

// Two of five disks are short, which is no quorum of meta. They are one shard's followers, so its leader has to ask
// them.
func TestG15ShortDisksLimitOnlyTheirOwnShards(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startPlaced(t, "abcde", nil)
		const short = 1
		followers := c.followers(short)
		ample := c.shardWhere(func(shard uint32) bool { return !c.isOnAll(shard, followers...) })
		small := addressIn(short) + "/small"
		for _, name := range []string{addressIn(short), small, addressIn(ample)} {
			c.subscribe(name)
		}
		c.fill(addressIn(ample), 7<<20)
		for _, name := range followers {
			c.Node(name).FS.SetFree(placedWarnSpace + 4<<20)
		}
		c.fill(small, messageSize)
		c.fill(addressIn(short), 5<<20)
		c.Await("the largest backlog on the short disks is limited", func() bool { return c.show(addressIn(short)).DiskLimit > 0 })
		for _, name := range []string{small, addressIn(ample)} {
			c.fill(name, 2*messageSize)
			if s := c.show(name); s.DiskLimit > 0 || s.Dropped > 0 {
				t.Errorf("another backlog is limited: %+v", s)
			}
		}

		c.Node(followers[0]).FS.SetFree(1 << 30)
		c.Await("the limit is lifted", func() bool { return c.show(addressIn(short)).DiskLimit == 0 })
	})
}

// Each leader is stuck in a read while the replicas move to three new members.
func TestG12DiscardedReplicaFreesItsSpaceDespiteARead(t *testing.T) {
	testenv.SoakOnly(t)
	bubble(t, func(t *testing.T) {
		released := make(chan struct{})
		release := sync.OnceFunc(func() { close(released) })
		defer release()
		var reading sync.Map
		c := startPlaced(t, "abc", func(node string, wc *waypoint.Config) {
			wc.TestHook = func(group uint32, name string) {
				if name == "read" && node <= "c" {
					reading.Store(step{node, group, name}, true)
					<-released
				}
			}
		})
		const backlog = 1 << 20
		for _, shard := range waypointGroups[1:] {
			// Messages that arrive while no consumer is attached are not cached, so they have to be read.
			topic := addressIn(shard)
			first := (&stallCluster{Cluster: c.Cluster, t: t, topic: topic}).consume("a", topic)
			detached := make(chan *amqp.Error, 1)
			first.sub.Detach(store.DetachInfo{Event: store.ConnectionClose}, func(err *amqp.Error) { detached <- err })
			await(t, "the detach", detached)
			c.subscribe(topic) // it keeps the messages after a new leader has delivered them
			c.fill(topic, backlog)
			second := &link{load: first.load, number: 1, ended: make(chan struct{}), ids: map[store.Handle]string{}}
			second.join(c.Node("a").Waypoint().Store())
		}
		const free = 1 << 30
		for _, name := range c.Names() {
			c.Node(name).FS.SetFree(free)
		}
		c.upEmpty("def")
		if _, err := c.Node(c.leader(0)).Raft().ChangeRoster(t.Context(), raft.RosterChange{Add: peersOf("def")}); err != nil {
			t.Fatal(err)
		}
		var discarded step
		c.Await("a replica is discarded during a read", func() bool {
			for key := range reading.Range {
				if s := key.(step); c.Node(s.node).Waypoint().Groups()[s.group].Dormant {
					discarded = s
				}
			}
			return discarded != step{}
		})
		node := c.Node(discarded.node)
		c.Await("its space returns", func() bool { return node.FS.Free() > free+backlog/2 })
		release()
		c.Await("the node is ready", func() bool { return len(node.Waypoint().Status().NotReady) == 0 })
		if status := node.Waypoint().Groups()[discarded.group].Status; status.Problem != "" {
			t.Errorf("the read has harmed the replica: %s", status.Problem)
		}
	})
}
