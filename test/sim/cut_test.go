package sim

import (
	"context"
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// relayCluster commits the numbers 1, 2, 3, ... to its three groups in turn, each only after the one before. So at any
// instant the groups' highest numbers are consecutive.
type relayCluster struct {
	*Cluster
	committed atomic.Uint64
	lag       atomic.Bool // delays the next entry that node a applies
	stop      chan struct{}
	done      sync.WaitGroup

	mu      sync.Mutex
	numbers map[uint32]map[uint64]uint64 // by group and index
	longest time.Duration                // that a number has taken
}

var relayGroups = []uint32{1, 2, 3}

// startRelay starts the cluster with group 1 led by a, 2 by b, and 3 by c.
func startRelay(t *testing.T) *relayCluster {
	c := newRelay(t, Options{Groups: relayGroups})
	c.spreadLeaders()
	c.done.Go(c.run)
	c.more()
	return c
}

// newRelay starts a cluster that commits no numbers yet.
func newRelay(t *testing.T, o Options) *relayCluster {
	c := &relayCluster{stop: make(chan struct{}), numbers: map[uint32]map[uint64]uint64{1: {}, 2: {}, 3: {}}}
	o.Machine = func(node string, group uint32, m *Machine) {
		m.Hook = func(e raft.Entry) {
			if node == "a" && c.lag.Swap(false) {
				time.Sleep(500 * time.Millisecond)
			}
			c.mu.Lock()
			defer c.mu.Unlock()
			c.numbers[group][e.Index] = binary.BigEndian.Uint64(e.Data)
		}
	}
	c.Cluster = Start(t, o)
	c.loads = append(c.loads, c)
	return c
}

func (c *relayCluster) spreadLeaders() {
	for i, name := range c.Names() {
		group := relayGroups[i]
		c.Await(name+" leads", func() bool {
			leader := c.Leader(group)
			if leader != name {
				_ = c.Node(leader).Group(group).TransferLeadership(c.T.Context(), name)
			}
			return leader == name
		})
	}
}

func (c *relayCluster) run() {
	for start := time.Now(); wait(c.stop, 10*delay); {
		n := c.committed.Load() + 1
		if c.commit(relayGroups[n%3], n) {
			c.committed.Store(n)
			c.mu.Lock()
			c.longest, start = max(c.longest, time.Since(start)), time.Now()
			c.mu.Unlock()
		}
	}
}

func (c *relayCluster) commit(group uint32, n uint64) bool {
	for _, name := range c.Names() {
		if g := c.Node(name).Group(group); g != nil && g.Leadership().Leader {
			result := make(chan error, 1)
			g.Propose(g.Leadership().Epoch, binary.BigEndian.AppendUint64(nil, n), func(_ any, err error) { result <- err })
			return <-result == nil
		}
	}
	return false
}

func (c *relayCluster) Stop() {
	close(c.stop)
	c.done.Wait()
}

func (c *relayCluster) more() {
	goal := c.committed.Load() + 6
	c.Await("more numbers", func() bool { return c.committed.Load() >= goal })
}

// longestPause returns the longest time that a number has taken since the last call.
func (c *relayCluster) longestPause() (d time.Duration) {
	c.more()
	c.mu.Lock()
	defer c.mu.Unlock()
	d, c.longest = c.longest, 0
	return d
}

// cut takes a cut at a node, and checks that it is consistent and has every number that was committed before.
func (c *relayCluster) cut(name string) {
	ctx, cancel := context.WithTimeout(c.T.Context(), 20*time.Second)
	defer cancel()
	before := c.committed.Load()
	exports, err := c.Node(name).Raft().Cut(ctx)
	if err != nil {
		c.T.Errorf("cut at %s: %v", name, err)
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	highest := make([]uint64, len(relayGroups))
	for i, group := range relayGroups {
		for index, n := range c.numbers[group] {
			if index <= exports[group].Header().Index {
				highest[i] = max(highest[i], n)
			}
		}
	}
	for _, e := range exports {
		e.Close()
	}
	if slices.Max(highest)-slices.Min(highest) != 2 || slices.Max(highest) < before {
		c.T.Errorf("the cut is inconsistent: the groups end at %v, and %d was committed before it", highest, before)
	}
}

// Each fault strikes at a later step of the cut.
func TestG01CutIsConsistent(t *testing.T) {
	rounds(t, testenv.Size(1, 5), func(t *testing.T, rng *rand.Rand) {
		c := startRelay(t)
		// The hold reaches b much later than the others, so that the relay would move on without it.
		c.Net.Delay("a", "b", 30*time.Millisecond)
		for range 8 {
			sleepRandom(rng, 50*time.Millisecond)
			c.cut("a")
		}
		c.heal()
		const steps = 6
		for i := range 3 * steps {
			var cutting sync.WaitGroup
			cutting.Go(func() { c.cut("a") })
			time.Sleep(time.Duration(i%steps)*2*delay + delay/2)
			switch i / steps {
			case 0: // longer than a hold
				c.Net.Block("a", "b")
				time.Sleep(1200 * time.Millisecond)
			case 1:
				_ = c.Node("b").Group(2).TransferLeadership(t.Context(), "c")
			case 2:
				c.Crash("b", 100, uint64(i))
				c.Up("b")
			}
			c.heal()
			cutting.Wait()
			c.spreadLeaders()
			c.more()
		}
	})
}

// No member has all groups. In the soak, replicas and leaders also move.
func TestG01CutOfPlacedGroupsIsConsistent(t *testing.T) {
	rounds(t, testenv.Size(1, 3), func(t *testing.T, rng *rand.Rand) {
		o := Options{Nodes: letters("abcde"), Groups: []uint32{0, 1, 2, 3}, Replicas: 3}
		c := newRelay(t, o)
		c.awaitMembers("abcde")
		c.done.Go(c.run)
		c.more()
		if testenv.Soak() {
			c.upEmpty("fg")
			c.change(raft.RosterChange{Add: peersOf("fg")})
		}
		for i := range testenv.Size(10, 60) {
			caller := o.Nodes[i%len(o.Nodes)]
			c.Net.Delay(caller, c.Leader(pick(rng, relayGroups)), 30*time.Millisecond)
			c.cut(caller)
			c.heal()
			c.more()
		}
	})
}

func TestCutPausesBriefly(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startRelay(t)
		// Node a leads nothing, and takes half a second to apply its next entry.
		if err := c.Node("a").Group(1).TransferLeadership(t.Context(), "b"); err != nil {
			t.Fatal(err)
		}
		c.Await("a knows the new leader", func() bool { return c.Node("a").Group(1).Leadership().LeaderNode == "b" })
		c.longestPause()
		c.lag.Store(true)
		c.more()
		c.cut("a")
		if d := c.longestPause(); d > 10*time.Millisecond {
			t.Errorf("a cut at a lagging node delayed a command by %v", d)
		}
	})
}

func TestCutNeedsQuorum(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{})
		leader := c.Leader(1)
		c.Net.Partition(leader, c.Names()...)
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		if _, err := c.Node(leader).Raft().Cut(ctx); !errors.Is(err, raft.ErrTimeout) || !strings.Contains(err.Error(), "group 1: no leader") {
			t.Errorf("cut at a partitioned leader: got %v", err)
		}
	})
}

// A snapshot from the leader replaces the payloads that an open export refers to.
func TestSnapshotClosesCut(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: shortLog})
		load := c.StartLoad(1, "load", 1000)
		load.AwaitMore(20)
		name := c.others(c.Leader(1))[0]
		exports, err := c.Node(name).Raft().Cut(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		c.Net.Partition(name, c.Names()...)
		c.Await("the log is truncated", func() bool {
			return c.Node(c.Leader(1)).Group(1).Status().FirstIndex > c.Node(name).Group(1).Status().LastIndex+100
		})
		c.heal()
		c.Await("a snapshot is installed", func() bool { return c.Node(name).Group(1).Status().Installed > 0 })
		if _, _, err := exports[1].Chunk(0); !errors.Is(err, storage.ErrExportGone) {
			t.Errorf("got %v, want %v", err, storage.ErrExportGone)
		}
	})
}

// A snapshot raises the state's index past entries that the state machine never sees.
func TestCutOfAnIdleGroupSucceedsAfterASnapshot(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: shortLog})
		leader := c.Node(c.Leader(1))
		g, result := leader.Group(1), make(chan error, 1)
		g.Propose(g.Leadership().Epoch, make([]byte, 64<<10), func(_ any, err error) { result <- err })
		if err := errors.Join(<-result, g.Barrier(t.Context())); err != nil {
			t.Fatal(err)
		}
		c.Await("a snapshot of the barrier", func() bool { return g.Status().SnapshotIndex > g.Status().Applied })
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := leader.Raft().Cut(ctx); err != nil {
			t.Error(err)
		}
	})
}
