package sim

import (
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// Random membership changes and moves of replicas run under load, among crashes, power losses and partitions. Once the
// faults end, the cluster converges on its member list and has every accepted command. So has a new cluster that is
// restored from its backup.
func TestG12RandomMembershipChangesConvergeWithoutLoss(t *testing.T) {
	testenv.SoakOnly(t)
	rounds(t, 5, func(t *testing.T, rng *rand.Rand) {
		c, loads := startWithLoads(t, placedOptions(pick(rng, []string{"a", "abc", "abcde"}), pick(rng, []int{0, 3, 3})))
		w := &randomWalk{Cluster: c, rng: rng}
		for _, name := range letters("abcdefgh") {
			if c.Node(name) == nil {
				c.Add(name)
			}
		}
		actions := []func(){w.add, w.add, w.remove, w.remove, w.replace, w.replace, w.drain, w.setReplicas, w.loseDisk,
			w.crash, w.crash, w.powerLoss, w.partition, w.repair, w.repair, w.repair}
		for range 60 {
			pick(rng, actions)()
			sleepRandom(rng, pick(rng, []time.Duration{5 * time.Millisecond, time.Second, 4 * time.Second}))
		}
		w.converge()
		c.finish(loads)
		t.Logf("%d changes were committed", w.changes)

		restored := New(t, placedOptions(pick(rng, []string{"a", "abc", "abcde"}), c.opts.Replicas))
		restored.Ledger = c.Ledger
		data := c.backUpGroups(pick(rng, w.members()))
		c.PowerLoss(0, 1, c.Names()...)
		restored.restoreGroups(data)
		loads = nil
		for _, id := range restored.opts.Groups {
			loads = append(loads, restored.StartLoad(id, "restored", 300))
		}
		restored.awaitMembers(strings.Join(restored.Names(), ""))
		restored.finish(loads)
	})
}

// randomWalk is an operator and a source of faults. It destroys a member's data only while the cluster is healthy.
type randomWalk struct {
	*Cluster
	rng     *rand.Rand
	roster  raft.Roster // the newest one seen
	crashed []string    // nodes that repair starts again
	pending bool        // a change with an unknown outcome may still be committed
	changes int
}

// members returns the members that stay, according to the newest Roster of any node.
func (w *randomWalk) members() (names []string) {
	for _, name := range w.Names() {
		if n := w.Node(name).Raft(); n != nil {
			if r, _ := n.Roster(); r.Version > w.roster.Version {
				w.roster = r
			}
		}
	}
	for _, p := range w.roster.Nodes {
		if !p.Leaving {
			names = append(names, p.Name)
		}
	}
	return names
}

func (w *randomWalk) send(change raft.RosterChange) {
	err := w.tryChange(change)
	w.T.Logf("%+v: %v", change, err)
	switch {
	case err == nil:
		w.changes++
		w.pending = false
	case !errors.Is(err, raft.ErrRefused) && !errors.Is(err, raft.ErrNotLeader):
		w.pending = true
	}
	w.members()
}

// spares starts up to n nodes that are not members, with empty directories.
func (w *randomWalk) spares(n int) []raft.Peer {
	if w.pending { // a spare node may be a member by now
		return nil
	}
	w.members()
	names := slices.DeleteFunc(w.Names(), func(name string) bool {
		_, member := w.roster.Node(name)
		return member
	})
	w.rng.Shuffle(len(names), func(i, j int) { names[i], names[j] = names[j], names[i] })
	chosen := strings.Join(names[:min(n, len(names))], "")
	w.upEmpty(chosen)
	return peersOf(chosen)
}

func (w *randomWalk) add() { w.send(raft.RosterChange{Add: w.spares(1 + w.rng.IntN(2))}) }

func (w *randomWalk) remove() {
	w.send(raft.RosterChange{Remove: slices.Compact([]string{pick(w.rng, w.members()), pick(w.rng, w.members())})})
}

func (w *randomWalk) replace() {
	w.send(raft.RosterChange{Add: w.spares(1), Remove: []string{pick(w.rng, w.members())}})
}

func (w *randomWalk) drain() {
	name := []string{pick(w.rng, w.members())}
	w.send(pick(w.rng, []raft.RosterChange{{Drain: name}, {Resume: name, Rebalance: true}}))
}

func (w *randomWalk) setReplicas() {
	if w.opts.Replicas != 0 { // some rounds test a cluster that never places its groups
		w.send(raft.RosterChange{Replicas: new(pick(w.rng, []int{0, 3, 3, 5}))})
	}
}

// loseDisk destroys a member's data. The node returns empty, or stays down until it is removed.
func (w *randomWalk) loseDisk() {
	members := w.members()
	unhealthy := func(name string) bool {
		return w.Node(name).Raft() == nil || !w.Node(name).sees(strings.Join(members, ""))
	}
	if len(members) < 3 || w.pending || slices.ContainsFunc(members, unhealthy) {
		return
	}
	name := pick(w.rng, members)
	w.T.Logf("%s loses its disk", name)
	w.Crash(name, 0, 1)
	w.Wipe(name)
	if w.rng.IntN(2) == 0 {
		w.Up(name)
	} else {
		w.send(raft.RosterChange{Add: w.spares(1), Remove: []string{name}})
	}
}

func (w *randomWalk) stop(names ...string) {
	w.members()
	names = slices.DeleteFunc(names, func(name string) bool { return w.Node(name).Raft() == nil })
	w.T.Logf("crash %v", names)
	w.PowerLoss(pick(w.rng, []int{0, 50, 100}), w.rng.Uint64(), names...)
	w.crashed = append(w.crashed, names...)
}

func (w *randomWalk) crash() {
	w.members()
	w.stop(pick(w.rng, w.roster.Nodes).Name)
}

func (w *randomWalk) powerLoss() {
	w.stop(w.Names()...)
	w.repair()
}

func (w *randomWalk) partition() {
	w.members()
	name := pick(w.rng, w.roster.Nodes).Name
	others := slices.DeleteFunc(w.Names(), func(other string) bool { return other == name || w.rng.IntN(4) == 0 })
	w.T.Logf("partition %s from %v", name, others)
	w.Net.Partition(name, others...)
}

func (w *randomWalk) repair() {
	w.T.Logf("repair")
	w.heal()
	for _, name := range w.crashed {
		if w.Node(name).Raft() == nil {
			w.Up(name)
		}
	}
	w.crashed = nil
}

// converge restarts every node with the full configuration, and waits for all changes to complete.
func (w *randomWalk) converge() {
	w.heal()
	for _, name := range w.Names() {
		w.Down(name)
		w.Up(name)
	}
	// This decides pending changes. It is refused until the nodes that would receive replicas have responded.
	w.Await("a last change", func() bool { return w.tryChange(raft.RosterChange{Rebalance: true}) == nil })
	members := w.members()
	w.awaitMembers(strings.Join(members, ""))
	for _, name := range w.Names() {
		if slices.Contains(members, name) {
			continue
		}
		if r, _ := w.Node(name).Raft().Roster(); r.Version > 0 {
			w.awaitExcluded(name)
		}
		w.Down(name)
	}
}
