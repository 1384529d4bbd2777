package durable

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
)

// workers are ordinary queue clients: they open a receiver, ask for nothing durable, and know of nothing but their messages.
type workers struct {
	t    *testing.T
	ctx  context.Context
	wg   sync.WaitGroup
	mu   sync.Mutex
	seen map[string]int // deliveries that were accepted
	by   map[string]int // ... by node
	wild []string       // came again and did not say so
	gave map[string]bool
	came map[string]bool
}

func newWorkers(t *testing.T) *workers {
	ctx, cancel := context.WithCancel(context.Background())
	w := &workers{t: t, ctx: ctx, seen: map[string]int{}, by: map[string]int{}, gave: map[string]bool{}, came: map[string]bool{}}
	t.Cleanup(func() {
		cancel()
		w.wg.Wait()
	})
	return w
}

// start has one work at a node, until the test or the node ends.
func (w *workers) start(n *proc.Node, address string) {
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

// work accepts a message; every tenth one is given back when it comes first.
func (w *workers) work(rcv *goamqp.Receiver, m *goamqp.Message, node string) error {
	id := fmt.Sprint(m.Properties.MessageID)
	w.mu.Lock()
	if w.came[id] && m.Header.FirstAcquirer {
		w.wild = append(w.wild, id)
	}
	w.came[id] = true
	release := !w.gave[id] && strings.HasSuffix(id, "7")
	w.gave[id] = w.gave[id] || release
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
	w.by[node]++
	return nil
}

func (w *workers) count() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.seen)
}

// Queue clients, who ask for nothing durable, share what is kept of an address, also what was published before any of them came; and when the node dies that
// hands it out, with workers of its own, every message is worked on, once but for those that say that somebody may have had them.
func TestG04KeptAddressIsAQueue(t *testing.T) {
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	jobs := s.Name("queued.jobs")
	const early, late = 300, 3000
	s.Publish("early", nodes[0], jobs, actor.Load{Count: early}).Wait()
	if show := s.MustShow(nodes[1], jobs); !show.Queue || show.Messages != early || show.Owner != "$operator" {
		t.Fatalf("nobody has come yet: %+v", show)
	}
	leader := s.LeaderOf(jobs)
	others := s.Cluster.Others(leader)
	w := newWorkers(t)
	for _, n := range nodes {
		w.start(n, jobs)
		w.start(n, jobs)
	}
	shop := s.Publish("late", others[0], jobs, actor.Load{Count: late, Window: 100})
	s.Eventually(func() bool { return w.count() > early+late/4 }, func() string { return fmt.Sprintf("%d worked on", w.count()) })
	s.Step("node %s is killed, which leads and has two of six workers; %d are worked on", leader.Name, w.count())
	leader.Kill()
	shop.Wait()
	s.Eventually(func() bool { return w.count() == early+late }, func() string {
		return fmt.Sprintf("%d of %d are worked on: %+v", w.count(), early+late, s.MustShow(others[0], jobs))
	})
	s.Eventually(func() bool {
		show := s.MustShow(others[1], jobs)
		return show.Messages == 0 && show.Acknowledged == early+late && show.Consumers == 4
	}, func() string {
		return fmt.Sprintf("%+v", s.MustShow(others[1], jobs))
	})
	s.Step("all are worked on")
	leader.Restart()
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.wild) > 0 {
		t.Errorf("%d came again and did not say so: %.10q", len(w.wild), w.wild)
	}
	for _, n := range nodes {
		if w.by[n.Name] == 0 {
			t.Errorf("nobody has worked at node %s: %v", n.Name, w.by)
		}
	}
	s.End()
}
