package sim

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// rosterGroups are the groups of the membership tests. Group 0 commits the member list.
var rosterGroups = []uint32{0, 1}

// startRoster returns a cluster that is ready, with a load on each group. Each letter of nodes is the name of a node.
func startRoster(t *testing.T, nodes string, tune ...func(string, *raft.Config)) (*Cluster, []*Load) {
	return startWithLoads(t, Options{Nodes: letters(nodes), Groups: rosterGroups, Think: 50 * time.Millisecond}, tune...)
}

// startWithLoads is like startRoster, for any options but Tune.
func startWithLoads(t *testing.T, o Options, tune ...func(string, *raft.Config)) (*Cluster, []*Load) {
	o.Tune = func(node string, rc *raft.Config) {
		shortLog(node, rc)
		rc.NoBalance = false
		for _, f := range tune {
			f(node, rc)
		}
	}
	c := Start(t, o)
	var loads []*Load
	for _, id := range o.Groups {
		loads = append(loads, c.StartLoad(id, "l", 300))
	}
	awaitMore(loads, 10)
	c.awaitMembers(strings.Join(o.Nodes, ""))
	return c, loads
}

func letters(s string) []string { return strings.Split(s, "") }

func peersOf(nodes string) (peers []raft.Peer) {
	for _, name := range letters(nodes) {
		peers = append(peers, raft.Peer{Name: name, Address: name})
	}
	return peers
}

func awaitMore(loads []*Load, n int) {
	for _, l := range loads {
		l.AwaitMore(n)
	}
}

// upEmpty starts nodes with empty directories.
func (c *Cluster) upEmpty(nodes string) {
	for _, name := range letters(nodes) {
		if c.Node(name) == nil {
			c.Add(name)
		}
	}
	for _, name := range letters(nodes) {
		c.Down(name)
		c.Wipe(name)
		c.Up(name)
	}
}

// tryChange sends a change to the leader of group 0, once.
func (c *Cluster) tryChange(change raft.RosterChange) error {
	leader := c.currentLeader(0)
	if leader == "" {
		return raft.ErrNotLeader
	}
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	_, err := c.Node(leader).Raft().ChangeRoster(ctx, change)
	return err
}

// decide repeats a change until it is committed or refused.
func (c *Cluster) decide(change raft.RosterChange) (err error) {
	c.T.Helper()
	c.Await(fmt.Sprintf("a decision on %+v", change), func() bool {
		err = c.tryChange(change)
		return err == nil || errors.Is(err, raft.ErrRefused)
	})
	return err
}

func (c *Cluster) change(change raft.RosterChange) {
	c.T.Helper()
	if err := c.decide(change); err != nil {
		c.T.Fatalf("%+v: %v\n%s", change, err, c.describe())
	}
}

// awaitMembers waits until the given nodes are the members, and the groups have exactly the replicas that the Roster wants.
// Those that are up have then caught up.
func (c *Cluster) awaitMembers(nodes string) {
	c.T.Helper()
	c.Await("the members are "+nodes, func() bool {
		return !slices.ContainsFunc(letters(nodes), func(name string) bool { return !c.Node(name).sees(nodes) })
	})
}

func (n *Node) sees(nodes string) bool {
	if n.Raft() == nil {
		return true
	}
	roster, _ := n.Raft().Roster()
	if !slices.EqualFunc(roster.Nodes, letters(nodes), func(p raft.Peer, name string) bool { return p.Name == name && !p.Leaving }) {
		return false
	}
	awaitsPlacement := roster.Replicas != 0 && len(nodes) > roster.Replicas && roster.Placement == nil
	if awaitsPlacement || len(roster.Moving)+len(roster.Planned) > 0 {
		return false
	}
	for id := uint32(0); n.Group(id) != nil; id++ {
		g := n.Group(id)
		hosts := slices.DeleteFunc(letters(nodes), func(name string) bool { return !roster.Hosts(id, name) })
		isSettled := g.CaughtUp() && len(g.Members()) == len(hosts) && slices.Equal(g.CommittedVoters(), hosts)
		if !roster.Hosts(id, n.Name) {
			isSettled = g.Dormant() && n.isEmpty(id)
		}
		if !isSettled {
			return false
		}
	}
	return true
}

// isEmpty reports whether the node has neither a log nor a state of the group.
func (n *Node) isEmpty(group uint32) bool {
	return n.Store().Log(group).Last() == 0 && n.position(group) == "" && n.Machine(group).Count() == 0
}

func (c *Cluster) awaitExcluded(nodes string) {
	c.T.Helper()
	for _, name := range letters(nodes) {
		excluded := c.Node(name).Raft().Excluded()
		await(c.T, name+" is excluded", excluded.Done())
		if err := context.Cause(excluded); !errors.Is(err, raft.ErrRemoved) || !strings.Contains(err.Error(), "cluster add") {
			c.T.Errorf("%s was excluded with %q, want ErrRemoved and the remedy", name, err)
		}
	}
}

// finish checks that the loads still make progress, and that every replica has every accepted command.
func (c *Cluster) finish(loads []*Load) {
	c.T.Helper()
	awaitMore(loads, 5)
	for _, l := range loads {
		l.Stop()
	}
	for _, id := range c.opts.Groups {
		c.Settle(id)
		c.Check(id)
	}
}

func TestG12ClusterGrowsAndShrinksUnderLoad(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, loads := startRoster(t, "a")
		c.upEmpty("bc")
		c.Await("b knows that it must be added", func() bool { return c.Node("b").Raft().JoinStatus().Unlisted })
		if r, _ := c.Node("b").Raft().Roster(); r.Version != 0 {
			t.Fatalf("b has joined without being added: %+v", r)
		}
		c.change(raft.RosterChange{Add: peersOf("bc")})
		c.awaitMembers("abc")
		c.upEmpty("de")
		c.change(raft.RosterChange{Add: peersOf("de")})
		c.awaitMembers("abcde")
		awaitMore(loads, 5)
		c.change(raft.RosterChange{Remove: letters("ab")}) // the leaders of both groups
		c.awaitMembers("cde")
		c.awaitExcluded("ab")
		awaitMore(loads, 5)
		c.change(raft.RosterChange{Remove: letters("cd")})
		c.awaitMembers("e")
		c.awaitExcluded("cd")
		c.finish(loads)
	})
}

// A dead node is replaced. Its directory then returns, and is excluded for good, also once its name is in use again.
func TestG12DeadNodeIsReplacedAndStaysExcluded(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, loads := startRoster(t, "abc")
		c.Crash("c", 0, 1)
		old := c.Node("c").FS.Kill()
		if err := c.decide(raft.RosterChange{Remove: letters("b")}); err == nil || !strings.Contains(err.Error(), "c is down") {
			t.Fatalf("removing b while c is down: got %v, want a refusal", err)
		}
		c.upEmpty("d")
		c.change(raft.RosterChange{Add: peersOf("d"), Remove: letters("c")})
		c.awaitMembers("abd")
		c.Up("c")
		c.awaitExcluded("c")
		if err := c.decide(raft.RosterChange{Add: peersOf("c")}); err == nil || !strings.Contains(err.Error(), "has the data") {
			t.Fatalf("adding the removed directory: got %v, want a refusal", err)
		}
		c.Crash("c", 0, 1)
		c.Net.Unplug("c")
		c.Up("c")
		if c.Node("c").Raft().Excluded().Err() == nil || c.Node("c").Group(1).Err() == nil {
			t.Error("the exclusion did not survive a restart")
		}
		c.Net.Plug("c")

		c.upEmpty("c")
		c.change(raft.RosterChange{Add: peersOf("c")})
		c.awaitMembers("abcd")
		c.Down("c")
		current := c.Node("c").FS
		c.Node("c").FS = old
		c.Up("c")
		c.awaitExcluded("c")
		c.Down("c")
		c.Node("c").FS = current
		c.Up("c")
		c.awaitMembers("abcd")
		c.finish(loads)
	})
}

// A voter that was asked to leave stays while the quorum needs it.
func TestG12RemovalWaitsForTheQuorum(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, loads := startRoster(t, "abc")
		c.upEmpty("d")
		c.change(raft.RosterChange{Add: peersOf("d"), Remove: letters("b")})
		c.Crash("d", 0, 1)
		time.Sleep(2 * time.Second)
		if got := c.Node("a").Group(1).CommittedVoters(); !slices.Equal(got, letters("abc")) {
			t.Fatalf("the voters are %v before d has joined", got)
		}
		c.change(raft.RosterChange{Remove: letters("d")})
		c.Crash("c", 0, 1)
		time.Sleep(3 * time.Second)
		awaitMore(loads, 5)
		c.Up("c")
		c.awaitMembers("ac")
		c.finish(loads)
	})
}

// A member is down while all nodes that it knows are replaced. It finds the cluster through its configuration.
func TestG12MemberOutlivesItsPeers(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, loads := startRoster(t, "abc")
		c.Down("c")
		c.upEmpty("de")
		c.change(raft.RosterChange{Add: peersOf("de"), Remove: letters("ab")})
		c.awaitMembers("cde")
		c.Down("a")
		c.Down("b")
		tune := c.opts.Tune
		c.opts.Tune = func(_ string, rc *raft.Config) { rc.Peers = peersOf("abc") }
		c.Up("c")
		time.Sleep(3 * time.Second)
		if r, _ := c.Node("c").Raft().Roster(); r.Version != 1 {
			t.Fatalf("c took a member list from a node that it does not know: %+v", r)
		}
		c.Down("c")
		c.opts.Tune = tune
		c.Up("c")
		c.awaitMembers("cde")
		c.finish(loads)
	})
}

// A single node without an address cannot grow until it is restarted with one.
func TestSingleNodeAdoptsItsAddress(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Nodes: letters("a"), Groups: rosterGroups, Tune: func(_ string, rc *raft.Config) { rc.Peers = nil }})
		err := c.decide(raft.RosterChange{Add: peersOf("b")})
		if err == nil || !strings.Contains(err.Error(), "restart it with a cluster.nodes") {
			t.Fatalf("got %v, want a refusal with the remedy", err)
		}
		c.Down("a")
		c.opts.Tune = nil
		c.Up("a")
		c.upEmpty("b")
		c.change(raft.RosterChange{Add: peersOf("b")})
		c.awaitMembers("ab")
		c.Down("b")
		c.opts.Tune = func(_ string, rc *raft.Config) { rc.Peers = nil }
		c.Up("b")
		c.awaitMembers("ab") // with the address from the member list
	})
}

func TestDrainAndRebalanceMoveLeaders(t *testing.T) {
	bubble(t, func(t *testing.T) {
		groups := []uint32{0, 1, 2, 3}
		c := Start(t, Options{Groups: groups, Tune: func(_ string, rc *raft.Config) { rc.NoBalance, rc.BalanceStable = false, time.Hour }})
		leaders := func() (s string) {
			for _, id := range groups {
				s += c.currentLeader(id)
			}
			return s
		}
		awaitLeaders := func(want string) {
			t.Helper()
			c.Await("the leaders are "+want, func() bool { return leaders() == want })
		}
		c.awaitMembers("abc")
		c.Await("every group has a leader", func() bool { return len(leaders()) == len(groups) })
		c.change(raft.RosterChange{Rebalance: true})
		awaitLeaders("abca")
		c.change(raft.RosterChange{Drain: letters("a")})
		awaitLeaders("bbcc")
		c.change(raft.RosterChange{Drain: letters("b")})
		awaitLeaders("cccc")
		c.Down("c")
		c.Await("the drained nodes lead", func() bool { return len(leaders()) == len(groups) })
		c.Up("c")
		awaitLeaders("cccc")
		c.change(raft.RosterChange{Resume: letters("ab")})
		time.Sleep(2 * time.Second)
		awaitLeaders("cccc")
		c.change(raft.RosterChange{Rebalance: true})
		awaitLeaders("abca")
	})
}

// Changes that are sent at the same time all take effect.
func TestConcurrentRosterChangesAllTakeEffect(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Nodes: letters("a"), Groups: rosterGroups})
		c.awaitMembers("a")
		c.upEmpty("bcd")
		errs := make(chan error)
		for _, p := range peersOf("bcd") {
			go func() { errs <- c.tryChange(raft.RosterChange{Add: []raft.Peer{p}}) }()
		}
		if err := errors.Join(<-errs, <-errs, <-errs); err != nil {
			t.Fatal(err)
		}
		c.awaitMembers("abcd")
	})
}

// stepLog is a log handler that reports the node at each step of a membership change.
type stepLog struct {
	slog.Handler
	node  string
	steps chan<- string
}

func (h stepLog) Enabled(context.Context, slog.Level) bool { return true }
func (h stepLog) WithAttrs([]slog.Attr) slog.Handler       { return h }

func (h stepLog) Handle(_ context.Context, r slog.Record) error {
	if r.Message == "changing membership" || r.Message == "the member list has changed" {
		h.steps <- h.node
	}
	return nil
}

// The leader is replaced. At each step either the node that takes it crashes, or all nodes lose power.
func TestG12ReplacementFinishesDespiteACrashAtAnyStep(t *testing.T) {
	const steps = 12 // three nodes adopt each of two versions, and two groups add, promote and remove
	for step := 0; step < steps; step += testenv.Size(5, 1) {
		t.Run(fmt.Sprint("step=", step), func(t *testing.T) {
			t.Parallel()
			rounds(t, testenv.Size(1, 4), func(t *testing.T, rng *rand.Rand) {
				taken := make(chan string, 1000)
				c, loads := startRoster(t, "abc", func(node string, rc *raft.Config) {
					rc.Logger = slog.New(stepLog{slog.DiscardHandler, node, taken})
				})
				c.upEmpty("d")
				change := raft.RosterChange{Add: peersOf("d"), Remove: letters("a")}
				sent := make(chan error, 1)
				c.Leader(0)
				go func() { sent <- c.tryChange(change) }()
				var victims []string
				for range step + 1 {
					victims = []string{await(t, "the next step", taken)}
				}
				sleepRandom(rng, 4*delay)
				if rng.IntN(2) == 0 {
					victims = c.Names()
				}
				c.PowerLoss(survivingPercent(rng), rng.Uint64(), victims...)
				sleepRandom(rng, 2*time.Second)
				for _, name := range victims {
					c.Up(name)
				}
				<-sent // the first step follows the commit, so the change needs no repetition
				c.awaitMembers("bcd")
				c.awaitExcluded("a")
				c.finish(loads)
			})
		})
	}
}

// The first node of a grown cluster is emptied, and still lists only itself.
func TestG12EmptiedFounderFormsNoSecondCluster(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, loads := startRoster(t, "a", func(node string, rc *raft.Config) {
			if node == "a" {
				rc.Peers = peersOf("a")
			}
		})
		for _, l := range loads {
			l.Stop()
		}
		c.upEmpty("bc")
		c.change(raft.RosterChange{Add: peersOf("bc")})
		c.awaitMembers("abc")
		reports := func(text string) {
			c.Await("b reports "+text, func() bool { return strings.Contains(fmt.Sprint(c.Node("b").Raft().Refusals()), text) })
		}

		c.upEmpty("a")
		time.Sleep(10 * time.Second)
		if s := c.Node("a").Raft().JoinStatus(); !strings.Contains(s.Problem, "lists only this node") {
			t.Fatalf("a has formed a second cluster, or names no remedy: %+v", s)
		}
		reports("does not list the members")

		c.Down("a")
		c.Net.Unplug("a")
		c.Up("a")
		await(t, "a forms a cluster while no member can reach it", c.Node("a").Raft().Formed())
		c.Net.Plug("a")
		c.Await("a reports the other cluster", func() bool { return c.Node("a").Raft().SecondCluster() != "" })
		reports("belongs to another cluster")
	})
}

// A single node is needed for clients until its replacement votes. A replacement that has failed can be replaced.
func TestG12SingleNodeOutlivesItsReplacement(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, loads := startRoster(t, "a")
		c.upEmpty("b")
		c.change(raft.RosterChange{Add: peersOf("b"), Remove: letters("a")})
		c.Crash("b", 0, 1)
		awaitMore(loads, 20)
		if !c.Node("a").Raft().Irreplaceable() {
			t.Error("a would refuse clients, although no other node votes")
		}
		c.upEmpty("c")
		c.change(raft.RosterChange{Add: peersOf("c"), Remove: letters("b")})
		c.awaitMembers("c")
		if c.Node("a").Raft().Irreplaceable() {
			t.Error("a would still serve clients")
		}
		c.finish(loads)
	})
}

// A single node stays the only voter of every group until its replacement has copied all of them.
func TestG12SingleNodeStaysTheOnlyVoterDuringTheCopy(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, loads := startRoster(t, "a")
		awaitMore(loads, 300) // so that b needs snapshots
		c.upEmpty("b")
		held, release := make(chan struct{}), make(chan struct{})
		c.Node("b").FS.At("import.table", 0, func() {
			close(held)
			<-release
		})
		c.change(raft.RosterChange{Add: peersOf("b"), Remove: letters("a")})
		await(t, "b is copying one group", held)
		c.Await("b has copied the other group", func() bool { return c.Node("b").Machine(0).Count()+c.Node("b").Machine(1).Count() > 0 })
		time.Sleep(2 * time.Second)
		for _, id := range rosterGroups {
			if got := voters(c.Node("a").Group(id)); len(got) != 1 || !c.Node("a").Group(id).Leadership().Leader {
				t.Errorf("group %d has the voters %v, want only a", id, got)
			}
		}
		c.Net.Unplug("b")
		close(release)
		c.Down("b")
		c.upEmpty("c")
		c.change(raft.RosterChange{Add: peersOf("c"), Remove: letters("b")})
		c.awaitMembers("c")
		c.finish(loads)
	})
}
