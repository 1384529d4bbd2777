//go:build e2e

package lifecycle

import (
	"fmt"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/ledger"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const workloadConfig = `limits:
  default: {max-messages: 5000000, max-bytes: 1GiB}
policies:
  - {pattern: jobs, type: queue}
`

// backlogMessages is the initial backlog of the archive, in messages of 4 kB.
const backlogMessages = 2000

// workload is the clients of the random test. Every node has publishers to a topic with a live subscriber, to a queue
// with a consumer, and to a topic whose subscriber stays away until the end.
type workload struct {
	*actor.Scenario
	live       []*actor.Subscriber
	archive    *actor.Subscriber
	paused     bool // the live subscribers have left
	publishers map[*cluster.Node][]*actor.Publisher
}

// publisherCount makes the names of publishers unique over a cluster and those restored from it.
var publisherCount atomic.Int64

// startWorkload also builds a backlog and truncates its shard's log, so that every new replica needs a snapshot.
func startWorkload(s *actor.Scenario) *workload {
	w, n := newWorkload(s, nil), s.Cluster.Nodes[0]
	shard := s.Create(n, "filler", "archive.filler", model.Limits{}).Shard
	s.Publish("backlog", n, "archive.all", actor.Load{Count: backlogMessages, Size: 4000, Window: 100}).Wait()

	// The filler is in the same namespace, and so in the same shard. It is never delivered, so the ledger ignores it.
	const fillerBytes = 160 << 20
	for range 4 {
		s.Publish("filler", n, "archive.filler", actor.Load{Count: fillerBytes / 4 >> 18, Size: 1 << 18, Window: 8}).Wait()
	}
	s.Remove(n, "filler")
	for _, n := range s.Cluster.Nodes {
		var view admin.Cluster
		s.Eventually(func() bool {
			return n.Get(admin.PathCluster, &view) == nil && view.Groups[shard].LogBytes < fillerBytes
		}, func() string { return fmt.Sprintf("the log of shard %d is not truncated: %+v", shard, view) })
	}
	w.startPublishers()
	return w
}

// resumeWorkload starts the clients of a restored cluster. Its subscribers continue the given records.
func resumeWorkload(s *actor.Scenario, records map[string]*ledger.Subscriber) *workload {
	w := newWorkload(s, records)
	w.startPublishers()
	return w
}

func newWorkload(s *actor.Scenario, records map[string]*ledger.Subscriber) *workload {
	nodes := s.Cluster.Nodes
	subscribe := func(name string, sub actor.Subscription) *actor.Subscriber {
		sub.Name, sub.MayBreak, sub.Record = name, nodes, records[name]
		return s.Subscribe(name, nodes[len(nodes)-1], sub)
	}
	w := &workload{Scenario: s, publishers: map[*cluster.Node][]*actor.Publisher{}}
	w.archive = subscribe("archive", actor.Subscription{Address: "archive.all"})
	w.archive.Leave()
	w.live = []*actor.Subscriber{
		subscribe("billing", actor.Subscription{Address: "orders", Second: true}),
		subscribe("worker", actor.Subscription{Address: "jobs", Second: true, Queue: true}),
	}
	return w
}

func (w *workload) startPublishers() {
	for _, n := range w.Cluster.Nodes {
		w.publishAt(n)
	}
}

// publishAt starts a node's publishers. They retry while it is down or not a member.
func (w *workload) publishAt(n *cluster.Node) {
	for _, address := range []string{"orders", "jobs", "archive.all"} {
		name := fmt.Sprintf("%s@%s.%d", address, n.Name, publisherCount.Add(1))
		load := actor.Load{Window: 50, Size: 200, Every: 40 * time.Millisecond, MayBreak: true, MayBeRefused: true}
		w.publishers[n] = append(w.publishers[n], w.Publish(name, n, address, load))
	}
}

func (w *workload) stopAt(n *cluster.Node) {
	for _, p := range w.publishers[n] {
		p.Stop()
	}
	delete(w.publishers, n)
}

// follow sets the nodes at which the subscribers reattach.
func (w *workload) follow(nodes []*cluster.Node) {
	for _, sub := range w.live {
		sub.SetFailover(nodes)
	}
}

// pauseConsumers detaches the live subscribers, so that their cursors are in the middle of a backlog.
func (w *workload) pauseConsumers() (resume func()) {
	for _, sub := range w.live {
		sub.Leave()
	}
	w.paused = true
	w.awaitProgress()
	return func() {
		if w.T.Failed() {
			return
		}
		for _, sub := range w.live {
			sub.Attach(w.Cluster.Nodes[0])
		}
		w.paused = false
	}
}

// awaitProgress waits until every node that is not drained accepts messages, and the subscribers receive some.
func (w *workload) awaitProgress() {
	w.T.Helper()
	for _, n := range w.Cluster.Nodes {
		var status admin.Node
		if n.Get(admin.PathNode, &status) == nil && status.Drained {
			continue
		}
		for _, p := range w.publishers[n] {
			p.More(2)
		}
	}
	if !w.paused {
		for _, sub := range w.live {
			sub.More(1)
		}
	}
}

// finish stops the publishers, and consumes all backlogs.
func (w *workload) finish() {
	w.T.Helper()
	for n := range w.publishers {
		w.stopAt(n)
	}
	w.archive.SetFailover(w.Cluster.Nodes)
	w.archive.Attach(w.Cluster.Nodes[0])
	for _, sub := range append(w.live, w.archive) {
		sub.CatchUp()
	}
}
