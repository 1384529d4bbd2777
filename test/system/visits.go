package system

import (
	"context"
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// visitKind is what an application does that could cost it its backlog.
type visitKind string

const (
	closesLink    visitKind = "closes its link"
	isOnlyDurable visitKind = "leaves the expiry policy at its default"
	dropsSelector visitKind = "first returns without its selector"
	addsFilter    visitKind = "first returns with an unknown filter"
	changesLogin  visitKind = "has had another login"
)

var visitKinds = []visitKind{closesLink, isOnlyDurable, dropsSelector, addsFilter, changesLogin}

// visit is an application with a topic of its own. It subscribes and leaves, one message is published, and it returns at any
// node. A fault may end a visit at any step.
type visit struct {
	kind     visitKind
	address  string // also the name of its link
	name     string // of its subscription
	returned moment // when the second attach was accepted, or 0
	found    uint64 // the messages in the backlog and in its gaps, at that attach

	wasMisled bool // an attach that had to be refused was accepted
}

// visitAddress returns the topic of a visit, or for "#" the pattern of all.
func (p *plan) visitAddress(suffix string) string { return p.prefix + "visits." + suffix }

// makeVisits makes one visit after another, until the faults end.
func (a actor) makeVisits() {
	first := a.IntN(len(visitKinds))
	a.repeat(a.calm, func() {
		number := len(a.history.visits)
		v := &visit{kind: visitKinds[(first+number)%len(visitKinds)], address: a.plan.visitAddress(fmt.Sprint(number))}
		v.name = a.plan.sender() + "/" + v.address
		a.history.record(func() { a.history.visits = append(a.history.visits, v) })
		if a.subscribeAndLeave(a.calm, v) == nil && sleep(a.calm, a.between(time.Second, 3*time.Second)) && a.publishFor(a.calm, v) {
			a.comeBack(a.calm, v)
		}
	})
}

func (v *visit) attach() amqp.Attach {
	source := &amqp.Source{Address: v.address, Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever}
	if v.kind == isOnlyDurable {
		source.ExpiryPolicy = amqp.ExpireSessionEnd
	}
	attach := amqp.Attach{Name: v.address, Source: source}
	if v.kind == dropsSelector {
		attach = endpointtest.WithSelector(attach, "color IS NULL")
		attach.Properties = map[amqp.Symbol]any{"posthouse:subscription": v.name}
	}
	return attach
}

// mistakenAttach returns the attach with which the application first tries to return, if that must be refused.
func (v *visit) mistakenAttach() (_ amqp.Attach, ok bool) {
	attach := v.attach()
	switch v.kind {
	case dropsSelector:
		attach.Source.Filter = nil
	case addsFilter:
		attach.Source.Filter = amqp.FilterSet{{Name: "sql", Descriptor: amqp.Symbol("amqp:sql-filter"), Value: "color = 'red'"}}
	case changesLogin: // the subscription has not been handed over yet
	default:
		return attach, false
	}
	return attach, true
}

func (a actor) subscribeAndLeave(ctx context.Context, v *visit) error {
	if v.kind == changesLogin {
		// The subscription is from the time before the cluster required logins.
		create := admin.CreateSubscriptionRequest{Name: v.name, Address: v.address, Owner: auth.Anonymous}
		return a.askOnce(ctx, ignoring((*admin.Client).CreateSubscription, create))
	}
	c, err := a.connect(ctx, a.plan.sender(), a.anyNode(), nil)
	if err != nil {
		return err
	}
	defer c.Abort()
	in, err := c.Receiver(ctx, v.attach(), 0)
	if err != nil || v.kind != closesLink {
		return err
	}
	in.Link.Detach(true, nil)
	return awaitDetach(ctx, in, c.Timeout)
}

// publishFor reports whether a message to the topic of v was accepted.
func (a actor) publishFor(ctx context.Context, v *visit) bool {
	c, err := a.connect(ctx, a.plan.sender(), a.anyNode(), nil)
	if err != nil {
		return false
	}
	defer c.Abort()
	out, err := c.Sender(ctx, v.address)
	if err != nil {
		return false
	}
	state, _ := out.Transfer(ctx, endpoint.Outgoing{Tail: (&amqp.Message{Value: v.address}).Append(nil)})
	return state == amqp.Accepted{}
}

func (a actor) comeBack(ctx context.Context, v *visit) {
	c, err := a.connect(ctx, a.plan.sender(), a.anyNode(), nil)
	if err != nil {
		return
	}
	defer c.Abort()
	if attach, ok := v.mistakenAttach(); ok {
		_, err := c.Receiver(ctx, attach, 0)
		v.wasMisled = err == nil
	}
	if v.kind == changesLogin {
		handOver := admin.EditSubscriptionRequest{Name: v.name, NewOwner: a.plan.sender()}
		if a.askOnce(ctx, ignoring((*admin.Client).EditSubscription, handOver)) != nil {
			return
		}
	}
	if in, err := c.Receiver(ctx, v.attach(), 0); err == nil {
		v.returned, v.found = a.history.now(), countBacklog(in)
	}
}

// askOnce sends a request to any member, and gives up as a client would.
func (a actor) askOnce(ctx context.Context, request adminRequest) error {
	ctx, cancel := context.WithTimeout(ctx, a.patience())
	defer cancel()
	return request(ctx, a.system.Admin(pick(a.random, a.system.Members())))
}

// countBacklog returns the messages that an attach response reports as stored or dropped.
func countBacklog(in *endpointtest.Receiver) uint64 {
	properties := in.Link.Remote().Properties
	stored, _ := properties["posthouse:backlog-messages"].(uint64)
	dropped, _ := properties["posthouse:gap-total"].(uint64)
	return stored + dropped
}

// G19: an application that returns finds the message that was accepted while it was away. It is refused if it
// would get other messages than it asks for.
func (c checker) linksAbandonNoBacklog() {
	for _, v := range c.visits {
		if v.wasMisled {
			c.violation(fmt.Sprintf("G19: the subscriber of %s, which %s, was not refused", v.address, v.kind))
		}
		if v.returned != 0 && v.found == 0 {
			c.violation(fmt.Sprintf("G19: the subscriber of %s, which %s, has found no backlog at %v", v.address, v.kind, v.returned))
		}
	}
}
