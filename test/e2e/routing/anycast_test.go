//go:build e2e

package routing

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// On a balanced address each message goes to one consumer, at any node. Killing a node loses only that node's
// deliveries.
func TestBalancedAddressGivesEachMessageToOneConsumer(t *testing.T) {
	s := beginParallel(t)
	address := s.Name("jobs")
	nodes := s.Cluster.Nodes
	var mu sync.Mutex
	done := map[string]int{}
	count := func() int {
		mu.Lock()
		defer mu.Unlock()
		return len(done)
	}
	consume := func(n *cluster.Node) {
		session := dial(t, n)
		rcv, err := session.NewReceiver(t.Context(), address, &goamqp.ReceiverOptions{Credit: 5})
		if err != nil {
			t.Fatal(err)
		}
		go func() {
			for {
				m, err := rcv.Receive(t.Context(), nil)
				if err != nil {
					return
				}
				if rcv.AcceptMessage(t.Context(), m) == nil {
					mu.Lock()
					done[string(m.GetData())]++
					mu.Unlock()
				}
			}
		}()
	}
	consume(nodes[0])
	consume(nodes[1])
	publish := func(round int, n *cluster.Node) (accepted int) {
		ctx, cancel := context.WithTimeout(t.Context(), actor.Timeout)
		defer cancel()
		sender, err := dial(t, n).NewSender(ctx, address, nil)
		if err != nil {
			t.Error(err)
			return
		}
		var receipts []goamqp.SendReceipt
		for i := range 500 {
			receipt, err := sender.SendWithReceipt(ctx, goamqp.NewMessage(fmt.Appendf(nil, "%d %s %d", round, n.Name, i)), nil)
			if err != nil {
				t.Errorf("at %s: %v", n.Name, err)
				return
			}
			receipts = append(receipts, receipt)
		}
		for _, receipt := range receipts {
			state, err := receipt.Wait(ctx)
			if err != nil {
				t.Errorf("at %s: %v", n.Name, err)
				return
			}
			if _, ok := state.(*goamqp.StateAccepted); ok {
				accepted++
			}
		}
		return accepted
	}
	s.Step("publish at each node")
	var wg sync.WaitGroup
	for _, n := range nodes {
		wg.Go(func() {
			if got := publish(1, n); got != 500 {
				t.Errorf("%d of 500 at node %s are accepted", got, n.Name)
			}
		})
	}
	wg.Wait()
	s.Eventually(func() bool { return count() == 1500 }, func() string { return fmt.Sprint(count(), " of 1500 are done") })
	s.Step("kill node %s, which has one of the two consumers", nodes[1].Name)
	nodes[1].Kill()
	round, accepted := 1, 0 // messages sent to the dead node are not accepted, so retry
	s.Eventually(func() bool { round++; accepted = publish(round, nodes[2]); return accepted == 500 }, func() string { return fmt.Sprint(accepted, " of 500 are accepted") })
	mu.Lock()
	for m, n := range done {
		if n != 1 {
			t.Errorf("%s was processed %d times", m, n)
		}
	}
	mu.Unlock()
	nodes[1].Restart()
	s.Cluster.WaitReady(actor.Timeout)
}

// A worker moves to another node after its own was killed or paused. Its unsettled job returns to the publisher, and
// new jobs go to the new link, also after the old node returns.
func TestWorkerMovesFromALostNode(t *testing.T) {
	testenv.SoakOnly(t)
	t.Parallel()
	for name, lost := range map[string]struct{ lose, restore func(*cluster.Node) }{
		"killed": {(*cluster.Node).Kill, (*cluster.Node).Restart},
		"paused": {(*cluster.Node).Pause, (*cluster.Node).Continue},
	} {
		t.Run(name, func(t *testing.T) {
			s := beginParallel(t)
			address, nodes := s.Name("jobs"), s.Cluster.Nodes
			ctx, cancel := context.WithTimeout(t.Context(), actor.Timeout)
			defer cancel()
			attach := func(n *cluster.Node) *goamqp.Receiver {
				t.Helper()
				rcv, err := dialAs(t, n, address).NewReceiver(ctx, address, &goamqp.ReceiverOptions{Name: "worker", Credit: 1})
				if err != nil {
					t.Fatal(err)
				}
				return rcv
			}
			old := attach(nodes[1])
			sender, err := dial(t, nodes[0]).NewSender(ctx, address, nil)
			if err != nil {
				t.Fatal(err)
			}
			publish := func(text string) goamqp.SendReceipt {
				t.Helper()
				receipt, err := sender.SendWithReceipt(ctx, goamqp.NewMessage([]byte(text)), nil)
				if err != nil {
					t.Fatal(err)
				}
				return receipt
			}
			first := publish("first")
			if _, err := old.Receive(ctx, nil); err != nil {
				t.Fatal(err)
			}
			s.Step("take down node %s, which has the worker's first link", nodes[1].Name)
			lost.lose(nodes[1])
			now := attach(nodes[2])
			if state, err := first.Wait(ctx); err != nil {
				t.Fatal(err)
			} else if _, ok := state.(*goamqp.StateModified); !ok {
				t.Errorf("the unsettled job has the outcome %T", state)
			}
			// A job is released if its node does not know the consumer yet, so resend it.
			work := func(text string) {
				t.Helper()
				outcome := make(chan any, 1)
				go func() {
					for {
						receipt, err := sender.SendWithReceipt(ctx, goamqp.NewMessage([]byte(text)), nil)
						if err != nil {
							outcome <- err
							return
						}
						state, err := receipt.Wait(ctx)
						if _, released := state.(*goamqp.StateReleased); err != nil || !released {
							outcome <- cmp.Or[any](err, state)
							return
						}
					}
				}()
				m, err := now.Receive(ctx, nil)
				if err != nil {
					t.Fatal(err)
				}
				if string(m.GetData()) != text {
					t.Errorf("got %q, want %q", m.GetData(), text)
				}
				if err := now.AcceptMessage(ctx, m); err != nil {
					t.Fatal(err)
				}
				state := <-outcome
				if _, ok := state.(*goamqp.StateAccepted); !ok {
					t.Errorf("%q has the outcome %T", text, state)
				}
			}
			work("second")
			s.Step("it is back")
			lost.restore(nodes[1])
			s.Cluster.WaitReady(actor.Timeout)
			_ = old.Close(ctx) // links with equal names coexist, so it lives on unless its node was killed
			for i := range 10 {
				work(fmt.Sprint(i))
			}
		})
	}
}

func dial(t *testing.T, n *cluster.Node) *goamqp.Session {
	t.Helper()
	return dialAs(t, n, "")
}

// dialAs connects with the given container-id.
func dialAs(t *testing.T, n *cluster.Node, container string) *goamqp.Session {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), actor.Timeout)
	defer cancel()
	conn, err := goamqp.Dial(ctx, "amqp://"+n.AMQP, &goamqp.ConnOptions{ContainerID: container})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	return session
}
