package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	growthShards = 12
	// zoneLossPause is the bound that G8 gives for a dead node.
	zoneLossPause = 3 * time.Second
)

// growth adds three members to three, one at a time and under load, and then kills a zone. It fails if a member then
// stores or writes more than o.bound times as much per message as before, or if a message is lost.
func growth(t testing.TB, o options) error {
	c := cluster.Start(t, cluster.Options{OnDisk: true, Config: highLimits, Shards: growthShards, Replicas: 3, Zones: []string{"x", "y", "z"}})
	g := &growingCluster{Cluster: c, t: t, entry: c.Nodes[1]}
	if err := g.connect(); err != nil {
		return err
	}
	fmt.Printf("%7s %8s %7s %12s %16s %17s\n", "MEMBERS", "ADDED IN", "PAUSE", "STORED, MiB", "STORED/MESSAGE", "WRITTEN/MESSAGE")
	var first, last memberCosts
	for members := 3; members <= 6; members++ {
		start := time.Now()
		longest, err := g.underLoad(func() error { return g.growTo(members) })
		if err != nil {
			return fmt.Errorf("grow to %d members: %w", members, err)
		}
		took := time.Since(start)
		// A compaction writes about 20 MB at once, so the measurement must be long enough to average over several.
		if last, err = g.measure(o.history / 2); err != nil {
			return err
		}
		if members == 3 {
			first = last
		}
		fmt.Printf("%7d %7.1fs %6.2fs %12s %16s %17s\n", members, took.Seconds(), longest.Seconds(),
			spread(last.mebibytes), spread(last.stored), spread(last.written))
	}
	fmt.Println("\nMessages have 1 KiB. Ranges are over the members. PAUSE is the longest wait of any shard's publisher or consumer.")
	return errors.Join(
		checkShare("stores", first.stored, last.stored, o.bound),
		checkShare("writes", first.written, last.written, o.bound),
		g.loseZone(c.Nodes[0].Zone, o.bound != 0))
}

func spread(values []float64) string {
	return fmt.Sprintf("%.0f-%.0f", slices.Min(values), slices.Max(values))
}

// checkShare compares the highest cost of a member afterwards with the lowest one before. A bound of 0 disables the check.
func checkShare(verb string, before, after []float64, bound float64) error {
	share := slices.Max(after) / slices.Min(before)
	fmt.Printf("Each member %s at most %.2f of what it did per message.\n", verb, share)
	if withinBound := share <= bound; bound != 0 && !withinBound { // share is NaN if nothing was measured
		return fmt.Errorf("a member %s %.2f of what it did; the limit is %.2f", verb, share, bound)
	}
	return nil
}

// growingCluster has a topic in each shard, with a publisher, a live subscriber, and a subscription that retains everything.
type growingCluster struct {
	*cluster.Cluster
	t           testing.TB
	entry       *cluster.Node // where the clients connect
	topics      []string
	publishers  []*publisher
	subscribers []*subscriber
}

func (g *growingCluster) connect() error {
	for len(g.topics) < growthShards {
		topic := newTopic()
		if waypoint.Slot(topic)%growthShards != len(g.topics) {
			continue
		}
		if _, err := makeSubscription(g.entry, "archive-"+topic, topic, model.Limits{}); err != nil {
			return err
		}
		s, err := newSubscriber(g.entry.AMQP, topic, "live-"+topic, 1000)
		if err != nil {
			return err
		}
		g.t.Cleanup(s.Abort)
		p, err := newPublisher(g.entry.AMQP, topic, 500)
		if err != nil {
			return err
		}
		g.t.Cleanup(p.Abort)
		g.topics = append(g.topics, topic)
		g.subscribers = append(g.subscribers, s)
		g.publishers = append(g.publishers, p)
	}
	return nil
}

// publish sends n messages to each shard at full speed, and waits until the live subscribers have them.
func (g *growingCluster) publish(n int) error {
	next := messages(1024)
	// One shard at a time gets equally large batches whatever the number of processes that share the cores.
	for i, p := range g.publishers {
		for range n {
			if err := p.publish(next()); err != nil {
				return err
			}
		}
		if err := p.flush(); err != nil {
			return err
		}
		if err := g.subscribers[i].await(int(p.accepted.Load()), time.Minute); err != nil {
			return err
		}
	}
	return nil
}

// underLoad calls f while each shard gets up to 50 messages per second. It returns the longest time that one of them took
// to be accepted and delivered.
func (g *growingCluster) underLoad(f func() error) (time.Duration, error) {
	ctx, stop := context.WithCancel(context.Background())
	longest := make([]time.Duration, len(g.publishers))
	next := messages(1024)
	var load errgroup.Group
	for i, p := range g.publishers {
		load.Go(func() error {
			for ctx.Err() == nil {
				start := time.Now()
				received := g.subscribers[i].received.Load()
				if err := p.publishSync(next()); err != nil {
					return err
				}
				if err := g.subscribers[i].await(int(received)+1, time.Minute); err != nil {
					return err
				}
				longest[i] = max(longest[i], time.Since(start))
				time.Sleep(20 * time.Millisecond)
			}
			return nil
		})
	}
	err := f()
	stop()
	err = errors.Join(err, load.Wait())
	return slices.Max(longest), err
}

// growTo adds a member if there are fewer than the given number, and waits until the replicas have moved.
func (g *growingCluster) growTo(members int) error {
	if len(g.Nodes) == members {
		return nil
	}
	n := g.NewNode(string(rune('a' + len(g.Nodes))))
	n.Start()
	responds := func() bool { return n.Get(admin.PathNode, new(admin.Node)) == nil }
	cluster.Eventually(g.t, time.Minute, responds, func() string { return "node " + n.Name + " has not started" })
	_, err := g.entry.Command("cluster", "add", n.Spec(), "--wait", "10m")
	return err
}

// memberCosts holds a value for each member.
type memberCosts struct {
	mebibytes []float64 // in the data directory
	stored    []float64 // bytes in the data directory, per message in the cluster
	written   []float64 // bytes that reach the disk, per message published to the cluster
}

// measure publishes n messages to each shard.
func (g *growingCluster) measure(n int) (costs memberCosts, err error) {
	g.awaitBalance()
	before, err := writtenBytes(g.Nodes)
	if err != nil {
		return costs, err
	}
	if err := g.publish(n); err != nil {
		return costs, err
	}
	after, err := writtenBytes(g.Nodes)
	if err != nil {
		return costs, err
	}
	var total int64
	for _, p := range g.publishers {
		total += p.accepted.Load()
	}
	for i, node := range g.Nodes {
		// The reserve has a fixed size, and holds no data.
		size := float64(node.DiskUsage() - node.DiskUsage("reserve"))
		costs.mebibytes = append(costs.mebibytes, size/(1<<20))
		costs.stored = append(costs.stored, size/float64(total))
		costs.written = append(costs.written, float64(after[i]-before[i])/float64(n*growthShards))
	}
	return costs, nil
}

// awaitBalance waits until no replica and no leader is going to move.
func (g *growingCluster) awaitBalance() {
	var view admin.Cluster
	isDisplaced := func(group admin.Group) bool { return group.Leader != group.PreferredLeader }
	cluster.Eventually(g.t, 5*time.Minute, func() bool {
		view = admin.Cluster{}
		return g.entry.Get(admin.PathCluster, &view) == nil && len(view.Moves) == 0 && !slices.ContainsFunc(view.Groups, isDisplaced)
	}, func() string { return fmt.Sprintf("the cluster is not balanced: %+v", view) })
}

// writtenBytes returns what each node's process has written to the disk, according to Linux.
func writtenBytes(nodes []*cluster.Node) ([]int64, error) {
	written := make([]int64, len(nodes))
	for i, n := range nodes {
		text, err := os.ReadFile(fmt.Sprintf("/proc/%d/io", n.PID()))
		if err != nil {
			return nil, err
		}
		_, value, _ := strings.Cut(string(text), "\nwrite_bytes:")
		if _, err := fmt.Sscan(value, &written[i]); err != nil {
			return nil, fmt.Errorf("read the write_bytes of node %s: %w", n.Name, err)
		}
	}
	return written, nil
}

// loseZone kills the members of a zone under load, and then consumes every accepted message from the others.
func (g *growingCluster) loseZone(zone string, checkPause bool) error {
	longest, err := g.underLoad(func() error {
		for _, n := range g.Nodes {
			if n.Zone == zone {
				n.Kill()
			}
		}
		time.Sleep(5 * time.Second) // long enough to catch a second pause
		return nil
	})
	if err != nil {
		return fmt.Errorf("without zone %s: %w", zone, err)
	}
	var total int64
	for i, topic := range g.topics {
		s, err := newSubscriber(g.entry.AMQP, topic, "archive-"+topic, 1000)
		if err != nil {
			return err
		}
		accepted := g.publishers[i].accepted.Load()
		err = s.await(int(accepted), time.Minute)
		s.Abort()
		if err != nil {
			return fmt.Errorf("without zone %s: %w", zone, err)
		}
		total += accepted
	}
	fmt.Printf("Without zone %s, the longest pause was %.2f s, and all %d messages were delivered.\n", zone, longest.Seconds(), total)
	if checkPause && longest > zoneLossPause {
		return fmt.Errorf("the loss of a zone paused a shard for %v; the limit is %v", longest, zoneLossPause)
	}
	return nil
}
