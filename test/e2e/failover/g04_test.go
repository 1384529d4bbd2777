package failover

import (
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// The shard's leader goes down and returns, while a publisher with a window of 1000 and a subscriber with 500 unsettled
// deliveries use the other two nodes. They see no error, loss, duplicate or reordering.
func TestG04LeaderChangeIsInvisible(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name     string
		down, up func(*cluster.Node)
	}{
		{"killed", (*cluster.Node).Kill, (*cluster.Node).Restart},
		{"stopped gracefully", func(n *cluster.Node) { n.Terminate() }, (*cluster.Node).Restart},
		{"paused", (*cluster.Node).Pause, (*cluster.Node).Continue},
	}[:testenv.Size(2, 3)] {
		t.Run(tc.name, func(t *testing.T) {
			s := begin(t, cluster.Options{})
			address := s.Name("orders")
			name := s.Create(s.Cluster.Nodes[0], s.Name("billing"), address, highAdminLimits).Name
			leader := s.LeaderOf(name)
			others := s.Cluster.Others(leader)

			sub := s.Subscribe("billing", others[0], actor.Subscription{Name: name, Address: address, Credit: 1000, Hold: 500})
			pub := s.Publish("shop", others[1], address, actor.Load{Window: 1000})
			pub.More(2000)
			sub.More(1500)

			s.Step("take down the leader, node %s", leader.Name)
			tc.down(leader)
			pub.More(3000)
			sub.More(2000)
			s.Step("traffic has continued; bring the node back")
			tc.up(leader)
			s.Cluster.WaitReady(actor.Timeout)
			pub.More(1000)

			s.Step("the publisher stops")
			pub.Stop()
			sub.CatchUp()
			s.End()
		})
	}
}

// The same holds when the balancer moves leadership and the old leader stays up.
func TestG04LeadershipMovedIsInvisible(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t, cluster.Options{Config: "log: {level: debug}\n"}) // to see each group's transfer
	nodes := s.Cluster.Nodes
	address := s.Name("orders")
	created := s.Create(nodes[0], s.Name("billing"), address, highAdminLimits)
	preferred := nodes[int(created.Shard)%len(nodes)] // see raft/balance.go
	pub, sub := (*actor.Publisher)(nil), (*actor.Subscriber)(nil)
	for tries := 0; ; tries++ {
		if tries == 5 {
			t.Fatal("leadership always moved before the load started")
		}
		if s.LeaderOf(created.Name) == preferred {
			if sub != nil {
				sub.Leave()
			}
			preferred.Kill()
			s.Eventually(func() bool { return s.Cluster.HasLeader(created.Shard) }, func() string { return "no leader" })
			preferred.Restart()
			s.Cluster.WaitReady(actor.Timeout)
		}
		leader := s.LeaderOf(created.Name)
		if leader == preferred {
			continue
		}
		other := s.Cluster.Others(leader, preferred)[0]
		s.Step("node %s leads, and should hand over to %s", leader.Name, preferred.Name)
		from, pid := len(leader.Log()), leader.PID()
		if pub != nil {
			pub.Stop()
		}
		if sub == nil {
			sub = s.Subscribe("billing", preferred, actor.Subscription{Name: created.Name, Address: address, Credit: 1000, Hold: 500})
		} else {
			sub.Attach(preferred)
		}
		pub = s.Publish(fmt.Sprint("shop", tries), other, address, actor.Load{Window: 1000})
		pub.More(2000)
		sub.More(1500)
		moving := func() bool {
			return strings.Contains(leader.Log()[from:], fmt.Sprintf(`msg="transferring leadership" part=raft group=%d `, created.Shard))
		}
		if moving() {
			continue // too early
		}
		s.Eventually(func() bool { return moving() && s.LeaderOf(created.Name) == preferred }, func() string { return "the leadership does not move" })
		s.Step("it has moved")
		pub.More(3000)
		sub.More(2000)
		if leader.PID() != pid || !leader.Running() {
			t.Errorf("node %s has exited", leader.Name)
		}
		break
	}
	s.Step("the publisher stops")
	pub.Stop()
	sub.CatchUp()
	s.End()
}
