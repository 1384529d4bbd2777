package sim

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"testing"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// recoveryConfig opens the store of a node that is down. The caller closes it.
func (c *Cluster) recoveryConfig(name string) raft.RecoveryConfig {
	c.T.Helper()
	n := c.Node(name)
	sc := storagetest.Config(c.T, n.FS, "data")
	sc.Node, sc.SegmentBytes, sc.Logger = name, 8<<10, slog.New(slog.DiscardHandler)
	store, err := storage.Open(context.Background(), sc)
	if err != nil {
		c.T.Fatal(err)
	}
	cfg := raft.RecoveryConfig{Store: store, Machines: map[uint32]raft.StateMachine{}, Peers: c.peers(), Clock: n.Clock.Now, Fatal: sc.Fatal}
	for _, id := range c.opts.Groups {
		state, err := store.State(id)
		if err != nil {
			c.T.Fatal(err)
		}
		cfg.Machines[id] = NewMachine(state, c.T.Errorf)
	}
	return cfg
}

// recover runs raft.Recover on a node that is down.
func (c *Cluster) recover(name string) {
	c.T.Helper()
	cfg := c.recoveryConfig(name)
	if err := errors.Join(raft.Recover(context.Background(), cfg), cfg.Store.Close()); err != nil {
		c.T.Fatalf("recover %s: %v", name, err)
	}
}

func (c *Cluster) others(name string) (others []string) {
	for _, other := range c.Names() {
		if other != name {
			others = append(others, other)
		}
	}
	return others
}

// replaceAll starts the named nodes with empty disks, and waits until they vote.
func (c *Cluster) replaceAll(names ...string) {
	c.T.Helper()
	for _, name := range names {
		c.Wipe(name)
		c.Up(name)
	}
	for _, name := range names {
		c.awaitReplaced(name)
	}
}

// The leader's disk has every accepted command, also after a power loss, and so has the cluster that is recovered from
// it. A second recovery starts from a node that joined after the first.
func TestRecoverTwice(t *testing.T) {
	rounds(t, 1, func(t *testing.T, rng *rand.Rand) {
		c := Start(t, Options{Groups: []uint32{0, 1}, Tune: shortLog})
		l := c.StartLoad(1, "l", 300)
		for range 2 {
			l.AwaitMore(150)
			survivor := c.Leader(1)
			before := c.Node(survivor).Raft().Formation()
			c.PowerLoss(survivingPercent(rng), rng.Uint64(), c.Names()...)
			c.recover(survivor)
			c.Up(survivor)
			l.AwaitMore(20)
			f := c.Node(survivor).Raft().Formation()
			if f.Generation <= before.Generation || f.Predecessors[len(before.Predecessors)] != before.ID {
				t.Fatalf("formation %+v does not follow %+v", f, before)
			}
			others := c.others(survivor)
			c.replaceAll(others...)
			c.Await("all groups have three voters", func() bool { return len(voters(c.Node(others[0]).Group(0))) == 3 })
			c.Down(survivor)
			l.AwaitMore(20)
			c.Up(survivor)
		}
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}
