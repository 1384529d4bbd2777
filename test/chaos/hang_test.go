//go:build e2e

package chaos

import (
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// The leader's fsyncs hang. If that lasts, another node takes over, and clients see no error while their own node is
// alive. A disk that recovers within ten seconds is used again. Otherwise the process exits, and catches up after a
// restart.
func TestG10TrafficContinuesWhenTheLeadersDiskHangs(t *testing.T) {
	testenv.SoakOnly(t)
	for _, hang := range []time.Duration{time.Second, 5 * time.Second, time.Minute} {
		t.Run(hang.String(), func(t *testing.T) {
			s := begin(t)
			orders := s.Name("orders")
			nodes := s.Cluster.Nodes
			billing := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, Limits: highLimits, MayBreak: nodes})
			leader := s.LeaderOf(billing.Name())
			others := s.Cluster.Others(leader)
			billing.Attach(others[0])
			logged := logFromNow(leader)
			ends := hang > 10*time.Second
			local := s.Publish("local", leader, orders, actor.Load{Window: 50, Every: time.Millisecond, MayBreak: ends})
			shop := s.Publish("shop", others[1], orders, actor.Load{Window: 200, Every: time.Millisecond})
			shop.More(200)
			local.More(200)

			s.Step("the disk of %s hangs", leader.Name)
			switch {
			case hang <= time.Second:
				drive(t, leader, fmt.Sprintf("hang op=sync for=%v", hang))
			default:
				until := time.Now().Add(hang)
				drive(t, leader, "hang op=sync")
				shop.More(500)
				s.Step("others have taken over")
				if now := s.LeaderOf(billing.Name()); now == leader {
					t.Errorf("node %s still leads though its disk hangs", leader.Name)
				}
				if ends {
					mustFail(t, leader, logged, "the disk is not responding")
					s.Step("node %s has exited; restart it", leader.Name)
					leader.Restart()
					s.Cluster.WaitReady(actor.Timeout)
					break
				}
				local.More(100) // its router still works
				time.Sleep(time.Until(until))
				drive(t, leader, "release")
			}
			shop.More(500)
			local.More(500)
			s.Step("traffic continues")
			awaitCaughtUp(s, leader)
			local.Stop()
			shop.Stop()
			billing.CatchUp()
			s.End()
		})
	}
}

// A follower's fsyncs hang, and clients notice nothing. A disk that recovers within ten seconds is used again.
// Otherwise the process exits, and catches up after a restart.
func TestG10TrafficContinuesWhenAFollowersDiskHangs(t *testing.T) {
	testenv.SoakOnly(t)
	for _, hang := range []time.Duration{time.Second, 5 * time.Second, time.Minute} {
		t.Run(hang.String(), func(t *testing.T) {
			s := begin(t)
			orders := s.Name("orders")
			billing := s.Subscribe("billing", s.Cluster.Nodes[0], actor.Subscription{Address: orders, Limits: highLimits})
			// The balancer must not move a leader during the test. By itself it would take minutes to return one to a node
			// that has stalled in an earlier test.
			if _, err := s.Cluster.Nodes[0].Command("cluster", "rebalance", "--yes"); err != nil {
				t.Fatal(err)
			}
			s.Cluster.WaitBalanced(actor.Timeout)
			leader := s.LeaderOf(billing.Name())
			follower := s.Cluster.Others(leader)[0]
			followerLog := logFromNow(follower)
			billing.Attach(leader)
			ends := hang > 10*time.Second
			local := s.Publish("local", follower, orders, actor.Load{Window: 50, Every: time.Millisecond, MayBreak: ends})
			shop := s.Publish("shop", leader, orders, actor.Load{Window: 200, Every: time.Millisecond})
			shop.More(200)
			local.More(200)

			until := time.Now().Add(hang)
			drive(t, follower, "hang op=sync")
			s.Step("the disk of %s hangs", follower.Name)
			shop.More(1000)
			local.More(100)
			billing.More(500)
			if now := s.LeaderOf(billing.Name()); now != leader {
				t.Errorf("the leader has changed from %s to %s", leader.Name, now.Name)
			}
			if ends {
				mustFail(t, follower, followerLog, "the disk is not responding")
				s.Step("node %s has exited and the others continue; restart it", follower.Name)
				shop.More(1000)
				billing.More(500)
				follower.Restart()
				s.Cluster.WaitReady(actor.Timeout)
			} else {
				time.Sleep(time.Until(until))
				drive(t, follower, "release")
			}
			s.Step("it works again")
			local.More(100)
			shop.More(200)
			awaitCaughtUp(s, follower)
			shop.Stop()
			local.Stop()
			billing.CatchUp()
			s.End()
		})
	}
}
