//go:build e2e

package chaos

import (
	"flag"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

var spaceMiB = flag.Int64("space", 512, "MiB that TestSpaceIsReclaimed publishes; from 2048 on, also TestUnackedDeliveriesPinOnlyThemselves")

// Acknowledged messages leave the disks, so the log and the state stay small. A node that was down from the start does
// not pin the log. It catches up from a snapshot under load, although it is killed twice during the transfer.
func TestSpaceIsReclaimed(t *testing.T) {
	testenv.SoakOnly(t)
	sharedCluster.End() // other tests' data would take space
	if *spaceMiB < largeVolumeMiB {
		t.Setenv("GOGC", "200") // halves the run time without changing what is written
	}
	s := actor.Begin(t, cluster.Start(t, cluster.Options{Tags: sharedCluster.Options.Tags, Env: sharedCluster.Options.Env}))
	c, away := s.Cluster, s.Cluster.Nodes[2]
	others := c.Others(away)
	away.Kill()
	v := &volume{Scenario: s, nodes: others}
	for i, address := range s.AddressPerShard("orders", 3)[:v.shards()] {
		reader := s.Subscribe(fmt.Sprint("reader", i), others[0], actor.Subscription{Address: address, Limits: highLimits})
		v.readers = append(v.readers, reader)
		v.addresses = append(v.addresses, address)
	}
	sizes := watchSizes(c.Nodes)
	v.until(*spaceMiB << 20 / 2)
	v.awaitTruncated(others)

	var loads []*actor.Publisher
	for i, address := range v.addresses {
		loads = append(loads, s.Publish(fmt.Sprint("load", i), others[1], address, actor.Load{Window: 100, Size: volumeBody, Every: time.Duration(v.shards()) * 5 * time.Millisecond}))
	}
	driveAtStart(t, away, "slow class=staging op=write by=200ms") // so that the transfer can be interrupted
	for range 2 {
		logged := logFromNow(away)
		away.Restart()
		awaitLog(s, logged, snapshotStarted)
		loads[0].More(10)
		away.Kill()
		s.Step("node %s is killed during the snapshot transfer", away.Name)
		if strings.Count(logged(), snapshotStarted) <= strings.Count(logged(), snapshotInstalled) {
			t.Error("the transfer finished before the kill")
		}
	}
	driveAtStart(t, away, "clear")
	logged := logFromNow(away)
	away.Restart()
	awaitLog(s, logged, snapshotInstalled)
	s.Step("node %s has installed the snapshot", away.Name)
	awaitCaughtUp(s, away)
	awaitNothingStaged(s, away)
	s.Step("node %s has caught up", away.Name)
	for i := range loads {
		loads[i].Stop()
		v.readers[i].CatchUp()
	}
	v.until(*spaceMiB << 20)
	awaitCaughtUp(s, away)
	v.awaitTruncated(c.Nodes)
	v.awaitReclaimed(c.Nodes, v.shards())

	log, state := sizes()
	s.Step("the log took up to %d MiB, the state up to %d MiB, on each node", log>>20, state>>20)
	if bound := max(*spaceMiB/10, peakLogMiB+int64(v.shards()-1)*logPerShard); log>>20 > bound {
		t.Errorf("the log took %d MiB; the bound for %d MiB is %d", log>>20, *spaceMiB, bound)
	}
	if state>>20 > stateBound {
		t.Errorf("the state took %d MiB; the bound is %d", state>>20, stateBound)
	}
	s.End()
}

const (
	snapshotStarted   = "receiving a snapshot from the leader"
	snapshotInstalled = "installed a snapshot from the leader"
	// A shard's log holds up to 128 MiB. The log directory also has the backlog, the segments that wait for the
	// collector, and more while a transfer pins the log. Several shards do not peak at the same time.
	maxLogMiB   = 128 + 32
	peakLogMiB  = 384
	logPerShard = 128 // for each additional shard
	// After everything is acknowledged, only the segment in which a shard's log starts has anything else.
	logOverhead = 32  // for each shard
	stateBound  = 100 // payloads are there only after a move or a snapshot
	volumeBody  = 50_000
)

// volume publishes a large amount in rounds, each of which is consumed before the next.
type volume struct {
	*actor.Scenario
	nodes     []*cluster.Node
	addresses []string            // one per shard
	readers   []*actor.Subscriber // one per address
	rounds    int
}

// largeVolumeMiB is more than the logs of all shards can hold.
const largeVolumeMiB = 2048

// shards returns the number of shards to publish to.
func (v *volume) shards() int {
	if *spaceMiB < largeVolumeMiB {
		return 1
	}
	return 3
}

// until publishes until the total reaches bytes.
func (v *volume) until(bytes int64) {
	v.T.Helper()
	const perRound = 320 // a small round keeps the backlog out of the measured sizes
	for ; int64(v.rounds)*perRound*volumeBody < bytes; v.rounds++ {
		i := v.rounds % len(v.readers)
		got := v.readers[i].Record.Len()
		v.Publish(fmt.Sprint("shop", v.rounds), v.nodes[v.rounds%2], v.addresses[i], actor.Load{Window: 200, Size: volumeBody, Count: perRound}).Wait()
		v.readers[i].Until(got + perRound)
		if v.rounds%max(int(*spaceMiB)/128, 1) == 0 {
			for _, n := range v.nodes {
				v.Step("%d MiB; node %s: log %d MiB, state %d MiB, resident %d MiB", v.rounds*perRound*volumeBody>>20, n.Name, n.DiskUsage("log")>>20, n.DiskUsage("state")>>20, n.RSS()>>20)
			}
		}
	}
}

// awaitTruncated waits until the nodes have truncated their logs.
func (v *volume) awaitTruncated(nodes []*cluster.Node) {
	v.T.Helper()
	for _, reader := range v.readers {
		shard := v.MustShow(nodes[0], reader.Name()).Shard
		v.Eventually(func() bool { return logBytes(v.Scenario, nodes, shard)>>20 <= maxLogMiB }, func() string {
			return fmt.Sprintf("the log of shard %d has %d MiB, want at most %d", shard, logBytes(v.Scenario, nodes, shard)>>20, maxLogMiB)
		})
	}
}

// awaitReclaimed waits until the log directories hold little more than the given number of shard logs.
func (v *volume) awaitReclaimed(nodes []*cluster.Node, shards int) {
	v.T.Helper()
	limit := int64(shards * (maxLogMiB + logOverhead))
	for _, n := range nodes {
		v.Eventually(func() bool { return n.DiskUsage("log")>>20 <= limit }, func() string {
			return fmt.Sprintf("node %s has %d MiB of log, want at most %d", n.Name, n.DiskUsage("log")>>20, limit)
		})
		v.Step("node %s has %d MiB of log and %d MiB of state", n.Name, n.DiskUsage("log")>>20, n.DiskUsage("state")>>20)
	}
}

// watchSizes samples disk usage until peak is called, which returns the largest log and state seen on any node.
func watchSizes(nodes []*cluster.Node) (peak func() (log, state int64)) {
	stop, done := make(chan struct{}), make(chan struct{})
	var log, state int64
	go func() {
		defer close(done)
		for {
			for _, n := range nodes {
				log, state = max(log, n.DiskUsage("log")), max(state, n.DiskUsage("state"))
			}
			select {
			case <-stop:
				return
			case <-time.After(50 * time.Millisecond):
			}
		}
	}()
	return func() (int64, int64) {
		close(stop)
		<-done
		return log, state
	}
}
