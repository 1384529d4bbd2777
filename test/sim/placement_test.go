package sim

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// placedOptions describes a cluster with two groups besides group 0, and with the zones adg, beh and cf.
func placedOptions(nodes string, replicas int) Options {
	zones := map[string]string{"a": "x", "d": "x", "g": "x", "b": "y", "e": "y", "h": "y", "c": "z", "f": "z"}
	return Options{Nodes: letters(nodes), Groups: []uint32{0, 1, 2}, Replicas: replicas, Zones: zones, Think: 100 * time.Millisecond}
}

// latestRoster returns the Roster of the leader of group 0.
func (c *Cluster) latestRoster() raft.Roster { return c.Node(c.Leader(0)).Raft().CommittedRoster() }

// startSlowMove adds d to the cluster abc, and returns the group that has begun to move from a to d. The copy does not
// finish, because d reaches only a.
func (c *Cluster) startSlowMove() (group uint32) {
	c.T.Helper()
	c.Await("a leads group 0", func() bool { return c.currentLeader(0) == "a" })
	c.upEmpty("d")
	c.Net.Partition("d", "b", "c")
	c.change(raft.RosterChange{Add: peersOf("d")})
	c.Await("a move starts", func() bool { return len(c.latestRoster().Moving) == 1 })
	return c.latestRoster().Moving[0].Group
}

func TestG12ReplicasMoveOneAtATimeAndReturn(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, loads := startWithLoads(t, placedOptions("abc", 0))
		c.change(raft.RosterChange{Replicas: new(3)})
		if r := c.latestRoster(); r.Placement != nil {
			t.Fatalf("three members need no placement, but have %v", r.Placement)
		}
		c.upEmpty("def")
		c.change(raft.RosterChange{Add: peersOf("def")})
		c.Await("all replicas have moved", func() bool {
			first := len(c.Node(c.Leader(1)).Group(1).Members())
			second := len(c.Node(c.Leader(2)).Group(2).Members())
			if min(first, second) < 3 || first+second > 7 {
				t.Fatalf("the groups have %d and %d replicas; want three each, and one more for a move", first, second)
			}
			r := c.latestRoster()
			return len(r.Moving)+len(r.Planned) == 0
		})
		c.awaitMembers("abcdef")
		for _, name := range c.Names() {
			if n := c.Node(name); n.Group(1).Dormant() == n.Group(2).Dormant() {
				t.Errorf("%s does not store exactly one of the two groups: %v", name, c.latestRoster().Placement)
			}
		}
		for _, name := range letters("def") {
			if store := c.Node(name).Store(); store.Log(1).Generation()+store.Log(2).Generation() > 0 {
				t.Errorf("the new member %s has discarded a replica", name)
			}
		}

		// The peers must accept a node that restarts without a group that it once had.
		c.Crash("a", 0, 1)
		c.Up("a")
		c.awaitMembers("abcdef")

		c.change(raft.RosterChange{Remove: letters("def")})
		c.awaitMembers("abc")
		c.awaitExcluded("def")
		c.finish(loads)
	})
}

func TestG08LossOfAZoneStopsNoGroup(t *testing.T) {
	bubble(t, func(t *testing.T) {
		o := placedOptions("abcdef", 3)
		o.Zones = map[string]string{"a": "x", "b": "x", "c": "y", "d": "y", "e": "z", "f": "z"}
		c, loads := startWithLoads(t, o)
		before := c.latestRoster().Version
		for _, zone := range []string{"ab", "cd", "ef"} {
			c.PowerLoss(0, 1, letters(zone)...)
			lost := time.Now()
			awaitMore(loads, 2)
			if gap := time.Since(lost); gap > 3*time.Second {
				t.Errorf("without %s, the groups resumed after %v", zone, gap)
			}
			for _, name := range letters(zone) {
				c.Up(name)
			}
			c.awaitMembers("abcdef")
		}
		if r := c.latestRoster(); r.Version != before {
			t.Errorf("the failures have changed the Roster: %+v", r)
		}
		c.finish(loads)
	})
}

func TestG12OldReplicaVotesUntilItsMoveHasFinished(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, loads := startWithLoads(t, placedOptions("abc", 3))
		group := c.startSlowMove()
		c.Crash("d", 0, 1)

		// The Roster no longer wants the replica on a. It must survive a restart, and make the quorum when b fails.
		c.Crash("a", 0, 1)
		time.Sleep(2 * time.Second)
		c.Up("a")
		time.Sleep(2 * time.Second)
		c.Crash("b", 0, 1)
		loads[group].AwaitMore(3)

		c.heal()
		c.Up("b")
		c.Up("d")
		c.awaitMembers("abcd")
		c.finish(loads)
	})
}

func TestRemovingTheDestinationUndoesAMove(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, loads := startWithLoads(t, placedOptions("abc", 3))
		group := c.startSlowMove()
		replica := c.Node("a").Group(group).Replica()
		c.Crash("d", 0, 1)
		c.Await("the move says what it waits for", func() bool {
			return strings.Contains(c.Node("a").Raft().Moves(c.latestRoster())[0].Obstacle, "node d is down")
		})
		c.change(raft.RosterChange{Remove: letters("d")})
		c.awaitMembers("abc")
		if now := c.Node("a").Group(group).Replica(); now != replica {
			t.Errorf("a has replaced its replica %s with %s", replica, now)
		}
		c.finish(loads)
	})
}

func TestG12PowerLossDuringADiscardLeavesNothingBehind(t *testing.T) {
	testenv.SoakOnly(t)
	for _, point := range []string{"reseed.marked", "reseed.discarded", "reseed.done"} {
		t.Run(point, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				c, loads := startWithLoads(t, placedOptions("abc", 3))
				crashed := c.CrashAt("a", point, 0, 0, 1)
				c.upEmpty("d")
				c.change(raft.RosterChange{Add: peersOf("d")})
				c.CrashTo("a", await(t, "a discards a replica", crashed))
				c.Up("a")
				c.awaitMembers("abcd")

				c.change(raft.RosterChange{Remove: letters("d")})
				c.awaitMembers("abc")
				c.awaitExcluded("d")
				c.finish(loads)
			})
		})
	}
}

func TestG12DeadZoneIsRemovedAsAWhole(t *testing.T) {
	testenv.SoakOnly(t)
	bubble(t, func(t *testing.T) {
		c, loads := startWithLoads(t, placedOptions("abcdef", 3))
		c.PowerLoss(0, 1, "c", "f")
		err := c.decide(raft.RosterChange{Remove: letters("c")})
		if !errors.Is(err, raft.ErrRefused) || !strings.Contains(err.Error(), "would move to f, which is down") {
			t.Fatalf("removing only c: got %v, want a refusal that names f", err)
		}
		c.change(raft.RosterChange{Remove: letters("cf")})
		c.awaitMembers("abde")
		c.finish(loads)
	})
}

// awaitRemoval waits until the node is no longer a member, whatever moves remain.
func (c *Cluster) awaitRemoval(name string) {
	c.T.Helper()
	c.Await(name+" is removed", func() bool { return slices.Contains(c.latestRoster().Removed, name) })
}

func TestG12DeadMemberIsReplacedDespiteABlockedMove(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, loads := startWithLoads(t, placedOptions("abc", 3))
		c.startSlowMove()
		c.Crash("d", 0, 1)
		c.heal()
		c.upEmpty("f") // keeps the quorum of group 0
		c.change(raft.RosterChange{Add: peersOf("f")})
		c.Await("f votes in group 0", func() bool { return slices.Contains(c.Node("a").Group(0).CommittedVoters(), "f") })

		c.Crash("b", 0, 1)
		c.upEmpty("e")
		c.change(raft.RosterChange{Add: peersOf("e"), Remove: letters("b")})
		c.awaitRemoval("b")

		c.Up("d")
		c.awaitMembers("acdef")
		c.finish(loads)
	})
}

// useLargeSpaceLevels lets a disk count as full while writes still succeed.
func useLargeSpaceLevels(_ string, sc *storage.Config) {
	sc.FullSpace = 64 << 20
	sc.LowSpace = 128 << 20
	sc.WarnSpace = 256 << 20
}

func TestG10FullClusterReplacesAMemberThatIsTooSmall(t *testing.T) {
	bubble(t, func(t *testing.T) {
		o := placedOptions("abc", 3)
		o.Store = useLargeSpaceLevels
		c, loads := startWithLoads(t, o)
		c.upEmpty("de")
		for _, name := range letters("abc") {
			c.Node(name).FS.SetFree(56 << 20)
		}
		c.Node("d").FS.SetFree(100 << 20)
		time.Sleep(5 * time.Second) // the nodes measure their disks and replicas
		c.change(raft.RosterChange{Add: peersOf("d")})
		c.Await("d votes in group 0", func() bool { return slices.Contains(c.Node("d").Group(0).CommittedVoters(), "d") })
		obstacle := c.Node("a").Raft().Moves(c.latestRoster())[0].Obstacle
		if !strings.Contains(obstacle, "needs 129MiB free") || !strings.Contains(obstacle, "cluster replace d") {
			t.Errorf("the obstacle %q lacks the space or the remedy", obstacle)
		}

		c.change(raft.RosterChange{Add: peersOf("e"), Remove: letters("d")})
		c.awaitMembers("abce")
		c.awaitExcluded("d")
		c.finish(loads)
	})
}

func TestG10NewMemberBecomesReadyBesideAFullOne(t *testing.T) {
	bubble(t, func(t *testing.T) {
		o := placedOptions("abc", 3)
		o.Store = useLargeSpaceLevels
		c, loads := startWithLoads(t, o)
		c.upEmpty("d")
		c.Node("c").FS.SetFree(16 << 20)
		time.Sleep(5 * time.Second) // c measures its disk
		c.Await("c falls behind in group 0", func() bool { return !c.Node("c").Group(0).CaughtUp() })

		c.change(raft.RosterChange{Add: peersOf("d")})
		c.Await("d has caught up in group 0", c.Node("d").Group(0).CaughtUp)

		c.Node("c").FS.SetFree(1 << 30)
		c.awaitMembers("abcd")
		c.finish(loads)
	})
}

// A lagging voter stays ready, so the new member must not be ready before that voter knows of its promotion.
func TestG12NewMemberWaitsForALaggingVoter(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, placedOptions("abc", 3))
		c.awaitMembers("abc")
		c.upEmpty("d")
		leader := c.Leader(0)
		slow := slices.DeleteFunc(letters("abc"), func(name string) bool { return name == leader })[0]
		c.Await("the leader knows that all voters have caught up", func() bool {
			return !slices.ContainsFunc(c.Node(leader).Group(0).Survey(), func(r raft.Report) bool { return !r.CaughtUp })
		})
		c.Net.SetRate(slow, 8<<10)
		l := c.StartLoad(0, "l", 100_000)
		l.AwaitMore(5)
		l.Stop()

		// The wait ends before the voter reports its lag, which a node of release 0.1.0 never does.
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		if late := c.Node(leader).Raft().AwaitVoters(ctx); !slices.Contains(late[0], slow) {
			t.Errorf("the late voters are %v, want %s in group 0", late, slow)
		}
		time.Sleep(4 * time.Second)

		// A new member waits only for the voters that it has heard from, so its copy must take longer than its first contact.
		c.Net.SetRate(slow, 48<<10)
		c.Net.SetRate("d", 1<<20)
		c.change(raft.RosterChange{Add: peersOf("d")})
		c.Await("d votes in group 0", func() bool { return slices.Contains(c.Node("d").Group(0).CommittedVoters(), "d") })
		time.Sleep(time.Second)
		if c.Node("d").Group(0).CaughtUp() {
			t.Errorf("d is ready, although %s lacks its promotion", slow)
		}
		c.Net.SetRate(slow, 0)
		c.Await("d has caught up in group 0", c.Node("d").Group(0).CaughtUp)
	})
}

func TestG12FewerReplicasKeepTheRunningOnesWhileMembersAreDown(t *testing.T) {
	pairs := []string{"ad"} // without these, both groups could give up a running replica and keep a quorum
	if testenv.Soak() {
		pairs = strings.Fields("ab ac ad ae bc bd be cd ce de")
	}
	for _, down := range pairs {
		t.Run(down, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				c, loads := startWithLoads(t, placedOptions("abcde", 0))
				c.PowerLoss(0, 1, letters(down)...)
				c.change(raft.RosterChange{Replicas: new(3)})
				time.Sleep(5 * time.Second)
				awaitMore(loads, 3)
				for _, id := range c.opts.Groups {
					voters := c.Node(c.Leader(id)).Group(id).CommittedVoters()
					running := slices.DeleteFunc(voters, func(name string) bool { return strings.Contains(down, name) })
					if len(running) != 3 {
						t.Errorf("group %d has the running voters %v, want all three", id, running)
					}
				}

				for _, name := range letters(down) {
					c.Up(name)
				}
				c.awaitMembers("abcde")
				c.finish(loads)
			})
		})
	}
}

func TestFoundersMustAgreeOnReplicas(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: func(node string, rc *raft.Config) {
			if node == "c" {
				rc.Replicas = 3
			}
		}})
		lacksProblem := func(name string) bool {
			return !strings.Contains(c.Node(name).Raft().JoinStatus().Problem, "cluster.replicas")
		}
		c.Await("all nodes name the setting", func() bool { return !slices.ContainsFunc(c.Names(), lacksProblem) })
	})
}
