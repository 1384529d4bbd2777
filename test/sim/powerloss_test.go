package sim

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint"
)

// Crash points at which one node is when all lose power: during writes, and during a snapshot installation.
var (
	writing = []string{
		"append.before", "append.written", "append.synced", "segment.sealed", "list.before", "list.synced",
		"commit.before", "commit.done", "record.committed", "record.durable", "flush.before", "flush.done",
		"collect.flushed",
	}
	restoring = []string{
		"import.table", "import.before", "import.ingested", "import.replaced", "import.cleaned",
		"truncate.marked",
	}
)

// A simultaneous power loss on all nodes loses no accepted message or subscription. It happens at random times, and
// during appends, snapshots, truncations and snapshot installations.
func TestG01PowerLossOfAllNodesLosesNoAcceptedMessage(t *testing.T) {
	hit := newPointsHit(t)
	seeds(t, lossRounds, func(t *testing.T, seed uint64) {
		rng := random(seed)
		c := startLowOnSpace(t, Options{Waypoint: true, Think: 30 * time.Millisecond})
		var publishers []*PublisherLoad
		var subscribers []*SubscriberLoad
		for i, topic := range shardAddresses {
			subscribers = append(subscribers, c.StartSubscriber("reader of "+topic, topic, rng))
			publishers = append(publishers, c.StartPublisher(c.Names()[i], topic))
		}
		meta := c.StartMetaLoad(rng)
		more := func(n int) { // waits for n more messages from each running publisher
			for _, p := range publishers {
				goal := p.accepted.Load() + int64(n)
				c.Await(fmt.Sprintf("%d more messages of %s", n, p.node), func() bool {
					return p.accepted.Load() >= goal || c.Node(p.node).Waypoint() == nil
				})
			}
		}
		losePower(c, seed, rng, hit, more)
		more(20)
		for _, p := range publishers {
			p.Stop()
		}
		meta.Stop()
		c.SettleWaypoints(subscribers...)
		c.CheckWaypoints()
		meta.Check(t.Context())
	})
}

// The same with Machine, whose state reveals reordered or repeated commands. It runs one round by default, because a
// round takes a minute under the race detector.
func TestG01PowerLossOfAllReplicasKeepsCommandsInOrder(t *testing.T) {
	hit := newPointsHit(t)
	groups := []uint32{0, 1, 2, 3}
	seeds(t, 1, func(t *testing.T, seed uint64) {
		c := startLowOnSpace(t, Options{Groups: groups, Think: 30 * time.Millisecond})
		var loads []*Load
		for _, g := range groups {
			loads = append(loads, c.StartLoad(g, "l", 400))
		}
		more := func(n int) {
			for _, l := range loads {
				l.AwaitMore(n)
			}
		}
		rng := random(seed)
		losePower(c, seed, rng, hit, more)
		// Only Machine is sure to leave sparse segments.
		for _, point := range []string{"collect.moved", "collect.flushed"} {
			more(10)
			if !lossAt(c, rng, pick(rng, c.Names()), point, rng.IntN(4), hit) {
				t.Errorf("power was never lost at %s", point)
			}
			for _, name := range c.Names() {
				c.Up(name)
			}
		}
		more(20)
		for i, l := range loads {
			l.Stop()
			c.Settle(groups[i])
			c.Check(groups[i])
		}
	})
}

// shardAddresses has one address in each of shards 1, 2 and 3.
var shardAddresses = func() []string {
	var list []string
	for i := 0; len(list) < 3; i++ {
		if topic := fmt.Sprint("topic ", i); waypoint.Slot(topic)%3 == len(list) {
			list = append(list, topic)
		}
	}
	return list
}()

const (
	losses     = 10 // per round
	lossRounds = 50 / losses
)

// startLowOnSpace starts a cluster that truncates its logs often and, being low on space, moves payloads early.
func startLowOnSpace(t *testing.T, o Options) *Cluster {
	const free = 1 << 40
	o.Tune = shortLog
	var c *Cluster
	o.Store = func(node string, sc *storage.Config) {
		c.Node(node).FS.SetFree(free)
		sc.LowSpace = 2 * free
	}
	c = New(t, o)
	for _, name := range c.Names() {
		c.Up(name)
	}
	return c
}

// losePower repeatedly crashes all nodes. more waits for progress.
func losePower(c *Cluster, seed uint64, rng *rand.Rand, hit *pointsHit, more func(n int)) {
	c.T.Helper()
	for loss := range losses {
		more(10 + rng.IntN(30))
		index := int(seed)*(losses/3) + loss/3 // cycles through the crash points over all rounds
		switch loss % 3 {
		case 0: // at a random time
			sleepRandom(rng, 500*time.Millisecond)
			c.PowerLoss(survivingPercent(rng), rng.Uint64(), c.Names()...)
		case 1:
			lossAt(c, rng, pick(rng, c.Names()), writing[index%len(writing)], rng.IntN(4), hit)
		case 2:
			name := pick(rng, c.Names())
			c.Crash(name, 0, rng.Uint64())
			more(90) // the others truncate their logs
			c.Up(name)
			lossAt(c, rng, name, restoring[index%len(restoring)], rng.IntN(2), hit)
		}
		for _, name := range c.Names() {
			if c.Node(name).Raft() == nil {
				c.Up(name)
			}
		}
	}
}

// lossAt crashes all nodes when one reaches a crash point for the (skip+1)th time, or after a timeout. It reports
// whether the point was reached.
func lossAt(c *Cluster, rng *rand.Rand, name, point string, skip int, hit *pointsHit) bool {
	c.T.Helper()
	seed, percent := rng.Uint64(), survivingPercent(rng)
	after := make(chan map[string]*storagetest.FS, 1)
	var late atomic.Bool
	c.Node(name).FS.At(point, skip, func() {
		if late.Load() {
			return
		}
		m := map[string]*storagetest.FS{}
		for i, n := range c.Names() {
			// Nodes that are captured later may have acknowledged more, but never less.
			c.unplug(n)
			m[n] = c.Node(n).FS.Crash(percent, seed+uint64(i))
		}
		after <- m
	})
	select {
	case m := <-after:
		hit.record(point, true)
		for n, fs := range m {
			c.CrashTo(n, fs)
		}
		return true
	case <-time.After(10 * time.Second):
		hit.record(point, false)
		late.Store(true)
		c.PowerLoss(percent, seed, c.Names()...)
		return false
	}
}

// pointsHit counts the hits and misses of each crash point over all rounds. The test fails if it had enough rounds and
// still never hit a point.
type pointsHit struct {
	mu        sync.Mutex
	hit, miss map[string]int
}

func newPointsHit(t *testing.T) *pointsHit {
	h := &pointsHit{hit: map[string]int{}, miss: map[string]int{}}
	t.Cleanup(func() {
		for _, points := range [][]string{writing, restoring} {
			tries := 0
			for _, p := range points {
				tries += h.hit[p] + h.miss[p]
			}
			for _, p := range points {
				t.Logf("%s: hit %d of %d times", p, h.hit[p], h.hit[p]+h.miss[p])
				if tries >= len(points) && h.hit[p] == 0 {
					t.Errorf("power was never lost at %s", p)
				}
			}
		}
	})
	return h
}

func (h *pointsHit) record(point string, hit bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if hit {
		h.hit[point]++
	} else {
		h.miss[point]++
	}
}

// A node recovers from a crash at each of storage's crash points.
func TestNodeRecoversFromACrashAtEachPoint(t *testing.T) {
	for _, point := range storagetest.Points {
		kind, _, _ := strings.Cut(point, ".")
		var reach func(t *testing.T, c *Cluster, l *Load, point string, rng *rand.Rand) (string, <-chan *storagetest.FS)
		o := Options{Tune: shortLog}
		switch kind {
		case "create", "reseed":
			continue // see TestClusterFormsOnceDespiteCrashes and TestDamagedLogIsReseeded
		case "append", "commit", "flush", "record", "segment", "list", "collect":
			reach = whileRunning
		case "import":
			reach = whileInstallingSnapshot
		case "term", "vote":
			reach = whileElecting
		case "truncate":
			reach = whileConflicting
			o.Tune = longTail
		}
		t.Run(point, func(t *testing.T) {
			rounds(t, 1, func(t *testing.T, rng *rand.Rand) {
				c := Start(t, o)
				l := c.StartLoad(1, "l", 400)
				l.AwaitMore(30)
				name, crashed := reach(t, c, l, point, rng)
				select {
				case fs := <-crashed:
					c.CrashTo(name, fs)
				case <-time.After(30 * time.Second):
					t.Fatal("the crash point was never reached")
				}
				c.heal()
				l.AwaitMore(20)
				c.Up(name)
				l.AwaitMore(20)
				l.Stop()
				c.Settle(1)
				c.Check(1)
			})
		})
	}
}

func whileRunning(_ *testing.T, c *Cluster, _ *Load, point string, rng *rand.Rand) (string, <-chan *storagetest.FS) {
	name := pick(rng, c.Names())
	return name, c.CrashAt(name, point, rng.IntN(2), survivingPercent(rng), rng.Uint64())
}

func whileInstallingSnapshot(_ *testing.T, c *Cluster, l *Load, point string, rng *rand.Rand) (string, <-chan *storagetest.FS) {
	name := pick(rng, c.Names())
	c.Crash(name, 50, rng.Uint64())
	l.AwaitMore(120) // long enough for the others to truncate their logs
	crashed := c.CrashAt(name, point, 0, survivingPercent(rng), rng.Uint64())
	c.Up(name)
	return name, crashed
}

// whileElecting partitions the leader, so that the armed follower has to vote.
func whileElecting(_ *testing.T, c *Cluster, _ *Load, point string, rng *rand.Rand) (string, <-chan *storagetest.FS) {
	leader := c.Leader(1)
	for _, name := range c.Names() {
		if name != leader {
			crashed := c.CrashAt(name, point, 0, survivingPercent(rng), rng.Uint64())
			c.Net.Partition(leader, c.Names()...)
			return name, crashed
		}
	}
	return "", nil
}

func whileConflicting(t *testing.T, c *Cluster, l *Load, point string, rng *rand.Rand) (string, <-chan *storagetest.FS) {
	old := c.diverge(l, 20, 100)
	crashed := c.CrashAt(old, point, 0, survivingPercent(rng), rng.Uint64())
	c.heal()
	return old, crashed
}

// One node loses power while another is partitioned. The third continues with whichever returns first.
func TestGroupSurvivesAPowerLossDuringAPartition(t *testing.T) {
	rounds(t, testenv.Size(1, 3), func(t *testing.T, rng *rand.Rand) {
		c := Start(t, Options{Tune: shortLog})
		l := c.StartLoad(1, "l", 300)
		for range 4 {
			l.AwaitMore(30)
			names := c.Names()
			rng.Shuffle(3, func(i, j int) { names[i], names[j] = names[j], names[i] })
			c.Net.Partition(names[0], names...)
			sleepRandom(rng, 2*time.Second)
			c.Crash(names[1], survivingPercent(rng), rng.Uint64())
			sleepRandom(rng, 2*time.Second)
			if rng.IntN(2) == 0 {
				c.Net.Heal(names[0], names...)
				l.AwaitMore(10)
				c.Up(names[1])
			} else {
				c.Up(names[1])
				l.AwaitMore(10)
				c.Net.Heal(names[0], names...)
			}
		}
		l.AwaitMore(10)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}
