//go:build e2e

package durable

import (
	"context"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/actor"
)

// A worker gets every good job, although many others are delayed, unselected, failing or behind a busy group.
func TestG14GoodJobsPassAllOthers(t *testing.T) {
	t.Parallel()
	const each, window = 50, 5
	s := begin(t)
	nodes, queue := s.Cluster.Nodes, s.Name("queued.progress")
	ctx, cancel := context.WithTimeout(t.Context(), actor.Timeout)
	defer cancel()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	client, err := endpointtest.DialTransacted(ctx, nodes[0].AMQP, nil)
	must(err)
	defer client.Abort()

	out, err := client.Sender(ctx, queue)
	must(err)
	txn, err := client.Declare(ctx)
	must(err)
	for range each {
		for _, kind := range []string{"busy", "delayed", "unselected", "failing", "good"} {
			m := &amqp.Message{ApplicationProperties: amqp.Map{{Key: "kind", Value: kind}}, Value: kind}
			switch kind {
			case "busy":
				m.Properties = &amqp.Properties{GroupID: "busy"}
			case "delayed":
				m.MessageAnnotations = amqp.Map{{Key: amqp.Symbol("x-opt-delivery-delay"), Value: time.Hour.Milliseconds()}}
			}
			must(txn.Send(ctx, out, m))
		}
	}
	must(txn.Commit(ctx))
	s.Set(nodes[0], queue, model.Limits{MaxInFlight: window})

	// This worker takes the start of the busy group, and never finishes it.
	busy, err := client.Receiver(ctx, endpointtest.WithSelector(endpointtest.Queue(queue), "kind = 'busy'"), 1)
	must(err)
	_, err = busy.Receive(ctx)
	must(err)

	worker, err := client.Receiver(ctx, endpointtest.WithSelector(endpointtest.Queue(queue), "kind <> 'unselected'"), window)
	must(err)
	for finished := 0; finished < each; {
		m, err := worker.Receive(ctx)
		switch {
		case err != nil:
			t.Fatalf("the worker got only %d of %d good jobs: %v", finished, each, err)
		case m.Value == "good":
			m.Settle(amqp.Accepted{})
			finished++
		case m.Value == "failing":
			m.Settle(amqp.Modified{DeliveryFailed: true})
		default:
			t.Fatalf("the worker got a job that is %v", m.Value)
		}
	}
	s.Eventually(func() bool { return s.MustShow(nodes[1], queue).Acknowledged == each },
		func() string { return "the good jobs are not acknowledged" })
	wantCounts(t, s.MustShow(nodes[1], queue), 5*each, each, 0, 4*each, nil)
}
