package chaos

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/testenv"
)

// No sync of the leader's disk comes back for a while. The others take over if it lasts; publishers and the subscriber at other
// nodes, and those at the node itself as long as it lives, see no error. A disk that comes back within ten seconds is
// taken again; else the process ends, says why, and after a restart it has all.
func TestG10LeaderDiskHangs(t *testing.T) {
	testenv.SoakOnly(t)
	for _, hang := range []time.Duration{time.Second, 5 * time.Second, time.Minute} {
		t.Run(hang.String(), func(t *testing.T) {
			s := begin(t)
			orders := s.Name("orders")
			nodes := s.Cluster.Nodes
			billing := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, Limits: roomy, MayBreak: nodes})
			leader := s.LeaderOf(billing.Name())
			others := s.Cluster.Others(leader)
			billing.Attach(others[0])
			said := lines(leader)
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
					mustFail(t, leader, said, "the disk is not responding")
					s.Step("node %s has ended; it is started again", leader.Name)
					leader.Restart()
					s.Cluster.WaitReady(actor.Timeout)
					break
				}
				local.More(100) // its router works
				time.Sleep(time.Until(until))
				drive(t, leader, "release")
			}
			shop.More(500)
			local.More(500)
			s.Step("all goes on")
			whole(s, leader)
			local.Stop()
			shop.Stop()
			billing.CatchUp()
			s.End()
		})
	}
}

// No sync of a follower's disk comes back for a while: publishers and subscribers of the shard notice nothing, at whatever node. A
// disk that comes back within ten seconds is taken again; else the process ends, says why, and after a restart it has all.
func TestG10FollowerDiskHangs(t *testing.T) {
	testenv.SoakOnly(t)
	for _, hang := range []time.Duration{time.Second, 5 * time.Second, time.Minute} {
		t.Run(hang.String(), func(t *testing.T) {
			s := begin(t)
			orders := s.Name("orders")
			billing := s.Subscribe("billing", s.Cluster.Nodes[0], actor.Subscription{Address: orders, Limits: roomy})
			leader := s.LeaderOf(billing.Name())
			said := lines(leader)
			follower := s.Cluster.Others(leader)[0]
			saidToo := lines(follower)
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
			// It may have been given away, to spread the leaders again after an earlier test: that is not the disk's doing.
			moved := fmt.Sprintf(`msg="transferring leadership" part=raft group=%d `, s.MustShow(leader, billing.Name()).Shard)
			if now := s.LeaderOf(billing.Name()); now != leader && !strings.Contains(said(), moved) {
				t.Errorf("the leader has changed from %s to %s", leader.Name, now.Name)
			}
			if ends {
				mustFail(t, follower, saidToo, "the disk is not responding")
				s.Step("node %s has ended; the others go on; it is started again", follower.Name)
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
			whole(s, follower)
			shop.Stop()
			local.Stop()
			billing.CatchUp()
			s.End()
		})
	}
}
