package failover

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// Subscriptions are created and deleted under load at all three nodes, also while a node is paused and while meta's
// leader is killed. Each gets every message published between its attach response and its deletion.
func TestG02SubscribedMeansFromNowOn(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t, cluster.Options{})
	nodes := s.Cluster.Nodes
	address := s.Name("orders")
	for i, n := range nodes {
		// The slow publisher never fills its window, so it keeps sending while its node is paused.
		s.Publish(fmt.Sprint("fast", i), n, address, actor.Load{Topic: true, Window: 200, Every: pace(), MayBreak: true}).More(10)
		s.Publish(fmt.Sprint("slow", i), n, address, actor.Load{Topic: true, Window: 1000, Every: 5 * time.Millisecond, MayBreak: true}).More(1)
	}

	s.Step("subscriptions come and go")
	var all sync.WaitGroup
	for i := range 6 {
		all.Go(func() { cycleSubscriptions(s, fmt.Sprint("visitor", i), i, address, 2) })
	}
	all.Wait()

	meta := s.Cluster.Leader(0, actor.Timeout)
	paused := s.Cluster.Others(meta)[0]
	s.Step("pause node %s while a subscription is created", paused.Name)
	// Use an address without durable interest, so that the activation has to wait for the paused node.
	fresh := s.Name("fresh")
	for i, n := range s.Cluster.Others(paused) {
		s.Publish(fmt.Sprint("fresh", i), n, fresh, actor.Load{Topic: true, Window: 200, Every: max(pace(), time.Millisecond), MayBreak: true}).More(10)
	}
	// Slow enough that its session window, 64 transfers after the first 16, outlasts the activation.
	witness := s.Publish("witness", paused, fresh, actor.Load{Topic: true, Window: 1000, Every: 200 * time.Millisecond, MayBreak: true})
	witness.More(20)
	paused.Pause()
	across := s.Subscribe("across", meta, actor.Subscription{Address: fresh, Limits: highLimits})
	s.Step("subscribed; the publisher at node %s now sends into its socket buffer", paused.Name)
	sent := witness.Sent()
	s.Eventually(func() bool { return witness.Sent() > sent+5 }, func() string { return "the publisher at the paused node sends nothing" })
	paused.Continue()
	witness.More(50)
	across.End()

	s.Cluster.WaitReady(actor.Timeout)
	meta = s.Cluster.Leader(0, actor.Timeout)
	s.Step("kill meta's leader, node %s, while subscriptions are created", meta.Name)
	others := s.Cluster.Others(meta)
	// An activation normally takes milliseconds. On a new address it waits for the paused node, so the kill interrupts
	// it.
	halfway := s.Name("halfway")
	s.Publish("halfway", others[0], halfway, actor.Load{Topic: true, Window: 200, Every: max(pace(), time.Millisecond), MayBreak: true}).More(10)
	// A scrape would wait for the paused node, whereas the usage needs only meta.
	countSubscriptions := func() (n uint64) {
		users, err := meta.API().Usage(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		for _, u := range users {
			n += u.Subscriptions
		}
		return n
	}
	s.Eventually(func() bool { return countSubscriptions() == 0 }, func() string { return "an earlier subscription remains" })
	others[1].Pause()
	for i, to := range []string{halfway, address, address, address} {
		all.Go(func() {
			sub := s.Subscribe(fmt.Sprint("survivor", i), others[i%2], actor.Subscription{Address: to, Limits: highLimits})
			sub.More(300)
			sub.End()
		})
	}
	s.Eventually(func() bool { return countSubscriptions() > 0 }, func() string { return "no subscription is being created" })
	meta.Kill()
	if strings.Contains(meta.Log(), "subscription=survivor0") {
		t.Error("the kill came after the activation")
	}
	others[1].Continue()
	all.Wait()
	meta.Restart()
	s.Cluster.WaitReady(actor.Timeout)
	cycleSubscriptions(s, "last", 0, address, 3)
	s.End()
}

// cycleSubscriptions creates, consumes and deletes a subscription at successive nodes.
func cycleSubscriptions(s *actor.Scenario, name string, i int, address string, rounds int) {
	for round := range rounds {
		sub := s.Subscribe(fmt.Sprintf("%s-%d", name, round), s.Cluster.Nodes[(i+round)%3], actor.Subscription{Address: address, Limits: highLimits})
		sub.More(200)
		sub.End()
	}
}
