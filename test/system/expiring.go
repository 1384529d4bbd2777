package system

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// queueExpiry is the policy's expires-after for the expiring queues.
const queueExpiry = 2 * time.Second

// ownRule begins the suffix of those expiring queues whose own rule sets expires-after.
const ownRule = "own."

// expiringQueue is a bound queue to which one message is published at about the time when it expires. Some have a worker,
// which attaches before the binding, and leaves without settling the message.
type expiringQueue struct {
	name       string // also its binding key
	hasOwnRule bool   // so it expires even with a message
	sent       period // from the transfer of the message to its outcome
	isAccepted bool
	isGone     bool // after the faults

	hasWorker bool
	used      period // from the declaration to the last step
	err       error  // why a step failed
}

// expiringName returns the name of an expiring queue, or for "#" the pattern of all.
func (p *plan) expiringName(suffix string) string { return p.prefix + "expiring." + suffix }

// raceExpiry uses one expiring queue after another, until the faults end.
func (a actor) raceExpiry() {
	a.repeat(a.calm, func() {
		a.useExpiringQueue(a.calm, a.chance(25))
		sleep(a.calm, queueExpiry)
	})
}

func (a actor) useExpiringQueue(ctx context.Context, hasWorker bool) {
	c, err := a.connect(ctx, a.plan.sender(), pick(a.random, a.system.Members()), nil)
	if err != nil {
		return
	}
	defer c.Abort()
	q := &expiringQueue{hasWorker: hasWorker, hasOwnRule: !hasWorker && a.chance(30)}
	kind := ""
	if q.hasOwnRule {
		kind = ownRule
	}
	a.history.record(func() {
		q.name = a.plan.expiringName(fmt.Sprint(kind, len(a.history.expiring)))
		a.history.expiring = append(a.history.expiring, q)
	})
	q.used.began = a.history.now()
	if err := a.bindAndPublish(ctx, c, q); ctx.Err() == nil {
		q.err = err // a fault or the expiry may end it at any step
	}
	q.used.ended = a.history.now()
}

func (a actor) bindAndPublish(ctx context.Context, c *client, q *expiringQueue) error {
	declare := managementRequest{"PUT", "/queues/" + q.name, amqp.Map{}}
	bind := managementRequest{"POST", "/bindings", amqp.Map{
		{Key: "source", Value: "amq.direct"}, {Key: "destination_queue", Value: q.name}, {Key: "binding_key", Value: q.name},
	}}
	m, err := c.Management(ctx)
	if err == nil {
		err = sendRequests(ctx, m, declare)
	}
	var worker *endpointtest.Receiver
	if err == nil && q.hasWorker {
		worker, err = c.Receiver(ctx, endpointtest.Queue(q.name), 1)
	}
	if err != nil {
		return err
	}
	if err := sendRequests(ctx, m, bind); err != nil {
		return err
	}
	out, err := c.Sender(ctx, "/exchanges/amq.direct/"+q.name)
	if err != nil {
		return err
	}
	sleep(ctx, a.between(queueExpiry-time.Second, queueExpiry+time.Second))
	q.sent.began = a.history.now()
	state, err := out.Transfer(ctx, endpoint.Outgoing{Tail: (&amqp.Message{Value: q.name}).Append(nil)})
	q.sent.ended = a.history.now()
	q.isAccepted = state == (amqp.Accepted{})
	if err == nil && q.hasWorker {
		_, err = worker.Receive(ctx)
	}
	return err
}

// awaitExpiry waits until each expiring queue is gone, or has a message that keeps it.
func (a actor) awaitExpiry() {
	if a.plan.uses(exchanges) {
		a.useExpiringQueue(a.ctx, true) // faults may have excused all earlier workers
	}
	for _, q := range a.history.expiring {
		a.poll(func() error {
			ref := admin.SubscriptionRef{Name: q.name, Owner: admin.QueueOwner}
			s, err := a.system.Admin(pick(a.random, a.system.Members())).Subscription(a.ctx, ref)
			q.isGone = errors.Is(err, admin.ErrNotFound)
			if q.isGone || (s.Messages > 0 && !q.hasOwnRule) {
				return nil
			}
			return errors.Join(err, fmt.Errorf("the queue %s has not expired", q.name))
		})
	}
}

// G1: an inherited expires-after removes no queue that has a message.
func (c checker) onlyEmptyQueuesExpire() {
	for _, q := range c.expiring {
		if q.isAccepted && q.isGone && !q.hasOwnRule && !c.allows(c.expiryException(q)) {
			c.violation(fmt.Sprintf("G1: the queue %s has expired with an accepted message, sent %v", q.name, q.sent))
		}
	}
}

// G16: the worker of a new queue does not prevent its first binding, and gets the messages of that.
func (c checker) workersOutlastTheFirstBinding() {
	for _, q := range c.expiring {
		if q.hasWorker && q.err != nil && !c.allows(c.workerException(q)) {
			c.violation(fmt.Sprintf("G16: the early worker of %s got no message within %v: %v", q.name, q.used, q.err))
		}
	}
}
