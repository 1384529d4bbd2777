package sim

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

const nextLevel = storage.FeatureLevel + 1

// levelOptions makes every node support nextLevel, unless older contains its name.
func levelOptions(older map[string]bool) Options {
	return Options{
		Groups: rosterGroups,
		Store: func(node string, c *storage.Config) {
			if !older[node] {
				c.FeatureLevel = nextLevel
			}
		},
	}
}

func (c *Cluster) awaitLevel(level uint32) {
	c.T.Helper()
	for _, name := range c.Names() {
		c.Await("node "+name+" knows the cluster's level", func() bool {
			r, _ := c.Node(name).Raft().Roster()
			return r.FeatureLevel == level
		})
	}
}

func TestG12FeatureLevelIsRecordedOnEveryNode(t *testing.T) {
	bubble(t, func(t *testing.T) {
		older := map[string]bool{"c": true}
		c := Start(t, levelOptions(older))
		c.awaitMembers("abc")
		c.awaitLevel(storage.FeatureLevel)
		if err := c.decide(raft.RosterChange{FeatureLevel: nextLevel}); !errors.Is(err, raft.ErrRefused) {
			t.Fatalf("raising the level with an older member: got %v, want a refusal", err)
		}
		c.Down("c")
		older["c"] = false
		c.Up("c")
		c.Await("the level has risen", func() bool { return c.tryChange(raft.RosterChange{FeatureLevel: nextLevel}) == nil })
		c.awaitLevel(nextLevel)
		for _, name := range c.Names() {
			c.Down(name)
			sc := storagetest.Config(t, c.Node(name).FS, "data")
			sc.Node, sc.Logger = name, slog.New(slog.DiscardHandler)
			s, err := storage.Open(t.Context(), sc)
			if err == nil {
				s.Close()
				t.Errorf("an older build opens the directory of node %s", name)
			} else if !errors.Is(err, storage.ErrNewer) {
				t.Error(err)
			}
		}
	})
}

func TestNewClusterStartsAtTheLevelThatItsMembersShare(t *testing.T) {
	for want, older := range map[uint32]map[string]bool{storage.FeatureLevel: {"b": true}, nextLevel: nil} {
		t.Run(fmt.Sprint("level ", want), func(t *testing.T) {
			bubble(t, func(t *testing.T) { Start(t, levelOptions(older)).awaitLevel(want) })
		})
	}
}

// A node is rolled back just as the level rises, so its directory has the old level. This test cannot use a bubble,
// because Fatal blocks goroutines forever.
func TestG12NodeThatMissedTheNewLevelStops(t *testing.T) {
	testenv.SoakOnly(t)
	older, fatal := map[string]bool{"b": true}, make(chan error, 16)
	o := levelOptions(older)
	o.Fatal = func(_, _ string, err error) { fatal <- err }
	c := Start(t, o)
	c.awaitMembers("abc")
	c.awaitLevel(storage.FeatureLevel)
	c.Down("b")
	older["b"] = false
	c.Up("b")
	c.Await("the level may rise", func() bool { return c.tryChange(raft.RosterChange{FeatureLevel: nextLevel, DryRun: true}) == nil })
	victim := c.Names()[0]
	if c.Leader(0) == victim {
		victim = c.Names()[1]
	}
	// The victim stays live, but cannot persist the change.
	fs, gate := c.Node(victim).FS, make(chan struct{})
	fs.Inject(storagetest.Fault{Op: storagetest.Sync, Hang: gate})
	c.change(raft.RosterChange{FeatureLevel: nextLevel})
	c.unplug(victim)
	image := fs.Crash(0, 1)
	close(gate)
	c.CrashTo(victim, image)

	older[victim] = true
	go c.TryUp(victim) // it never returns if the node stops while it opens its groups
	if err := await(t, "the fatal error", fatal); !errors.Is(err, storage.ErrNewer) || !strings.Contains(err.Error(), "feature level") {
		t.Errorf("got %v, want ErrNewer with the levels", err)
	}
}
