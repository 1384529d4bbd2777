package chaos

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/api"
	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/testenv"
)

// One process whose clock is an hour ahead ages no message, though it leads; and the time of others goes on beside it. Two of them are a majority, and right.
func TestOneWrongClockGivesNothingUp(t *testing.T) {
	testenv.SoakOnly(t)
	cluster.End() // the group's time never goes back, so this one is nobody else's
	s := actor.Begin(t, proc.Start(t, proc.Options{Tags: cluster.Options.Tags, Env: cluster.Options.Env}))
	orders := s.Name("orders")
	nodes := s.Cluster.Nodes
	patient, hasty := s.Name("patient"), s.Name("hasty")
	s.Create(nodes[0], patient, orders, api.Limits{MaxAge: "10m"})
	s.Create(nodes[0], hasty, orders, api.Limits{MaxAge: "1s"})
	leader := s.LeaderOf(patient)
	drive(t, leader, "clock 1h")
	for round := range 2 {
		s.Publish(fmt.Sprint("shop", round), nodes[1], orders, actor.Load{Count: 100}).Wait()
		s.Eventually(func() bool { return s.MustShow(nodes[2], hasty).Messages == 0 }, func() string { return "time stands still" })
	}
	if left := s.MustShow(nodes[2], patient); left.Messages != 200 || left.GivenUp != 0 {
		t.Errorf("with one wrong clock, %d messages are left and %d given up", left.Messages, left.GivenUp)
	}
	drive(t, s.Cluster.Others(leader)[0], "clock 1h")
	s.Eventually(func() bool { return s.MustShow(nodes[2], patient).GivenUp == 200 }, func() string { return "two clocks that agree are not believed" })
}
