package sim

import (
	"errors"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
)

// The remedies in damage errors work. Without its state directory a node is reseeded. Without its log directory, which
// holds its membership, it refuses to start and names the whole data directory.
func TestNodeRejoinsWithoutItsStateButNotWithoutItsLog(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: shortLog})
		l := c.StartLoad(1, "l", 2000)
		l.AwaitMore(100)
		was := c.awaitTruncated("c")
		c.Down("c")
		c.Node("c").FS.Delete(t, "data/state")
		c.Up("c")
		// The truncated log cannot rebuild the state.
		c.Await("it comes back under another id", func() bool { return c.Node("c").Group(1).Status().Replica != was })
		c.awaitReplaced("c")
		l.AwaitMore(10)
		l.Stop()
		c.Settle(1)
		if err := c.Node("c").Group(1).Err(); err != nil {
			t.Errorf("c did not rejoin without its state: %v", err)
		}
		c.Check(1)
		c.Down("c")
		c.Node("c").FS.Delete(t, "data/log")
		var damage *storage.CorruptError
		if err := c.TryUp("c"); !errors.As(err, &damage) || !strings.Contains(damage.Remedy, "whole data directory") {
			t.Errorf("starting c without its log: got %v, want an error with a remedy", err)
		}
	})
}

// A single node without its state refuses to start, and gives a remedy that works.
func TestSingleNodeWithoutItsStateRefusesToStart(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Nodes: []string{"a"}, Tune: shortLog})
		l := c.StartLoad(1, "l", 2000)
		l.AwaitMore(100)
		l.Stop()
		c.awaitTruncated("a")
		c.Down("a")
		backup := c.Node("a").FS.Kill()
		c.Node("a").FS.Delete(t, "data/state")
		if err := c.TryUp("a"); !errors.Is(err, raft.ErrInconsistent) || !strings.Contains(err.Error(), "put the state directory back") {
			t.Fatalf("without its state: %v", err)
		}
		// Follow the remedy.
		c.Node("a").FS = backup
		c.Up("a")
		c.Settle(1)
		c.Check(1)
	})
}

// awaitTruncated waits until a replica has truncated its log, and returns the replica's ID. A graceful stop makes the
// truncation durable.
func (c *Cluster) awaitTruncated(name string) string {
	c.T.Helper()
	g := c.Node(name).Group(1)
	c.Await(name+" has truncated its log", func() bool { return g.Status().FirstIndex > 1 })
	return g.Replica()
}
