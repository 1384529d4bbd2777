package sim

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// fullBacklog is the max-messages of a deadLetterCluster's subscriptions.
const fullBacklog = 3

// deadLetterCluster is one node whose subscriptions have overflow reject.
type deadLetterCluster struct{ volumeCluster }

// startWithDeadLetters starts a cluster with the given dead-letter queue for each address.
func startWithDeadLetters(t *testing.T, depth uint64, queues map[string]string) deadLetterCluster {
	c := Start(t, Options{Nodes: letters("a"), Waypoint: true, TuneWaypoint: func(_ string, wc *waypoint.Config) {
		wc.Policy.Default.NamespaceDepth = depth
		wc.Policy.Default.AllowReject = true
		for address, queue := range queues {
			wc.Policy.Rules = append(wc.Policy.Rules,
				model.Rule{Pattern: address, DeadLetterAddress: queue}, model.Rule{Pattern: queue, Type: model.Queue})
		}
	}})
	for _, queue := range queues {
		c.Await("a admits "+queue, func() bool { return admitsDurably(c.Node("a").Waypoint().Store(), queue) })
	}
	return deadLetterCluster{volumeCluster{Cluster: c}}
}

func (c deadLetterCluster) attach(name, pattern string) *queueLink {
	c.T.Helper()
	limits := model.Limits{MaxMessages: fullBacklog, Overflow: model.OverflowReject}
	request := admin.CreateSubscriptionRequest{Name: name, Address: pattern, Limits: limits}
	s, err := c.Node("a").Admin().CreateSubscription(c.T.Context(), anonymous, request)
	c.must(err)
	l := &queueLink{result: make(chan bool, 1), deliveries: make(chan store.Delivery, 2*fullBacklog)}
	l.sub = c.Node("a").Waypoint().Store().Subscribe(store.SubscribeRequest{
		Owner: s.Owner, ContainerID: "c", LinkName: name, Properties: map[amqp.Symbol]any{"posthouse:subscription": name},
		Source: &amqp.Source{Address: pattern, Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever},
	}, l)
	if !await(c.T, "the attach", l.result) {
		c.T.Fatalf("the attach to %s was refused", name)
	}
	return l
}

func (c deadLetterCluster) fillBacklogs(address string) {
	c.T.Helper()
	for range fullBacklog {
		result := make(answerChan, 1)
		c.Node("a").Waypoint().Store().Publish(store.Publish{Address: address, Payload: (&amqp.Message{Value: "x"}).Append(nil), Receipt: result})
		if r := await(c.T, "an outcome", result); r.Kind != store.Committed {
			c.T.Fatalf("a publish to %s: %+v", address, r)
		}
	}
}

func (c deadLetterCluster) awaitBacklog(name string, messages uint64) {
	c.T.Helper()
	c.Await(name+" has the expected backlog", func() bool { return c.show(name).Messages == messages })
}

// settleBacklog settles up to fullBacklog messages. It returns their number, plus what their gaps report for max-messages.
func (l *queueLink) settleBacklog(outcome amqp.DeliveryState) (messages uint64) {
	for range fullBacklog {
		for _, d := range l.receive(1, time.Second) {
			messages++
			if d.Gap != nil {
				messages += d.Gap.Causes[model.CauseMaxMessages]
			}
			l.sub.Outcome(d.Handle, outcome)
		}
	}
	time.Sleep(time.Second) // for the outcomes to be committed
	return messages
}

func TestG14FullSubscriptionMovesItsOwnDeadLetters(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startWithDeadLetters(t, model.SingleNamespace, map[string]string{"jobs": "dead"})
		worker := c.attach("worker", "#")
		audit := c.attach("audit", "#")
		c.fillBacklogs("jobs")
		worker.settleBacklog(amqp.Rejected{})
		if got := c.show("dead").Messages; got != 0 {
			t.Fatalf("%d dead letters have passed a full subscription whose consumer can make room", got)
		}
		audit.settleBacklog(amqp.Accepted{})
		c.awaitBacklog("dead", fullBacklog)
		c.awaitBacklog("audit", fullBacklog)
		c.awaitBacklog("worker", 0)
	})
}

func TestFullSubscriptionDoesNotRefuseARequeueForAnother(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startWithDeadLetters(t, model.SingleNamespace, map[string]string{"jobs": "dead"})
		worker := c.attach("worker", "#")
		c.fillBacklogs("jobs")
		c.attach("audit", "#")
		worker.settleBacklog(amqp.Rejected{})
		c.awaitBacklog("audit", fullBacklog) // its copies of the dead letters

		request := admin.RequeueRequest{Name: "dead"}
		_, err := c.Node("a").Admin().Requeue(t.Context(), anonymous, request)
		c.must(err)
		c.awaitBacklog("worker", fullBacklog)
		c.awaitBacklog("audit", fullBacklog)
	})
}

func TestG14FullSubscriptionsDoNotWaitForEachOther(t *testing.T) {
	first := addressIn(1)
	second := addressIn(2)
	for name, test := range map[string]struct {
		depth    uint64
		patterns [2]string
		queues   map[string]string
	}{
		"one topic": {model.SingleNamespace, [2]string{"#", "#"}, map[string]string{"jobs": "dead"}},
		"two shards": {1, [2]string{first + ".#", second + ".#"},
			map[string]string{first + ".jobs": second + ".dead", second + ".jobs": first + ".dead"}},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				c := startWithDeadLetters(t, test.depth, test.queues)
				links := map[string]*queueLink{"left": c.attach("left", test.patterns[0]), "right": c.attach("right", test.patterns[1])}
				for address := range test.queues {
					c.fillBacklogs(address)
				}
				for _, l := range links {
					l.settleBacklog(amqp.Rejected{})
				}
				for _, queue := range test.queues {
					c.awaitBacklog(queue, uint64(2*fullBacklog/len(test.queues)))
				}

				// Each subscription either gets a dead letter of the other, or is told that it has missed it (G6).
				accounted := map[string]uint64{}
				for name, l := range links {
					accounted[name] = l.settleBacklog(amqp.Accepted{})
				}
				for address := range test.queues {
					c.fillBacklogs(address) // a gap needs a delivery to carry it
				}
				for name, l := range links {
					if got := accounted[name] + l.settleBacklog(amqp.Accepted{}) - fullBacklog; got != fullBacklog {
						t.Errorf("%s has received or been told of %d dead letters, want %d", name, got, fullBacklog)
					}
				}
			})
		})
	}
}
