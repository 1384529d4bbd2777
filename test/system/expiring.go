package system

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// queueExpiry is the policy's expires-after for the expiring queues.
const queueExpiry = 2 * time.Second

// expiringQueue is a bound queue without consumers, to which one message is published at about the time when it expires.
type expiringQueue struct {
	name       string // also its binding key
	sent       period // from the transfer of the message to its outcome
	isAccepted bool
	isGone     bool // after the faults
}

// expiringName returns the name of an expiring queue, or for "#" the pattern of all.
func (p *plan) expiringName(suffix string) string { return p.prefix + "expiring." + suffix }

// raceExpiry uses one expiring queue after another, until the faults end.
func (a actor) raceExpiry() {
	var queues []*expiringQueue
	a.repeat(a.calm, func() {
		c, err := a.connect(a.calm, a.plan.sender(), pick(a.random, a.system.Members()), nil)
		if err != nil {
			return
		}
		defer c.Abort()
		q := &expiringQueue{name: a.plan.expiringName(fmt.Sprint(len(queues)))}
		queues = append(queues, q)
		_ = a.bindAndPublish(a.calm, c, q) // a fault or the expiry may end it at any step
		sleep(a.calm, queueExpiry)
	})
	a.history.record(func() { a.history.expiring = queues })
}

func (a actor) bindAndPublish(ctx context.Context, c *client, q *expiringQueue) error {
	declare := managementRequest{"PUT", "/queues/" + q.name, amqp.Map{}}
	bind := managementRequest{"POST", "/bindings", amqp.Map{
		{Key: "source", Value: "amq.direct"}, {Key: "destination_queue", Value: q.name}, {Key: "binding_key", Value: q.name},
	}}
	if err := c.manage(ctx, declare, bind); err != nil {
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
	return err
}

// awaitExpiry waits until each expiring queue is gone or has a message.
func (a actor) awaitExpiry() {
	for _, q := range a.history.expiring {
		a.poll(func() error {
			ref := admin.SubscriptionRef{Name: q.name, Owner: admin.QueueOwner}
			s, err := a.system.Admin(pick(a.random, a.system.Members())).Subscription(a.ctx, ref)
			q.isGone = errors.Is(err, admin.ErrNotFound)
			if q.isGone || s.Messages > 0 {
				return nil
			}
			return errors.Join(err, fmt.Errorf("the empty queue %s has not expired", q.name))
		})
	}
}

// G1: an operator's expires-after removes no queue that has a message.
func (c checker) onlyEmptyQueuesExpire() {
	for _, q := range c.expiring {
		if q.isAccepted && q.isGone && !c.allows(c.expiryException(q)) {
			c.violation(fmt.Sprintf("G1: the queue %s has expired with an accepted message, sent %v", q.name, q.sent))
		}
	}
}
