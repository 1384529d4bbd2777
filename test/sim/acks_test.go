package sim

import (
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// ackCluster has a subscription to "jobs", with a link at a node that does not lead its shard.
type ackCluster struct {
	*Cluster
	queueLink
	node      *waypoint.Waypoint
	shard     uint32
	leader    string
	committed chan struct{} // gets a value for each committed outcome
}

func startWithAcks(t *testing.T, settlesFirst bool) *ackCluster {
	c := &ackCluster{Cluster: Start(t, Options{Waypoint: true}), shard: uint32(waypoint.Slot("jobs")%3 + 1), committed: make(chan struct{}, 100)}
	c.result, c.deliveries = make(chan bool, 1), make(chan store.Delivery, 1)
	s, err := c.Node("a").Admin().CreateSubscription(t.Context(), anonymous, admin.CreateSubscriptionRequest{Name: "jobs", Address: "jobs"})
	c.must(err)
	c.leader = c.Node("a").Waypoint().Groups()[c.shard].Status.LeaderNode
	c.node = c.Node(slices.DeleteFunc(slices.Clone(c.Names()), func(name string) bool { return name == c.leader })[0]).Waypoint()
	c.sub = c.node.Store().Subscribe(store.SubscribeRequest{
		Owner: s.Owner, ContainerID: "c", LinkName: "jobs", Properties: map[amqp.Symbol]any{"posthouse:subscription": "jobs"},
		Source: &amqp.Source{}, SettlesFirst: settlesFirst,
	}, c)
	if !await(t, "the attach", c.result) {
		t.Fatal("the attach was refused")
	}
	return c
}

func (c *ackCluster) Settled(handles []store.Handle) {
	for range handles {
		c.committed <- struct{}{}
	}
}

// publishAndAccept passes one message through the subscription.
func (c *ackCluster) publishAndAccept() {
	c.T.Helper()
	c.node.Store().Publish(store.Publish{Address: "jobs", Payload: (&amqp.Message{Value: "x"}).Append(nil), Receipt: make(answerChan, 1)})
	got := c.receive(1, time.Minute)
	if len(got) == 0 || got[0].Redelivered {
		c.T.Fatalf("got %+v, want the new message", got)
	}
	c.sub.Outcome(got[0].Handle, amqp.Accepted{})
}

func TestAcknowledgementsTravelWithPublishes(t *testing.T) {
	bubble(t, func(t *testing.T) {
		const messages = 50
		c := startWithAcks(t, true)
		entries := func() uint64 { return c.node.Groups()[c.shard].Status.CommitIndex }
		before := entries()
		for range messages {
			c.publishAndAccept()
			time.Sleep(20 * time.Millisecond)
		}
		time.Sleep(time.Second)
		if n := entries() - before; n > messages*13/10 || len(c.committed) != messages {
			t.Errorf("%d messages have taken %d entries, and %d outcomes are committed", messages, n, len(c.committed))
		}
	})
}

func TestAcknowledgementIsPutOffOnlyBrieflyAndIfNobodyWaits(t *testing.T) {
	const commit = 10 * delay // generous, in simulated time
	for settlesFirst, limit := range map[bool]time.Duration{false: commit, true: commit + 25*time.Millisecond} {
		t.Run(map[bool]string{false: "second", true: "first"}[settlesFirst], func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				c := startWithAcks(t, settlesFirst)
				for range 5 {
					c.publishAndAccept()
					start := time.Now()
					await(t, "the commit", c.committed)
					if took := time.Since(start); took > limit {
						t.Fatalf("an acknowledgement was committed after %v, want at most %v", took, limit)
					}
				}
			})
		})
	}
}

func TestG04HeldAcknowledgementSurvivesItsLeader(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startWithAcks(t, true)
		c.publishAndAccept()
		time.Sleep(10 * time.Millisecond)
		if len(c.committed) > 0 {
			t.Fatal("the leader has not held the acknowledgement, so the test proves nothing")
		}
		c.Crash(c.leader, 0, 1)
		await(t, "the commit by the next leader", c.committed)
		c.publishAndAccept()
	})
}
