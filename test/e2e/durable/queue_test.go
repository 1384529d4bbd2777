//go:build e2e

package durable

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// workers are plain queue consumers that request no durability.
type workers struct {
	t         *testing.T
	ctx       context.Context
	wg        sync.WaitGroup
	mu        sync.Mutex
	seen      map[string]int // accepted deliveries, by message ID
	byNode    map[string]int // accepted deliveries, by node
	unflagged []string       // redeliveries that were not flagged
	released  map[string]bool
	delivered map[string]bool
}

func newWorkers(t *testing.T) *workers {
	ctx, cancel := context.WithCancel(context.Background())
	w := &workers{t: t, ctx: ctx, seen: map[string]int{}, byNode: map[string]int{}, released: map[string]bool{}, delivered: map[string]bool{}}
	t.Cleanup(func() {
		cancel()
		w.wg.Wait()
	})
	return w
}

// start runs a worker at a node until the test or the node ends.
func (w *workers) start(n *cluster.Node, address string) {
	w.t.Helper()
	conn, err := actor.Dial(n, "", actor.User{})
	if err != nil {
		w.t.Fatal(err)
	}
	session, err := conn.NewSession(w.ctx, nil)
	if err != nil {
		w.t.Fatal(err)
	}
	rcv, err := session.NewReceiver(w.ctx, address, &goamqp.ReceiverOptions{Credit: 10})
	if err != nil {
		w.t.Fatal(err)
	}
	w.wg.Go(func() {
		defer conn.Close()
		for {
			m, err := rcv.Receive(w.ctx, nil)
			if err != nil || w.work(rcv, m, n.Name) != nil {
				return
			}
		}
	})
}

// work accepts a message, except that it releases every tenth one once.
func (w *workers) work(rcv *goamqp.Receiver, m *goamqp.Message, node string) error {
	id := fmt.Sprint(m.Properties.MessageID)
	w.mu.Lock()
	if w.delivered[id] && m.Header.FirstAcquirer {
		w.unflagged = append(w.unflagged, id)
	}
	w.delivered[id] = true
	release := !w.released[id] && strings.HasSuffix(id, "7")
	w.released[id] = w.released[id] || release
	w.mu.Unlock()
	if release {
		return rcv.ReleaseMessage(w.ctx, m)
	}
	if err := rcv.AcceptMessage(w.ctx, m); err != nil {
		return err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.seen[id]++
	w.byNode[node]++
	return nil
}

func (w *workers) count() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.seen)
}

// Workers share a queue, including the messages published before they attached. When the leader dies with its own
// workers, every message is still processed, and every redelivery is flagged.
func TestG04QueueSurvivesLeaderLoss(t *testing.T) {
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	jobs := s.Name("queued.jobs")
	const early, late = 300, 3000
	s.Publish("early", nodes[0], jobs, actor.Load{Count: early}).Wait()
	if show := s.MustShow(nodes[1], jobs); !show.Queue || show.Messages != early || show.Owner != "$operator" {
		t.Fatalf("before any worker attached: %+v", show)
	}
	leader := s.LeaderOf(jobs)
	others := s.Cluster.Others(leader)
	w := newWorkers(t)
	for _, n := range nodes {
		w.start(n, jobs)
		w.start(n, jobs)
	}
	shop := s.Publish("late", others[0], jobs, actor.Load{Count: late, Window: 100})
	s.Eventually(func() bool { return w.count() > early+late/4 }, func() string { return fmt.Sprintf("%d processed", w.count()) })
	s.Step("kill the leader, node %s, with two of six workers; %d messages are processed", leader.Name, w.count())
	leader.Kill()
	shop.Wait()
	s.Eventually(func() bool { return w.count() == early+late }, func() string {
		return fmt.Sprintf("%d of %d are processed: %+v", w.count(), early+late, s.MustShow(others[0], jobs))
	})
	s.Eventually(func() bool {
		show := s.MustShow(others[1], jobs)
		return show.Messages == 0 && show.Acknowledged == early+late && show.Consumers == 4
	}, func() string {
		return fmt.Sprintf("%+v", s.MustShow(others[1], jobs))
	})
	s.Step("all messages are processed")
	leader.Restart()
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.unflagged) > 0 {
		t.Errorf("%d redeliveries were not flagged: %.10q", len(w.unflagged), w.unflagged)
	}
	for _, n := range nodes {
		if w.byNode[n.Name] == 0 {
			t.Errorf("no message was processed at node %s: %v", n.Name, w.byNode)
		}
	}
	s.End()
}
