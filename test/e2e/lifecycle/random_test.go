//go:build e2e

package lifecycle

import (
	"cmp"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/ledger"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

var randomSeeds = flag.Int("seeds", 1, "number of seeds for TestG12RandomChangesAndFaultsLoseNoAcceptedMessage")

// Each round runs a membership change or a backup under load, while nodes are killed, paused and partitioned. Then the
// faults end, and the cluster must become healthy with exactly the expected voters. At the end no accepted message may
// be missing, in the cluster or in a new one that is restored from a backup.
//
// The seed fixes the order of the changes, and the kind, time and target role of each fault. With an even seed, each
// shard is on three of up to seven members, so that the changes move replicas. test/sim adds power loss to such changes.
func TestG12RandomChangesAndFaultsLoseNoAcceptedMessage(t *testing.T) {
	testenv.SoakOnly(t)
	for seed := range testenv.Seeds(*randomSeeds) {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			rng := rand.New(rand.NewPCG(seed, 0))
			r := &randomRun{rng: rng, placed: seed%2 == 0}
			o := r.options(1 + 2*rng.IntN(2))
			o.Growable = true
			o.Proxies = true
			s := begin(t, o)
			r.Scenario = s
			r.nemesis = &nemesis{Scenario: s, rng: rng}
			t.Cleanup(r.saveLogs)
			r.load = startWorkload(s)
			r.runAll()
			r.load.finish()
			r.checkCoverage(s.End())
			if !t.Failed() {
				r.restore()
			}
		})
	}
}

// randomRun is the state of one seed.
type randomRun struct {
	*actor.Scenario
	rng     *rand.Rand
	load    *workload
	nemesis *nemesis
	placed  bool // each shard has three replicas

	added   int             // nodes with new names so far
	former  []*cluster.Node // every node that has been removed or replaced
	missing []*cluster.Node // former nodes that return with their old directories in the next round
	dead    []*cluster.Node // nodes that were retired for this round, and stay down until it ends
	backups []backupFile

	backingUp bool // the next round includes a backup, which has no phases to wait for
}

// size returns the number of members that this run uses in place of n. Only more than three have replicas to move.
func (r *randomRun) size(n int) int {
	if r.placed {
		return n + 2
	}
	return n
}

// options describes a cluster of r.size(nodes) members.
func (r *randomRun) options(nodes int) cluster.Options {
	o := cluster.Options{Nodes: r.size(nodes), Config: workloadConfig}
	if r.placed {
		o.Replicas = 3
	}
	return o
}

type backupFile struct {
	path     string
	contents *ledger.Backup
}

// step is a kind of round, and the numbers of members at which it may begin.
type step struct {
	name     string
	min, max int
	run      func(*randomRun)
}

// Steps that destroy a copy begin with at least three members, so that a quorum keeps its data. A command that removes a
// node needs another member, at which it watches the progress.
var (
	addOne    = step{"add", 1, 4, func(r *randomRun) { r.add(1) }}
	removeOne = step{"remove", 2, 5, func(r *randomRun) { r.remove(1) }}
	steps     = []step{
		addOne,
		removeOne,
		{"add two", 1, 3, func(r *randomRun) { r.add(2) }},
		{"remove two", 3, 5, func(r *randomRun) { r.remove(2) }},
		{"remove a dead node", 3, 5, (*randomRun).removeDead},
		{"add and remove concurrently", 3, 4, (*randomRun).addAndRemove},
		{"replace a live node", 2, 4, func(r *randomRun) { r.replace(false) }},
		{"replace a dead node", 3, 5, func(r *randomRun) { r.replace(true) }},
		{"replace a disk", 3, 5, (*randomRun).replaceDisk},
		{"replace a host", 3, 5, (*randomRun).replaceHost},
		{"drain", 2, 5, (*randomRun).drain},
		{"rebalance", 2, 5, func(r *randomRun) { r.round(nil, nil, r.command("cluster", "rebalance")) }},
		{"back up", 3, 5, (*randomRun).backUp},
		{"back up during an add", 2, 4, (*randomRun).backUpAndAdd},
	}
)

// runAll runs every step once, in random order. It first grows or shrinks the cluster if a step needs that.
func (r *randomRun) runAll() {
	for _, i := range r.rng.Perm(len(steps)) {
		for len(r.Cluster.Nodes) < r.size(steps[i].min) {
			r.run(addOne)
		}
		for len(r.Cluster.Nodes) > r.size(steps[i].max) {
			r.run(removeOne)
		}
		r.run(steps[i])
	}
	if len(r.missing) > 0 {
		r.run(step{name: "return the remaining former nodes", run: func(r *randomRun) { r.round(nil, nil) }})
	}
}

func (r *randomRun) run(s step) {
	r.Step("=== %s at %s; the members are %v", s.name, time.Now().Format(time.TimeOnly), namesOf(r.Cluster.Nodes))
	s.run(r)
	if r.T.Failed() {
		r.T.FailNow()
	}
}

// pick returns n different members.
func (r *randomRun) pick(n int) []*cluster.Node {
	nodes := slices.Clone(r.Cluster.Nodes)
	r.rng.Shuffle(len(nodes), func(i, j int) { nodes[i], nodes[j] = nodes[j], nodes[i] })
	return nodes[:n]
}

// newNode starts an empty node, with publishers. It gets a new name if name is empty.
func (r *randomRun) newNode(name string) *cluster.Node {
	if name == "" {
		r.added++
		// The names fall before, between and after the others, because their order decides which nodes lead.
		name = fmt.Sprintf("%c%d", 'a'+r.rng.IntN(5), r.added)
	}
	n := r.Cluster.NewNode(name)
	n.Start()
	r.load.publishAt(n)
	return n
}

// retire kills a node, and keeps its directory.
func (r *randomRun) retire(n *cluster.Node) {
	r.Cluster.Retire(n)
	r.load.stopAt(n)
	r.former, r.dead = append(r.former, n), append(r.dead, n)
}

func (r *randomRun) add(count int) {
	args := []string{"cluster", "add"}
	var joining []*cluster.Node
	for i := range count {
		joining = append(joining, r.newNode(""))
		args = append(args, joining[i].Spec())
	}
	r.round(joining, nil, r.command(args...))
}

func (r *randomRun) remove(count int) {
	leaving := r.pick(count)
	r.round(leaving, leaving, r.command(append([]string{"cluster", "remove", "--yes"}, namesOf(leaving)...)...))
}

func (r *randomRun) removeDead() {
	old := r.pick(1)[0]
	r.retire(old)
	r.round(nil, nil, r.command("cluster", "remove", "--yes", old.Name))
}

func (r *randomRun) addAndRemove() {
	old := r.pick(1)[0]
	n := r.newNode("")
	r.round([]*cluster.Node{old, n}, []*cluster.Node{old},
		r.command("cluster", "add", n.Spec()), r.command("cluster", "remove", "--yes", old.Name))
}

func (r *randomRun) replace(dead bool) {
	leaving := r.pick(1)
	old := leaving[0]
	if dead {
		r.retire(old)
		leaving = nil
	}
	n := r.newNode("")
	r.round(append([]*cluster.Node{n}, leaving...), leaving, r.command("cluster", "replace", "--yes", old.Name, n.Spec()))
}

// replaceDisk restarts a member with an empty directory.
func (r *randomRun) replaceDisk() {
	n := r.pick(1)[0]
	n.Kill()
	n.Wipe()
	r.Cluster.Configure(n, r.Cluster.Nodes...) // an empty directory finds the cluster only through cluster.nodes
	n.Restart()
	r.round([]*cluster.Node{n}, nil, r.command("cluster", "replace", "--yes", n.Name))
}

// replaceHost gives a member a new address and an empty directory. The old node later returns under the same name.
func (r *randomRun) replaceHost() {
	old := r.pick(1)[0]
	r.retire(old)
	n := r.newNode(old.Name)
	r.round([]*cluster.Node{n}, nil, r.command("cluster", "replace", "--yes", n.Spec()))
}

func (r *randomRun) drain() {
	n := r.pick(1)
	r.round(n, nil, r.command("cluster", "drain", n[0].Name))
	r.round(n, nil, r.command("cluster", "resume", n[0].Name))
}

func (r *randomRun) backUp() {
	defer r.load.pauseConsumers()()
	r.round(nil, nil, r.backup())
}

func (r *randomRun) backUpAndAdd() {
	n := r.newNode("")
	r.round([]*cluster.Node{n}, nil, r.command("cluster", "add", n.Spec()), r.backup())
}

// operation is an operator's command. The round repeats it at other nodes until it succeeds.
type operation func(at *cluster.Node) error

func (r *randomRun) command(args ...string) operation {
	r.Step("posthouse %s", strings.Join(args, " "))
	return func(at *cluster.Node) error {
		_, err := at.Command(slices.Concat(args, []string{"--wait", actor.Timeout.String()})...)
		return err
	}
}

func (r *randomRun) backup() operation {
	path := filepath.Join(r.T.TempDir(), "backup")
	r.backingUp = true
	delay := time.Duration(r.rng.Int64N(int64(2 * time.Second))) // so that a fault may also begin before the backup
	return func(at *cluster.Node) error {
		time.Sleep(delay)
		delay = 0
		contents := r.Ledger.BeginBackup()
		if _, err := at.Command("backup", "create", path); err != nil {
			return err
		}
		contents.End()
		r.backups = append(r.backups, backupFile{path, contents})
		return nil
	}
}

// round runs operations concurrently with each other and with faults, which prefer the subjects. When it returns, the
// leaving nodes are retired and the cluster is healthy.
func (r *randomRun) round(subjects, leaving []*cluster.Node, operations ...operation) {
	r.load.follow(r.Cluster.Nodes)
	for _, n := range r.missing {
		r.Step("former node %s returns with its old directory", n.Name)
		n.Restart()
		r.load.publishAt(n)
	}
	results := make(chan error, len(operations))
	for _, op := range operations {
		nodes := r.pick(len(r.Cluster.Nodes))
		go func() { results <- r.repeat(op, nodes) }()
	}
	early := r.rng.IntN(3) == 0 || r.backingUp
	r.backingUp = false
	r.nemesis.attack(subjects, leaving, early, func() bool { return len(results) < len(operations) })
	for range operations {
		if err := <-results; err != nil {
			r.T.Fatalf("%v\n%s", err, r.status())
		}
	}
	for _, n := range slices.Concat(leaving, r.missing) {
		r.awaitExclusion(n)
		r.load.stopAt(n)
	}
	for _, n := range leaving {
		r.retire(n)
	}
	r.missing, r.dead = r.dead, nil
	r.load.follow(r.Cluster.Nodes)
	awaitVoters(r.Scenario)
	r.Step("the cluster is healthy")
	r.load.awaitProgress()
}

// repeat runs an operation at one node after another, until it succeeds or the time is up.
func (r *randomRun) repeat(op operation, nodes []*cluster.Node) error {
	deadline := time.Now().Add(5 * actor.Timeout)
	for i := 0; r.T.Context().Err() == nil; i++ {
		err := op(nodes[i%len(nodes)])
		if err == nil || time.Now().After(deadline) {
			return err
		}
		lines := strings.Split(strings.TrimSpace(err.Error()), "\n")
		if last := lines[len(lines)-1]; r.T.Context().Err() == nil {
			r.Step("  the command failed at node %s: %.200s", nodes[i%len(nodes)].Name, last[max(strings.LastIndex(last, "posthouse: "), 0):])
		}
		time.Sleep(500 * time.Millisecond)
	}
	return r.T.Context().Err()
}

// awaitExclusion waits until a node that is no longer a member has exited.
func (r *randomRun) awaitExclusion(n *cluster.Node) {
	r.Eventually(func() bool { return !n.Running() }, func() string { return "former node " + n.Name + " still runs" })
	if err := n.WaitExit(actor.Timeout); !exitedWith(err, cluster.ExitConfig) {
		r.T.Fatalf("former node %s: got %v, want exit code %d", n.Name, err, cluster.ExitConfig)
	}
}

// status returns what each node's `cluster status` prints.
func (r *randomRun) status() (text string) {
	for _, n := range r.Cluster.Nodes {
		out, err := n.Command("cluster", "status")
		text += fmt.Sprintf("status at node %s: %v\n%s", n.Name, err, out)
	}
	return text
}

// awaitVoters waits until every node reports a healthy cluster without moves. Each group's voters are then exactly the
// nodes, or as many of them as the cluster has replicas.
func awaitVoters(s *actor.Scenario) {
	s.T.Helper()
	want := namesOf(s.Cluster.Nodes)
	problem := func(n *cluster.Node) error {
		var view admin.Cluster
		if err := n.Get(admin.PathCluster, &view); err != nil {
			return err
		}
		replicas := min(cmp.Or(view.Replicas, len(want)), len(want))
		isComplete := len(view.Nodes) == len(want) && len(view.Groups) > 0 && len(view.Moves) == 0
		if view.Degraded || !isComplete || view.FailuresTolerated != (replicas-1)/2 {
			return fmt.Errorf("%+v", view)
		}
		for _, g := range view.Groups {
			count := replicas
			if g.ID == 0 {
				count = len(want)
			}
			voting := slices.DeleteFunc(slices.Clone(want), func(name string) bool { return !slices.Contains(g.Voters, name) })
			if len(voting) != count || len(g.Replicas) != count {
				return fmt.Errorf("want %d of %v as the voters: %+v", count, want, g)
			}
		}
		return nil
	}
	for _, n := range s.Cluster.Nodes {
		var err error
		s.Eventually(func() bool { err = problem(n); return err == nil },
			func() string { return fmt.Sprintf("the cluster is not healthy at node %s: %v", n.Name, err) })
	}
}

// checkCoverage fails a run in which too little has happened to prove anything.
func (r *randomRun) checkCoverage(result *ledger.Result) {
	logged := func(text string) (count int) {
		for _, n := range slices.Concat(r.Cluster.Nodes, r.former) {
			count += strings.Count(n.Log(), text)
		}
		return count
	}
	wantSnapshots := r.added
	wantMoves := 0
	if r.placed {
		wantSnapshots = 1 // only one shard needs a snapshot, and not every new member gets it
		wantMoves = r.added
	}
	for _, c := range []struct {
		what      string
		got, want int
	}{
		{"accepted messages", result.Accepted, 10_000},
		{"publishes that a fault interrupted", result.Unknown, 1},
		{"nodes added", r.added, 7},
		{"nodes removed", len(r.former), 8},
		{"snapshots installed", logged("installed a snapshot from the leader"), wantSnapshots},
		{"replicas discarded after a move", logged("discarded the replica, because other members"), wantMoves},
		{"kills during a change", r.nemesis.kills, 3},
		{"other faults during a change", r.nemesis.others, 5},
		{"backups", len(r.backups), 2},
	} {
		r.Step("%s: %d", c.what, c.got)
		if c.got < c.want {
			r.T.Errorf("%s: got %d, want at least %d", c.what, c.got, c.want)
		}
	}
}

// restore stops the cluster, and restores each backup into a new one of random size.
func (r *randomRun) restore() {
	r.Cluster.KillAll()
	for _, b := range r.backups {
		c := cluster.Start(r.T, r.options(1+r.rng.IntN(3)))
		c.KillAll()
		for _, n := range c.Nodes {
			n.Wipe()
		}
		r.Step("=== restore a backup into %v", namesOf(c.Nodes))
		if _, err := c.Nodes[0].Offline("backup", "restore", b.path); err != nil {
			r.T.Fatal(err)
		}
		for _, n := range c.Nodes {
			n.Restart()
		}
		s := actor.Begin(r.T, c)
		awaitVoters(s)
		c.WaitReady(actor.Timeout)
		var records map[string]*ledger.Subscriber
		s.Ledger, records = b.contents.Restore()
		if missing, _ := s.Ledger.Outstanding(records["archive"]); missing < backlogMessages {
			r.T.Errorf("the backup has to hold only %d messages, want at least %d", missing, backlogMessages)
		}
		w := resumeWorkload(s, records)
		w.awaitProgress()
		w.finish()
		s.End()
		c.KillAll()
	}
}

// saveLogs writes each node's whole log to the directory that `go test -artifacts` keeps.
func (r *randomRun) saveLogs() {
	for _, n := range slices.Concat(r.Cluster.Nodes, r.former) {
		if err := os.WriteFile(filepath.Join(r.T.ArtifactDir(), filepath.Base(n.Dir)+".log"), []byte(n.Log()), 0o644); err != nil {
			r.T.Error(err)
		}
	}
}

// namesOf returns the sorted names of nodes.
func namesOf(nodes []*cluster.Node) (names []string) {
	for _, n := range nodes {
		names = append(names, n.Name)
	}
	slices.Sort(names)
	return names
}
