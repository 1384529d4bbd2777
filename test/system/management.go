package system

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// This file has what RabbitMQ's clients do through /management: they bind queues to exchanges, and declare exclusive queues.

// managementRequest is one request to /management.
type managementRequest struct {
	method, path string
	body         amqp.Map
}

// manage sends requests in order. A refusal is an *admin.Error.
func (c *client) manage(ctx context.Context, requests ...managementRequest) error {
	m, err := c.Management(ctx)
	if err != nil {
		return err
	}
	return sendRequests(ctx, m, requests...)
}

// sendRequests is manage for links that are attached already.
func sendRequests(ctx context.Context, m endpointtest.Management, requests ...managementRequest) error {
	for _, r := range requests {
		status, reply, err := m.Request(ctx, r.method, r.path, r.body)
		if err != nil {
			return err
		}
		if status[0] != '2' {
			return admin.Errorf(admin.ErrInvalid, "%s %s: %s %v", r.method, r.path, status, reply)
		}
	}
	return nil
}

// managing returns a request that a user makes on a connection of its own.
func (a actor) managing(user string, requests ...managementRequest) adminRequest {
	return func(ctx context.Context, _ *admin.Client) error {
		c, err := a.connect(ctx, user, pick(a.random, a.system.Members()), nil)
		if err != nil {
			return err
		}
		defer c.Abort()
		// A request that times out may still take effect later, which the checker cannot know. So it outlasts every outage.
		c.Timeout = 2 * maxOutage
		return c.manage(ctx, requests...)
	}
}

// exchange returns the name of a flow's exchange. The flow's namespace is an address of that.
func (f *flow) exchange() string { return strings.Split(f.namespace, "/")[1] }

// bindingKey returns the key that selects one of a flow's addresses, or its pattern.
func (f *flow) bindingKey(address string) string {
	return strings.TrimPrefix(address, model.ExchangeAddress(f.exchange(), "")+"/")
}

func (f *flow) declaration() managementRequest {
	return managementRequest{"PUT", "/exchanges/" + f.exchange(), amqp.Map{{Key: "type", Value: "topic"}}}
}

func (f *flow) binding(queue, address string) managementRequest {
	return managementRequest{"POST", "/bindings", amqp.Map{
		{Key: "source", Value: f.exchange()}, {Key: "destination_queue", Value: queue}, {Key: "binding_key", Value: f.bindingKey(address)},
	}}
}

// createBound returns the request that declares a queue with an operator's limits, and binds it to its first address.
func (a actor) createBound(b *backlog) adminRequest {
	declare := managementRequest{"PUT", "/queues/" + b.name, amqp.Map{}}
	return func(ctx context.Context, api *admin.Client) error {
		err := a.managing(b.owner, b.flow.declaration(), declare)(ctx, api)
		if err == nil && b.limits != (model.Limits{}) {
			err = b.limitsRequest(b.limits)(ctx, api)
		}
		if err != nil {
			return err
		}
		return a.managing(b.owner, b.flow.binding(b.name, b.first.addresses[0]))(ctx, api)
	}
}

// toggleBinding returns a request that adds or removes one binding, and the definition that results. One binding always stays.
func (a actor) toggleBinding(b *backlog) (adminRequest, definition) {
	var current []string
	a.history.record(func() {
		for _, c := range a.history.changes {
			if c.backlog == b && (c.kind == create || c.kind == edit) {
				current = slices.Clone(c.definition.addresses)
			}
		}
	})
	address := pick(a.random, append(b.flow.addresses(), b.flow.pattern()))
	i := slices.Index(current, address)
	if i >= 0 && len(current) > 1 {
		path := fmt.Sprintf("/bindings/src=%s;dstq=%s;key=%s;args=", b.flow.exchange(), b.name, url.PathEscape(b.flow.bindingKey(address)))
		return a.managing(a.plan.sender(), managementRequest{"DELETE", path, nil}), definition{addresses: slices.Delete(current, i, i+1)}
	}
	if i < 0 {
		current = append(current, address)
	}
	return a.managing(a.plan.sender(), b.flow.binding(b.name, address)), definition{addresses: current}
}

// claim is one connection's successful declaration of the exclusive queue.
type claim struct {
	asked    moment
	stored   moment // when its message to the queue was accepted; never if it was not
	received []int  // the claims whose messages it has got, by their index
}

func (p *plan) exclusiveQueue() string { return p.prefix + "exclusive.replies" }

// claimQueue competes for an exclusive queue. It leaves a message there, which must end with its connection.
func (a actor) claimQueue(ctx context.Context) {
	a.repeat(ctx, func() {
		c, err := a.connect(ctx, a.plan.sender(), pick(a.random, a.system.Members()), nil)
		if err != nil {
			return
		}
		defer c.Abort()
		own := &claim{asked: a.history.now(), stored: never}
		requests := []managementRequest{{"PUT", "/queues/" + a.plan.exclusiveQueue(), amqp.Map{{Key: "exclusive", Value: true}}}}
		f := pick(a.random, a.plan.flows)
		if f.isExchange {
			// No one publishes with this key. The binding only moves the queue to the shard of the exchanges.
			requests = append(requests, f.binding(a.plan.exclusiveQueue(), f.namespace+"-unused"))
		}
		if c.manage(ctx, requests...) == nil {
			_ = a.useClaim(ctx, c, own, !f.isExchange) // a fault may end it at any step
		}
	})
}

func (a actor) useClaim(ctx context.Context, c *client, own *claim, sends bool) error {
	var index uint64
	a.history.record(func() {
		index = uint64(len(a.history.claims))
		a.history.claims = append(a.history.claims, own)
	})
	in, err := c.Receiver(ctx, endpointtest.Queue(a.plan.exclusiveQueue()), maxPrefetch)
	if err != nil {
		return err
	}
	if sends {
		out, err := c.Sender(ctx, "/queues/"+a.plan.exclusiveQueue())
		if err != nil {
			return err
		}
		if state, _ := out.Transfer(ctx, endpoint.Outgoing{Tail: (&amqp.Message{Value: index}).Append(nil)}); state == (amqp.Accepted{}) {
			a.history.record(func() { own.stored = a.history.now() })
		}
	}
	ctx, leave := context.WithTimeout(ctx, a.between(time.Second, 10*time.Second))
	defer leave()
	for {
		m, err := in.Receive(ctx)
		if err == nil {
			a.history.record(func() { own.received = append(own.received, int(m.Value.(uint64))) })
		} else if !errors.Is(err, endpointtest.ErrTimeout) {
			return err
		}
	}
}

// awaitUnclaimed waits until the exclusive queue has ended with its last connection.
func (a actor) awaitUnclaimed() {
	a.poll(func() error {
		ref := admin.SubscriptionRef{Name: a.plan.exclusiveQueue(), Owner: admin.QueueOwner}
		s, err := a.system.Admin(pick(a.random, a.system.Members())).Subscription(a.ctx, ref)
		if errors.Is(err, admin.ErrNotFound) {
			return nil
		}
		return errors.Join(err, fmt.Errorf("the exclusive queue has outlived its connection to %s", s.ExclusiveNode))
	})
}

// An exclusive queue ends with its connection, so a later connection never gets its messages.
func (c checker) exclusiveQueuesAreNotInherited() {
	for _, own := range c.claims {
		for _, i := range own.received {
			if stored := c.claims[i].stored; stored < own.asked {
				c.violation(fmt.Sprintf("an exclusive queue that was declared at %v has a message that was stored at %v", own.asked, stored))
			}
		}
	}
}
