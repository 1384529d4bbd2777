package failover

import (
	"testing"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// Two producers use the same message-ids. Their connections break at random, they resend at other nodes, and the
// shard's leader is killed twice. Each subscription gets every message once, in order.
func TestG04ResentMessagesAreStoredOnce(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t, cluster.Options{})
	nodes := s.Cluster.Nodes
	address := s.Name("orders")
	var subs []*actor.Subscriber
	for i, name := range []string{"billing", "audit"} {
		sub := s.Subscribe(name, nodes[i], actor.Subscription{Address: address, Credit: 1000})
		sub.Leave()
		subs = append(subs, sub)
	}
	producers := []*actor.Producer{s.Produce("shop", address, 200), s.Produce("store", address, 200)}
	for i := range 2 {
		producers[i].More(500)
		leader := s.LeaderOf(subs[0].Name())
		s.Step("kill the leader, node %s", leader.Name)
		leader.Kill()
		producers[0].More(500)
		producers[1].More(500)
		leader.Restart()
		s.Cluster.WaitReady(actor.Timeout)
	}
	sent := 0
	for _, p := range producers {
		p.Stop()
		s.Step("%d messages were accepted, %d were resent", p.Accepted(), p.Resent())
		if p.Accepted() != p.Sent() || p.Resent() == 0 {
			t.Errorf("of %d messages %d were accepted and %d resent", p.Sent(), p.Accepted(), p.Resent())
		}
		sent += p.Sent()
	}
	for i, sub := range subs {
		if got := s.MustShow(nodes[2], sub.Name()).Messages; got != uint64(sent) {
			t.Errorf("%s has %d messages, want %d", sub.Name(), got, sent)
		}
		sub.Attach(nodes[i])
		sub.CatchUp()
	}
	s.End()
}
