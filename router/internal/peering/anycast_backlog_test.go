package peering_test

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// A burst of jobs is larger than the router's memory.
const (
	burstMemory   = 8 << 20
	burstJobs     = 120
	burstJobBytes = 100 << 10
)

func startForBurst(t *testing.T) *Router {
	return Start(t, func(c *router.Config) {
		WithJobs(store.Balanced)(c)
		c.Memory = burstMemory
	})[0]
}

// takeOneAtATime attaches a receiver with a credit of 1.
func takeOneAtATime(t *testing.T, c *endpointtest.Client, address string) *endpointtest.Receiver {
	t.Helper()
	rcv, err := c.Receiver(Background(t), amqp.Attach{Source: &amqp.Source{Address: address}}, 1)
	if err != nil {
		t.Fatal(err)
	}
	return rcv
}

// sendBurst sends the jobs without waiting for their outcomes, and returns when the router has stopped reading them.
func sendBurst(t *testing.T, c *endpointtest.Client) (outcomes <-chan amqp.DeliveryState) {
	t.Helper()
	states := make(chan amqp.DeliveryState, burstJobs)
	s := RawSender(t, c, "jobs", amqp.SenderUnsettled)
	s.OnOutcome = func(o *endpoint.Outcome) { states <- o.State }
	ctx, job := Background(t), Large(burstJobBytes)
	go func() {
		for range burstJobs {
			if _, err := s.Send(ctx, &endpoint.Outgoing{Tail: job}); err != nil {
				return // the outcomes will be missed
			}
		}
	}()
	time.Sleep(100 * time.Millisecond)
	return states
}

// The consumer's credit and outcomes are behind the jobs for which the router has no memory.
func TestG14ConnectionConsumesItsOwnBurst(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		c := DialClient(t, startForBurst(t))
		worker := takeOneAtATime(t, c, "jobs")
		outcomes := sendBurst(t, c)
		began := time.Now()
		ctx := Background(t)
		go func() {
			for job, err := worker.Receive(ctx); err == nil; job, err = worker.Receive(ctx) {
				job.Settle(amqp.Accepted{})
			}
		}()

		accepted := 0
		for range burstJobs {
			state := WaitFor(t, outcomes, "the outcome of a job")
			if state == (amqp.Accepted{}) {
				accepted++
			} else if rejected, ok := state.(amqp.Rejected); !ok || rejected.Error.Info["reason"] != "memory" {
				t.Fatalf("got %+v, want accepted, or rejected for lack of memory", state)
			}
		}
		if accepted*burstJobBytes < burstMemory/2 {
			t.Errorf("only %d jobs were accepted", accepted)
		}
		if elapsed := time.Since(began); elapsed > 3*time.Second {
			t.Errorf("the burst took %v", elapsed)
		}
	})
}

// A caller's burst waits for a worker on another connection, and leaves it the memory to reply.
func TestG14BurstLeavesMemoryForReplies(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := startForBurst(t)
		caller, server := DialClient(t, r), DialClient(t, r)
		takeOneAtATime(t, caller, "news") // the router cannot simply pause a connection that also receives
		worker := takeOneAtATime(t, server, "jobs")
		replies := RawSender(t, server, "replies", amqp.SenderUnsettled)
		outcomes := sendBurst(t, caller)

		for range burstJobs {
			job, err := worker.Receive(Background(t))
			if err != nil {
				t.Fatal(err)
			}
			OutcomeOf(t, replies, Large(burstJobBytes))
			job.Settle(amqp.Accepted{})
			if state := WaitFor(t, outcomes, "the outcome of a job"); state != (amqp.Accepted{}) {
				t.Fatalf("got %+v, want accepted", state)
			}
			time.Sleep(100 * time.Millisecond)
		}
	})
}
