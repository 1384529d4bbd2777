//go:build e2e

// Package isolation tests guarantee G15 on real clusters. A hostile user pushes one or more bounds, beside a
// well-behaved user who shares its nodes and its shard. The second user must keep her service, every node must stay within
// its memory, and the cluster must restart. No user has caps, so only the defaults protect her.
package isolation

import (
	"context"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

var (
	memoryMiB = flag.Int64("memory", 256, "each node's memory setting, in MiB")
	duration  = flag.Duration("duration", testenv.Size(3*time.Second, 12*time.Second), "how long each attack lasts at least")
	pairs     = flag.String("pairs", "", "attacks to combine instead of seeded pairs, such as links+queues,churn+sessions")
)

const (
	password = "open sesame"

	maxStall    = 3 * time.Second  // from G15; only the soak checks it
	patience    = 30 * time.Second // after which an operation has failed
	maxLogBytes = 1 << 20          // per node
)

func TestMain(m *testing.M) {
	code := m.Run()
	cluster.RemoveBinaries()
	os.Exit(code)
}

func TestG15HostileUserCannotDenyServiceToAnother(t *testing.T) {
	run(t, 1, attacksNamed(t, "nested-arrays+durable-selectors+unfinished-messages")...)
}

func TestG15NoSingleAttackDeniesServiceToAnotherUser(t *testing.T) {
	testenv.SoakOnly(t)
	for _, attack := range attacks {
		t.Run(attack.name, func(t *testing.T) { run(t, 3, attack) })
	}
}

func TestG15PairsOfAttacksDoNotDenyServiceToAnotherUser(t *testing.T) {
	testenv.SoakOnly(t)
	names := strings.Split(*pairs, ",")
	if *pairs == "" {
		names = nil
		order := testenv.Rand(0).Perm(len(attacks))
		for pair := range slices.Chunk(order[:20], 2) {
			names = append(names, attacks[pair[0]].name+"+"+attacks[pair[1]].name)
		}
	}
	for _, name := range names {
		t.Run(name, func(t *testing.T) { run(t, 3, attacksNamed(t, name)...) })
	}
}

func attacksNamed(t *testing.T, names string) (list []attack) {
	for name := range strings.SplitSeq(names, "+") {
		i := slices.IndexFunc(attacks, func(a attack) bool { return a.name == name })
		if i < 0 {
			t.Fatalf("no attack is named %q", name)
		}
		list = append(list, attacks[i])
	}
	return list
}

func run(t *testing.T, nodes int, list ...attack) {
	c := startCluster(t, nodes, list)
	alice := &bystander{t: t, near: c.Nodes[0], far: c.Nodes[nodes-1]}
	services := alice.services()

	ctx, stopAttacks := context.WithCancel(t.Context())
	defer stopAttacks()
	var group sync.WaitGroup
	var attackers []*attacker
	for _, attack := range list {
		mallory := &attacker{ctx: ctx, near: alice.near, far: alice.far, address: "mallory/" + attack.name}
		attackers = append(attackers, mallory)
		group.Go(func() {
			attack.start(mallory)
			mallory.workers.Wait()
			<-ctx.Done()
			t.Logf("%s: %v", attack.name, &mallory.tally)
			if got := mallory.tally.counts[attack.event].Load(); len(list) == 1 && got < attack.atLeast {
				t.Errorf("the attack was too weak: %d %v, want at least %d", got, attack.event, attack.atLeast)
			}
		})
	}
	var isOver atomic.Bool
	waits := make([]time.Duration, len(services))
	for i, service := range services {
		group.Go(func() { waits[i] = useUntil(t, service, isOver.Load) })
	}
	time.Sleep(*duration)
	if isLoneDiskAttack := len(list) == 1 && slices.Contains(diskAttacks, list[0].name); isLoneDiskAttack {
		awaitFullStrength(attackers[0], list[0])
	}
	stopAttacks()
	// Alice goes on after the attack, because releasing all that mallory held is work too.
	time.Sleep(*duration / 6)
	isOver.Store(true)
	group.Wait()
	longest := slices.Max(waits)
	t.Logf("alice's longest wait: %.2f s, for a %s", longest.Seconds(), services[slices.Index(waits, longest)].name)
	checkNodes(t, c, "during the attack")

	c.KillAll()
	for _, node := range c.Nodes {
		node.Restart()
	}
	c.WaitReady(time.Minute)
	alice.checkBacklog()
	checkNodes(t, c, "after the restart")
}

// awaitFullStrength lets an attack continue until it has caused attack.atLeast events, or until patience has passed. A disk attack
// must fill a part of the volume, and the time that this takes depends on the speed of the machine.
func awaitFullStrength(mallory *attacker, attack attack) {
	deadline := time.Now().Add(patience)
	for mallory.tally.counts[attack.event].Load() < attack.atLeast && time.Now().Before(deadline) {
		time.Sleep(100 * time.Millisecond)
	}
}

func startCluster(t *testing.T, nodes int, list []attack) *cluster.Cluster {
	ca := t.TempDir()
	_, err := certs.InitCA(ca, "test", time.Hour)
	must(t, err)
	options := cluster.Options{
		Nodes: nodes,
		CA:    ca,
		Users: map[string]string{"alice": password, "mallory": password},
		Env: map[string]string{
			"POSTHOUSE_MEMORY":                 fmt.Sprint(*memoryMiB, "MiB"),
			"POSTHOUSE_CLUSTER_SHARDS":         "1",
			"POSTHOUSE_AMQP_PLAIN_WITHOUT_TLS": "true",
		},
	}
	if slices.ContainsFunc(list, func(a attack) bool { return slices.Contains(diskAttacks, a.name) }) {
		limitVolumes(t, &options)
	}
	if slices.ContainsFunc(list, func(a attack) bool { return a.name == usesAllShards }) {
		delete(options.Env, "POSTHOUSE_CLUSTER_SHARDS")
	}
	return cluster.Start(t, options)
}

// limitVolumes gives each node smallVolume bytes of free space when it starts.
func limitVolumes(t *testing.T, options *cluster.Options) {
	// The path of t.TempDir is too long for a Unix socket.
	dir, err := os.MkdirTemp("", "posthouse-faults-")
	must(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	for _, node := range []string{"a", "b", "c"} {
		must(t, os.WriteFile(filepath.Join(dir, node+".start"), fmt.Appendln(nil, "free", smallVolume), 0o600))
	}
	options.Tags = []string{"posthouse_faults"}
	options.Env["POSTHOUSE_TEST_FAULTS"] = filepath.Join(dir, "$NODE")
}

// useUntil uses a service four times a second until isOver returns true, and returns the longest time that one use took.
func useUntil(t *testing.T, service service, isOver func() bool) (longest time.Duration) {
	ticker := time.NewTicker(250 * time.Millisecond)
	defer ticker.Stop()
	for !isOver() {
		<-ticker.C
		ctx, cancel := context.WithTimeout(t.Context(), patience)
		start := time.Now()
		err := service.use(ctx)
		cancel()
		longest = max(longest, time.Since(start))
		if err != nil {
			t.Errorf("alice lost her service: %s: %v", service.name, err)
			return longest
		}
	}
	if testenv.Soak() && longest > maxStall {
		t.Errorf("alice waited %v for a %s, want at most %v", longest, service.name, maxStall)
	}
	return longest
}

func checkNodes(t *testing.T, c *cluster.Cluster, when string) {
	var peaks []int64
	for _, node := range c.Nodes {
		if !node.Running() {
			t.Fatalf("node %s exited %s", node.Name, when)
		}
		peak := node.PeakRSS() >> 20
		peaks = append(peaks, peak)
		if peak > *memoryMiB {
			t.Errorf("node %s used %d MiB %s, want at most %d", node.Name, peak, when, *memoryMiB)
		}
		if size := len(node.Log()); size > maxLogBytes {
			t.Errorf("node %s has logged %d bytes %s, want at most %d", node.Name, size, when, maxLogBytes)
		}
	}
	t.Logf("peak memory %s: %v MiB", when, peaks)
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
