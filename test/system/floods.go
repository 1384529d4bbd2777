package system

import (
	"context"
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// flood is a series of messages to a temporary queue whose consumer reads only afterward. It goes on until the queue refuses one.
type flood struct {
	used               period
	accepted, received int
}

// maxFlood is more messages than a temporary queue holds in the simulation.
const maxFlood = 1200

// floodTemporaryQueues floods one queue after another, until the faults end.
func (a actor) floodTemporaryQueues() {
	a.repeat(a.calm, func() {
		f := &flood{used: period{began: a.history.now()}}
		if a.flood(a.calm, f) == nil && a.calm.Err() == nil {
			f.used.ended = a.history.now()
			a.history.record(func() { a.history.floods = append(a.history.floods, f) })
		}
		sleep(a.calm, time.Minute)
	})
}

func (a actor) flood(ctx context.Context, f *flood) error {
	consumer, err := a.connect(ctx, a.plan.sender(), a.anyNode(), nil)
	if err != nil {
		return err
	}
	defer consumer.Abort()
	producer, err := a.connect(ctx, a.plan.sender(), a.anyNode(), nil)
	if err != nil {
		return err
	}
	defer producer.Abort()
	in, err := consumer.Receiver(ctx, amqp.Attach{Source: &amqp.Source{Dynamic: true}}, 0)
	if err != nil {
		return err
	}
	out, err := producer.Sender(ctx, in.Link.Remote().Source.Address)
	if err != nil {
		return err
	}
	row := (&amqp.Message{Value: "row"}).Append(nil)
	for ; f.accepted < maxFlood; f.accepted++ {
		state, err := out.Transfer(ctx, endpoint.Outgoing{Tail: row})
		if err != nil {
			return err
		}
		if state != (amqp.Accepted{}) {
			break
		}
	}
	in.Link.Grant(maxFlood, nil)
	consumer.Timeout = minPatience
	for ; f.received < f.accepted; f.received++ {
		m, err := in.Receive(ctx)
		if err != nil {
			break
		}
		m.Settle(amqp.Accepted{})
	}
	return nil
}

// G19: a temporary queue delivers every message that it has accepted.
func (c checker) temporaryQueuesKeepMessages(f *flood) {
	if f.received < f.accepted && !c.allows(c.floodException(f)) {
		c.violation(fmt.Sprintf("G19: a temporary queue has accepted %d messages, but delivered %d, within %v", f.accepted, f.received, f.used))
	}
}
