package sim

import (
	"errors"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
)

// What operators are told to do about damage works: without its state directory a node is filled by the others; without its log
// directory, in which its membership is, it refuses and names the whole data directory.
func TestDirectoriesMovedAway(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: small})
		l := c.StartLoad(1, "l", 2000)
		l.AwaitMore(100)
		was := c.releaseFront("c")
		c.Down("c")
		c.Node("c").FS.Delete(t, "data/state")
		c.Up("c")
		// Its log has no beginning any more, and leads to no state.
		c.Await("it comes back under another id", func() bool { return c.Node("c").Group(1).Status().Replica != was })
		c.replaced("c")
		l.AwaitMore(10)
		l.Stop()
		c.Settle(1)
		if err := c.Node("c").Group(1).Err(); err != nil {
			t.Errorf("without its state c takes no part: %v", err)
		}
		c.Check(1)
		c.Down("c")
		c.Node("c").FS.Delete(t, "data/log")
		var damage *storage.CorruptError
		if err := c.TryUp("c"); !errors.As(err, &damage) || !strings.Contains(damage.Remedy, "whole data directory") {
			t.Errorf("without its log c starts, or does not say what to do: %v", err)
		}
	})
}

// A node that is alone has nobody to get its state from: it refuses, and says so instead of what would not help.
func TestStateOfOneMovedAway(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Nodes: []string{"a"}, Tune: small})
		l := c.StartLoad(1, "l", 2000)
		l.AwaitMore(100)
		l.Stop()
		c.releaseFront("a")
		c.Down("a")
		kept := c.Node("a").FS.Kill()
		c.Node("a").FS.Delete(t, "data/state")
		if err := c.TryUp("a"); !errors.Is(err, raft.ErrInconsistent) || !strings.Contains(err.Error(), "put the state directory back") {
			t.Fatalf("without its state: %v", err)
		}
		// What it says helps.
		c.Node("a").FS = kept
		c.Up("a")
		c.Settle(1)
		c.Check(1)
	})
}

// releaseFront has a replica cut its log and hand the space back, so that no start finds the front again. It returns the replica's id.
func (c *Cluster) releaseFront(name string) string {
	c.T.Helper()
	g := c.Node(name).Group(1)
	c.Await(name+" has cut its log", func() bool { return g.Status().FirstIndex > 1 })
	if err := c.Node(name).Store().Log(1).ReleaseSpace(); err != nil {
		c.T.Fatal(err)
	}
	return g.Replica()
}
