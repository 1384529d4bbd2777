package forward

import (
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// The router authorizes a link when it attaches. This file checks what only a message reveals: its user-id, its address
// on an anonymous link or between routers, and whether it would auto-create a queue.

// publisherAccess holds a publisher's permissions. It is owned by the connection's reader goroutine.
type publisherAccess struct {
	actor       auth.Actor
	permissions *auth.Permissions
	noCreate    bool // the link's address may not be auto-created as a queue
	denials     denialLog
}

// SetPermissions sets the permissions for further messages. It must be called on the connection's reader goroutine.
func (p *Publisher) SetPermissions(permissions *auth.Permissions) {
	p.access.permissions = permissions
	if p.rule != nil {
		p.rule.setPermissions(permissions)
	}
	p.access.noCreate = p.route != nil && permissions.Check(auth.CreateQueue, p.route.address.Name) != nil
}

// deny rejects a message. A presettled one has no outcome that could carry the error, so its link is ended instead.
func (p *Publisher) deny(d *Delivery, reason error, b *endpoint.Batch) {
	err := p.access.denials.deny(p.fwd, p.access.actor, reason)
	if d.source.settled && p.relay == nil && p.edge == nil { // for an anonymous link, see reportRoutingError
		defer p.link.Detach(true, err)
	}
	d.abort(rejected, err, b)
}

// denialLog limits the audit records of one link to one per second. All denials are counted.
type denialLog struct{ last time.Time }

func (l *denialLog) deny(f *Forwarder, actor auth.Actor, reason error) *amqp.Error {
	if now := time.Now(); now.Sub(l.last) >= time.Second {
		l.last = now
		f.cfg.Guard.Denied(actor, reason)
	} else {
		f.cfg.Guard.CountDenial(actor)
	}
	return wire.Unauthorized(reason)
}

// CheckSend returns an error unless the principal may publish to a canonical address. The name of a temporary address
// cannot be guessed, so any messaging user who has been given the name may reply to it.
func CheckSend(p *auth.Permissions, address string) error {
	if naming.TemporaryOwner(address) != "" && p.UsesMessaging() {
		return nil
	}
	return p.Check(auth.Send, address)
}

// ErrNoCreate returns the denial for a client that expects a queue which does not exist, and may not create it.
func ErrNoCreate(address string) error {
	return fmt.Errorf("the queue %.200q does not exist, and creating it requires the create-queue permission there", address)
}

// checkUserID returns an error if a message names a user (3.2.4) that its sender may not act as. s holds the sections of
// a message in the standard format, or is nil. Most clients decode other formats too, so those are checked if they decode.
func checkUserID(p *auth.Permissions, d *Delivery, s *amqp.Sections) error {
	if p.Unlimited() {
		return nil
	}
	if s == nil || d.content.Format() != wire.FormatAMQP {
		return p.CheckMessage(d.content.Encoded())
	}
	return p.CheckUserID(s)
}

// authorize checks a copy from a router that is limited by a grant.
func (in *Inbound) authorize(d *Delivery) error {
	guard := in.fwd.cfg.Guard
	if in.from == "" || guard.Trusts(in.from) {
		return nil
	}
	if d.routing.address == "" {
		return nil // a flush marker, which no client receives
	}
	p := guard.Router(in.from)
	if err := CheckSend(p, d.routing.address); err != nil {
		return err
	}
	return checkUserID(p, d, nil)
}

// mayForward reports whether a neighbor may get a multicast copy, as a recipient or in transit.
func (f *Forwarder) mayForward(neighbor, address string) bool {
	return address == "" || f.cfg.Guard.Grant(neighbor).AllowsAddress(address)
}
