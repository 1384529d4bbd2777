package sim

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	smallVolume = 48 << 20
	messageSize = 256 << 10
)

// volumeCluster is a cluster with the default storage settings on small volumes.
type volumeCluster struct {
	*Cluster
	rng *rand.ChaCha8
}

func startOnSmallVolumes(t *testing.T) volumeCluster {
	return startOnVolumes(t, smallVolume, func(*storage.Config) {}, func(*raft.Config) {})
}

// startOnVolumes is startOnSmallVolumes with another size, and with changes to the default settings.
func startOnVolumes(t *testing.T, size int64, tuneStore func(*storage.Config), tuneRaft func(*raft.Config)) volumeCluster {
	c := New(t, Options{
		Waypoint: true,
		Store: func(_ string, sc *storage.Config) {
			sc.Reserve, sc.LowSpace, sc.FullSpace, sc.SegmentBytes, sc.StateMemory = 0, 0, 0, 0, 0
			tuneStore(sc)
		},
		Tune: func(_ string, rc *raft.Config) {
			rc.NoBalance = false
			tuneRaft(rc)
		},
	})
	for _, name := range c.Names() {
		c.Node(name).FS.SetFree(size)
		c.Up(name)
	}
	return volumeCluster{c, rand.NewChaCha8([32]byte{})}
}

// subscribe creates a subscription that is named after its address, with a max-bytes that exceeds the volume.
func (c volumeCluster) subscribe(name string) {
	c.T.Helper()
	request := admin.CreateSubscriptionRequest{Name: name, Address: name, Limits: model.Limits{MaxBytes: 1 << 30}}
	if _, err := c.Node("a").Admin().CreateSubscription(c.T.Context(), anonymous, request); err != nil {
		c.T.Fatal(err)
	}
}

func (c volumeCluster) unsubscribe(name string) {
	c.T.Helper()
	request := admin.DeleteSubscriptionRequest{Name: name, Now: true}
	if _, err := c.Node("a").Admin().DeleteSubscription(c.T.Context(), request); err != nil {
		c.T.Fatal(err)
	}
}

// publish publishes one incompressible message at node a.
func (c volumeCluster) publish(address string) store.Result {
	payload := make([]byte, messageSize)
	_, _ = c.rng.Read(payload) // never fails
	result := make(answerChan, 1)
	c.Node("a").Waypoint().Store().Publish(store.Publish{Address: address, Payload: payload, Receipt: result})
	time.Sleep(50 * time.Millisecond)
	return await(c.T, "an outcome", result)
}

// fill publishes so many bytes, all of which must be accepted.
func (c volumeCluster) fill(address string, bytes int) {
	c.T.Helper()
	for stored := 0; stored < bytes; stored += messageSize {
		if r := c.publish(address); r.Kind != store.Committed {
			c.T.Fatalf("after %d of %d bytes: %+v", stored, bytes, r)
		}
	}
}

// fillUntilRefused fills the volumes, and returns the bytes stored and the refusal. A large backlog stops growing before
// that, so it keeps adding small ones. They are all in the shard of the address "backlog".
func (c volumeCluster) fillUntilRefused() (subscriptions []string, stored int, refusal store.Result) {
	for {
		name := fmt.Sprint("backlog/", len(subscriptions))
		c.subscribe(name)
		subscriptions = append(subscriptions, name)
		for range 4 {
			if r := c.publish(name); r.Kind != store.Committed {
				return subscriptions, stored, r
			}
			stored += messageSize
		}
	}
}

// generation returns the generation of a node's replica of the shard that stores an address.
func (c volumeCluster) generation(node, address string) uint32 {
	_, shard, _, _ := c.Node("a").Waypoint().Locate(address)
	return c.Node(node).Store().Log(shard).Generation()
}

// With default settings and a follower down, a small volume holds a useful backlog, and the space comes back when the
// backlog is gone. The follower then catches up from a snapshot.
func TestG10SmallVolumeRecovers(t *testing.T) {
	testenv.SoakOnly(t)
	bubble(t, func(t *testing.T) {
		c := startOnSmallVolumes(t)
		c.subscribe("next")
		c.Down("c")
		backlogs, stored, r := c.fillUntilRefused()
		if stored < smallVolume/3 {
			t.Errorf("refused after %d of %d bytes", stored, smallVolume)
		}
		if text := r.Err.Description; !strings.Contains(text, "the disk is full on a") &&
			!strings.Contains(text, "the disk is full on b") {
			t.Errorf("the rejection %q names no node", text)
		}
		for _, name := range backlogs {
			c.unsubscribe(name)
		}
		c.Await("the space is back", func() bool {
			return c.Node("a").Store().Space().Level == storage.SpaceOK && c.Node("b").Store().Space().Level == storage.SpaceOK
		})
		c.Await("a publish is accepted", func() bool { return c.publish("next").Kind == store.Committed })
		c.Up("c")
		c.SettleWaypoints()
	})
}

// A follower needs a snapshot that does not fit beside its outdated replica. It discards the replica and catches up,
// and no publish is rejected meanwhile.
func TestG10SnapshotReplacesOutdatedReplica(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startOnSmallVolumes(t)
		c.subscribe("backlog")
		c.fill("backlog", 22<<20)
		c.Down("c")
		c.fill("backlog", 6<<20)
		c.Up("c")
		c.fill("backlog", 2<<20)
		c.SettleWaypoints()
		c.CheckWaypoints()
		if got := c.generation("c", "backlog"); got != 1 {
			t.Errorf("c has discarded its replica %d times, want 1", got)
		}
	})
}

// The follower keeps its outdated replica while the third node is down, even though the shard then has no quorum.
func TestG01OutdatedReplicaIsKeptWhileANodeIsDown(t *testing.T) {
	testenv.SoakOnly(t)
	bubble(t, func(t *testing.T) {
		c := startOnSmallVolumes(t)
		c.subscribe("backlog")
		c.fill("backlog", 22<<20)
		c.Down("c")
		c.fill("backlog", 6<<20)
		c.Down("b")
		c.Up("c")
		for range 100 {
			time.Sleep(100 * time.Millisecond)
			if c.Node("c").Store().Space().Waiting || c.generation("c", "backlog") != 0 {
				t.Fatal("c has filled its disk or discarded its replica")
			}
		}
		c.Up("b")
		c.SettleWaypoints()
		c.CheckWaypoints()
	})
}

// Other files take a part of one node's volume, so the backlog does not fit there. The other two nodes continue,
// whichever node led, and the node catches up when the backlog is gone.
func TestG08OneFullDiskIsLeftBehind(t *testing.T) {
	testenv.SoakOnly(t)
	for _, role := range []string{"follower", "leader"} {
		t.Run(role, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				c := startOnSmallVolumes(t)
				c.subscribe("backlog")
				time.Sleep(5 * time.Second) // the balancer moves the leaders
				_, _, small, _ := c.Node("a").Waypoint().Locate("backlog")
				if role == "follower" {
					small = map[string]string{"a": "b", "b": "c", "c": "a"}[small]
				}
				c.Node(small).FS.SetFree(14 << 20)
				for stored, end := 0, time.Now().Add(10*time.Second); stored < 20<<20; {
					if r := c.publish("backlog"); r.Kind == store.Committed {
						stored, end = stored+messageSize, time.Now().Add(10*time.Second)
					} else if role == "follower" || time.Now().After(end) {
						t.Fatalf("after %d bytes: %+v", stored, r)
					}
				}
				time.Sleep(3 * time.Second)
				if c.Node(small).Store().Space().Waiting || c.generation(small, "backlog") != 0 {
					t.Fatalf("%s has filled its disk, or discarded its replica in vain", small)
				}
				if len(c.Node(small).Waypoint().Status().NotReady) == 0 {
					t.Errorf("%s is ready although it has fallen behind", small)
				}
				c.unsubscribe("backlog")
				c.SettleWaypoints()
				c.CheckWaypoints()
			})
		})
	}
}

// A running follower that is waiting for a snapshot cannot stand in for another node.
func TestG12NodeThatFellBehindIsNotReady(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: shortLog, Think: 50 * time.Millisecond})
		l := c.StartLoad(1, "l", 1000)
		c.lead("a")
		g := c.Node("c").Group(1)
		c.Await("c has caught up", g.CaughtUp)
		c.Net.Partition("c", "a", "b")
		c.Await("the leader's log has moved past c", func() bool {
			return c.Node("a").Group(1).Status().FirstIndex > g.Status().LastIndex+1
		})
		c.Node("c").FS.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Staging}, Err: syscall.EIO})
		c.heal()
		c.Await("c is not ready", func() bool { return !g.CaughtUp() })
		c.Node("c").FS.Clear()
		c.Await("c has caught up again", g.CaughtUp)
		l.Stop()
	})
}

// The backlog has filled every disk. A replaced node must still get its copy.
func TestG12NodeIsReplacedOnFullDisks(t *testing.T) {
	testenv.SoakOnly(t)
	bubble(t, func(t *testing.T) {
		c := startOnSmallVolumes(t)
		c.fillUntilRefused()
		for _, name := range []string{"a", "b"} {
			fs := c.Node(name).FS
			fs.SetFree(min(fs.Free(), c.Node(name).Store().FullSpace()*3/4))
		}
		c.Net.DelayAll(20 * time.Millisecond) // the copy takes longer than a poll of the free space
		c.replace("c")
		c.Await("c is ready", func() bool { return len(c.Node("c").Waypoint().Status().NotReady) == 0 })
	})
}

// The leader's disk is full and one follower is behind, so only the third node can take over.
func TestG08FullLeaderHandsOverWhileAFollowerIsBehind(t *testing.T) {
	testenv.SoakOnly(t)
	bubble(t, func(t *testing.T) {
		c := startOnSmallVolumes(t)
		c.subscribe("backlog")
		c.Down("c")
		c.fill("backlog", 10<<20)
		time.Sleep(30 * time.Second) // the balancer moves the leaders
		_, _, leader, _ := c.Node("a").Waypoint().Locate("backlog")
		c.Node(leader).FS.SetFree(c.Node(leader).Store().FullSpace() * 3 / 4)
		c.Await("the other node leads", func() bool {
			_, _, now, _ := c.Node("a").Waypoint().Locate("backlog")
			return now != "" && now != leader
		})
		c.Up("c")
		c.Await("a publish is accepted", func() bool { return c.publish("backlog").Kind == store.Committed })
	})
}

// anonymous is the caller of admin operations on a cluster without logins.
var anonymous = auth.NewGuard(auth.Config{}).User(auth.Anonymous)
