//go:build e2e

package chaos

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// One fsync of a node's log fails. The process exits with the cause, and rejoins normally after a restart. Clients at
// other nodes see no error.
func TestG10FsyncErrorEndsTheProcessAndLosesNothing(t *testing.T) {
	testenv.SoakOnly(t)
	for i, role := range []string{"leader", "follower"} {
		t.Run(role, func(t *testing.T) {
			s := begin(t)
			orders := s.Name("orders")
			nodes := s.Cluster.Nodes
			billing := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, Limits: highLimits, MayBreak: nodes})
			leader := s.LeaderOf(billing.Name())
			victim := []*cluster.Node{leader, s.Cluster.Others(leader)[0]}[i]
			others := s.Cluster.Others(victim)
			billing.Attach(others[0])
			local := s.Publish("local", victim, orders, actor.Load{Window: 50, Every: time.Millisecond, MayBreak: true})
			shop := s.Publish("shop", others[1], orders, actor.Load{Window: 200, Every: time.Millisecond})
			shop.More(200)
			local.More(200)

			logged := logFromNow(victim)
			driveToEnd(t, victim, "fail class=segment op=sync err=EIO times=1")
			mustFail(t, victim, logged, "input/output error")
			s.Step("node %s has exited", victim.Name)
			shop.More(500)
			victim.Restart()
			s.Cluster.WaitReady(actor.Timeout)
			s.Step("it is back")
			local.More(200)
			shop.More(200)
			awaitCaughtUp(s, victim)
			local.Stop()
			shop.Stop()
			billing.CatchUp()
			s.End()
		})
	}
}
