package failover

import (
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/testenv"
)

// A publisher with a window of 1000 and a subscriber with 500 unsettled deliveries, at two nodes, while the third,
// which leads their shard, goes away and comes back: nothing doubled, nothing missing, nothing out of order, no error.
func TestG04LeaderChangeIsInvisible(t *testing.T) {
	t.Parallel()
	for _, way := range []struct {
		name          string
		away, return_ func(*proc.Node)
	}{
		{"killed", (*proc.Node).Kill, (*proc.Node).Restart},
		{"stopped in an orderly way", func(n *proc.Node) { n.Terminate() }, (*proc.Node).Restart},
		{"standing still", (*proc.Node).Pause, (*proc.Node).Continue},
	}[:testenv.Size(2, 3)] {
		t.Run(way.name, func(t *testing.T) {
			s := begin(t, proc.Options{})
			address := s.Name("orders")
			name := s.Create(s.Cluster.Nodes[0], s.Name("billing"), address, roomyLimits).Name
			leader := s.LeaderOf(name)
			others := s.Cluster.Others(leader)

			sub := s.Subscribe("billing", others[0], actor.Subscription{Name: name, Address: address, Credit: 1000, Hold: 500})
			pub := s.Publish("shop", others[1], address, actor.Load{Window: 1000})
			pub.More(2000)
			sub.More(1500)

			s.Step("node %s leads; it goes away", leader.Name)
			way.away(leader)
			pub.More(3000)
			sub.More(2000)
			s.Step("all goes on without it; it comes back")
			way.return_(leader)
			s.Cluster.WaitReady(actor.Timeout)
			pub.More(1000)

			s.Step("the publisher stops")
			pub.Stop()
			sub.CatchUp()
			s.End()
		})
	}
}

// The same while nobody goes away: the leader gives the shard to the node that should lead it, as each does when leaders are
// spread over the nodes again, and stays.
func TestG04LeadershipMovedIsInvisible(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t, proc.Options{})
	nodes := s.Cluster.Nodes
	address := s.Name("orders")
	made := s.Create(nodes[0], s.Name("billing"), address, roomyLimits)
	heir := nodes[int(made.Shard)%len(nodes)] // raft/balance.go
	pub, sub := (*actor.Publisher)(nil), (*actor.Subscriber)(nil)
	for tries := 0; ; tries++ {
		if tries == 5 {
			t.Fatal("the leadership always moves before the load is there")
		}
		if s.LeaderOf(made.Name) == heir {
			if sub != nil {
				sub.Leave()
			}
			heir.Kill()
			s.Eventually(func() bool { return s.Cluster.HasLeader(made.Shard) }, func() string { return "no leader" })
			heir.Restart()
			s.Cluster.WaitReady(actor.Timeout)
		}
		leader := s.LeaderOf(made.Name)
		if leader == heir {
			continue
		}
		other := s.Cluster.Others(leader, heir)[0]
		s.Step("node %s leads, and is to give it to %s", leader.Name, heir.Name)
		from, pid := len(leader.Log()), leader.PID()
		if pub != nil {
			pub.Stop()
		}
		if sub == nil {
			sub = s.Subscribe("billing", heir, actor.Subscription{Name: made.Name, Address: address, Credit: 1000, Hold: 500})
		} else {
			sub.Attach(heir)
		}
		pub = s.Publish(fmt.Sprint("shop", tries), other, address, actor.Load{Window: 1000})
		pub.More(2000)
		sub.More(1500)
		moving := func() bool {
			return strings.Contains(leader.Log()[from:], fmt.Sprintf(`msg="transferring leadership" part=raft group=%d `, made.Shard))
		}
		if moving() {
			continue // too early
		}
		s.Eventually(func() bool { return moving() && s.LeaderOf(made.Name) == heir }, func() string { return "the leadership does not move" })
		s.Step("it has moved")
		pub.More(3000)
		sub.More(2000)
		if leader.PID() != pid || !leader.Running() {
			t.Errorf("node %s has not lived on", leader.Name)
		}
		break
	}
	s.Step("the publisher stops")
	pub.Stop()
	sub.CatchUp()
	s.End()
}
