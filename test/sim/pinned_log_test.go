package sim

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// The log that is written during a transfer exceeds the volume that the leader had at its start, but not its free space.
func TestG12TransferPinsTheLogThatItNeeds(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := New(t, Options{Think: 20 * time.Millisecond, Tune: shortLog})
		for _, name := range c.Names() {
			c.Node(name).FS.SetFree(2 << 20)
			c.Up(name)
			c.Node(name).FS.SetFree(1 << 30)
		}
		c.lead("a")
		c.Crash("c", 0, 1)
		l := c.StartLoad(1, "l", 16<<10)
		l.AwaitMore(50)
		c.Net.Delay("c", "a", 600*time.Millisecond)
		c.Up("c")
		g := c.Node("c").Group(1)
		c.Await("c has the snapshot", func() bool { return g.Status().Installed > 0 })
		c.Net.DelayAll(delay)
		c.Await("c has caught up", g.CaughtUp)
		l.Stop()
		if n := g.Status().Installed; n != 1 {
			t.Errorf("c has installed %d snapshots, want 1", n)
		}
		c.Await("the pinned log is gone", func() bool { return c.Node("a").Group(1).Status().LogBytes < 128<<10 })
		c.Settle(1)
		c.Check(1)
	})
}

// replacement is a cluster in which node c was emptied while a full backlog keeps dropping its oldest messages. Everything
// that is published during the copy is therefore on disk only because of the copy.
type replacement struct {
	volumeCluster
	leader string
	shard  uint32

	published   int64
	longestWait time.Duration
	worstLevel  storage.SpaceLevel // of the leader's disk
	longestLog  int64
}

const replacedBacklog = 24 << 20

// startReplacement leaves the leader with so many free bytes, and makes a round trip to node c take rtt. A copy moves one
// chunk of 1 MiB per round trip. The disks are short below 8 MiB.
func startReplacement(t *testing.T, free int64, rtt time.Duration, rateLimit int64) *replacement {
	c := startOnVolumes(t, smallVolume, func(sc *storage.Config) {
		sc.WarnSpace = 8 << 20
		sc.LowSpace = 4 << 20
		sc.FullSpace = 2 << 20
	}, func(rc *raft.Config) {
		rc.NoBalance = true
		rc.SnapshotBytes = 256 << 10
		rc.TrailingBytes = 512 << 10
		rc.TransferRate = rateLimit
	})
	request := admin.CreateSubscriptionRequest{Name: "events", Address: "events", Limits: model.Limits{MaxBytes: replacedBacklog}}
	if _, err := c.Node("a").Admin().CreateSubscription(t.Context(), anonymous, request); err != nil {
		t.Fatal(err)
	}
	c.Down("c")
	c.fill("events", replacedBacklog)
	time.Sleep(3 * time.Second) // the log is truncated
	r := &replacement{volumeCluster: c}
	_, r.shard, r.leader, _ = c.Node("a").Waypoint().Locate("events")
	for _, name := range []string{"a", "b"} {
		c.Node(name).FS.SetFree(free)
	}
	c.Net.Delay("c", r.leader, rtt)
	c.Wipe("c")
	c.Up("c")
	return r
}

// publishUntil publishes up to 5 MiB/s until done returns true, and reports whether that has happened within the limit.
func (r *replacement) publishUntil(limit time.Duration, done func() bool) bool {
	for end := time.Now().Add(limit); !done(); {
		start := time.Now()
		if start.After(end) {
			return false
		}
		if result := r.publish("events"); result.Kind != store.Committed {
			r.T.Fatalf("after %d bytes: %+v", r.published, result)
		}
		r.published += messageSize
		r.longestWait = max(r.longestWait, time.Since(start))
		r.worstLevel = max(r.worstLevel, r.Node(r.leader).Store().Space().Level)
		r.longestLog = max(r.longestLog, r.logBytes())
	}
	return true
}

func (r *replacement) logBytes() int64 { return r.Node(r.leader).Store().Log(r.shard).Bytes() }

func (r *replacement) ready() bool { return len(r.Node("c").Waypoint().Status().NotReady) == 0 }

// The copy pins more than a quarter of the volume, which the leader has free. The rate limit is below the publishers' rate.
func TestG12ReplacedNodeCatchesUpUnderLoad(t *testing.T) {
	testenv.SoakOnly(t)
	bubble(t, func(t *testing.T) {
		r := startReplacement(t, 64<<20, 110*time.Millisecond, 2<<20)
		if !r.publishUntil(15*time.Second, r.ready) {
			t.Fatalf("c is not ready after %d published bytes", r.published)
		}
		t.Logf("published %d, longest log %d", r.published, r.longestLog)
		if r.longestLog < smallVolume/4 {
			t.Errorf("bad setup: the log has reached only %d bytes", r.longestLog)
		}
		if r.longestLog > r.published*3/4 {
			t.Errorf("the log had %d of the %d published bytes, so it was not truncated behind c", r.longestLog, r.published)
		}
		if r.longestWait > 100*time.Millisecond {
			t.Errorf("a publish has waited for %v, although the leader had space", r.longestWait)
		}
		r.Await("the pinned log is gone", func() bool { return r.logBytes() < 2<<20 })
		r.SettleWaypoints()
		r.CheckWaypoints()
	})
}

// The leader has no room for what would be published during the copy, so the publishers slow down.
func TestG10CopySlowsPublishersInsteadOfFillingTheDisk(t *testing.T) {
	testenv.SoakOnly(t)
	bubble(t, func(t *testing.T) {
		r := startReplacement(t, 24<<20, 130*time.Millisecond, 1<<40)
		if !r.publishUntil(20*time.Second, r.ready) {
			t.Fatalf("c is not ready after %d published bytes", r.published)
		}
		t.Logf("published %d, longest log %d, wait %v", r.published, r.longestLog, r.longestWait)
		if r.longestWait < 100*time.Millisecond || r.longestWait > 1500*time.Millisecond {
			t.Errorf("the longest wait of a publish was %v, want up to about a second", r.longestWait)
		}
		if r.worstLevel >= storage.SpaceLow {
			t.Errorf("the leader's disk has reached the level %v", r.worstLevel)
		}
	})
}

// The leader has too little room even for slowed publishers, so slowing them would help no one.
func TestG08CopyThatCannotFitCostsPublishersNothing(t *testing.T) {
	testenv.SoakOnly(t)
	bubble(t, func(t *testing.T) {
		r := startReplacement(t, 10<<20, 130*time.Millisecond, 1<<40)
		if r.publishUntil(10*time.Second, r.ready) {
			t.Fatal("bad setup: c has caught up")
		}
		if r.longestWait > 100*time.Millisecond {
			t.Errorf("a publish has waited for %v", r.longestWait)
		}
		r.Await("c is ready", r.ready)
	})
}

// A follower that is slower than the publishers neither slows them nor fills the leader's disk. It catches up when they stop.
func TestG08SlowCopyCostsPublishersNothing(t *testing.T) {
	testenv.SoakOnly(t)
	bubble(t, func(t *testing.T) {
		r := startReplacement(t, 40<<20, 500*time.Millisecond, 1<<40)
		if r.publishUntil(25*time.Second, r.ready) {
			t.Fatal("bad setup: c has caught up")
		}
		if r.longestWait > 100*time.Millisecond || r.worstLevel > storage.SpaceOK {
			t.Errorf("a publish has waited for %v, and the leader's disk has reached the level %v", r.longestWait, r.worstLevel)
		}
		r.Await("c is ready", r.ready)
		r.Await("the pinned log is gone", func() bool { return r.logBytes() < 2<<20 })
	})
}
