//go:build e2e

package progress

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/ledger"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// editsBeforeSharing is how many edits the subscription gets while it is exclusive. They last for a few kills.
const editsBeforeSharing = 60

// edited is a subscription whose addresses and selector keep changing. Each definition selects all events, so the ledger
// expects all of them. Its consumer always asks for the original definition.
type edited struct {
	record *ledger.Subscriber
	meter  *meter
	edits  *meter
}

func newEdited(s *actor.Scenario) *edited {
	// The ledger checks the order, which a shared subscription keeps only with a single active consumer.
	s.Create(s.Cluster.Nodes[0], "edited", eventsTopic, model.Limits{MaxActiveConsumers: 1})
	e := &edited{record: s.Ledger.Subscriber("edited", eventsTopic), meter: &meter{name: "edited"}, edits: &meter{name: "edited"}}
	e.record.MayRepeat()
	return e
}

func (e *edited) consume(stopping context.Context, c *endpointtest.Client) error {
	return consumer(subscription("edited"), 20, func(m *endpointtest.Message) {
		record(e.record, idOf(m))
		e.meter.add()
		m.Settle(amqp.Accepted{})
	})(stopping, c)
}

// startEditor edits the subscription again and again, at each member in turn.
func (e *edited) startEditor(s *actor.Scenario) (stop func()) {
	ctx, cancel := context.WithCancel(s.T.Context())
	var apis []*admin.Client
	for _, n := range s.Cluster.Nodes {
		apis = append(apis, n.API())
	}
	var running sync.WaitGroup
	running.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			_, err := apis[i%len(apis)].EditSubscription(ctx, nthEdit(i))
			// It fails while the node is down, or if an edit that timed out finishes first.
			if err == nil {
				e.edits.add()
			} else if errors.Is(err, admin.ErrInvalid) {
				s.T.Errorf("edit %d: %v", i, err)
			}
			time.Sleep(200 * time.Millisecond)
		}
	})
	return func() {
		cancel()
		running.Wait()
	}
}

func nthEdit(n int) admin.EditSubscriptionRequest {
	req := admin.EditSubscriptionRequest{SubscriptionRef: admin.SubscriptionRef{Name: "edited"}, Address: new(eventsTopic), Selector: new("")}
	variant := n % 120 // a subscription can have only a bounded number of different definitions
	if n%2 == 0 {
		req.AddAddresses = []string{fmt.Sprintf("work.unused%d.#", variant)}
	}
	if n%3 == 0 {
		req.Selector = new(fmt.Sprintf("absent%d IS NULL", variant))
	}
	if n >= editsBeforeSharing {
		req.Shared = new(true)
	}
	return req
}

func (e *edited) checkFinished(s *actor.Scenario, events *events) {
	s.T.Helper()
	e.edits.awaitMore(s, 1)
	show := func() admin.Subscription { return s.MustShow(s.Cluster.Nodes[0], "edited") }
	s.Eventually(func() bool { return show().Messages == 0 }, func() string { return "edited still has a backlog: " + why(s, "edited") })
	accepted := uint64(events.record.Counts()[ledger.Accepted])
	edits, _ := e.edits.read()
	s.Step("edited: %d edits", edits)
	if got := show(); got.Acknowledged != accepted || !got.Shared {
		s.T.Errorf("want a shared subscription that has acknowledged %d events, got %+v", accepted, got)
	}
}
