package publisher

import (
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// A link is authorized when it attaches. This file has the checks that depend on the individual message:
//   - The user-id property must name a user that the sender may act as.
//   - The sender must be allowed to publish to the message's address, if each message names its own, as on an anonymous link or
//     between routers.
//   - A message may create a queue only if the sender has the permission.

// publisherAccess holds a publisher's permissions. It is owned by the connection's reader goroutine.
type publisherAccess struct {
	actor       auth.Actor
	permissions *auth.Permissions
	userID      delivery.UserID // the ID of permissions.User
	noCreate    bool            // the link's address may not be auto-created as a queue
	mustDeclare bool            // no message may auto-create a queue, whatever the permissions
	denials     DenialLog
}

// SetPermissions sets the permissions for further messages. It must be called on the connection's reader goroutine.
func (p *Publisher) SetPermissions(permissions *auth.Permissions) {
	p.access.permissions = permissions
	p.access.userID = delivery.IDOf(permissions.User)
	p.sender.permissionsChanged(p)
	p.access.noCreate = p.route != nil && permissions.Check(auth.CreateQueue, p.route.address.Name) != nil
}

// deny rejects a message for lack of permission. A presettled message has no outcome that could carry the error, so the link is
// ended instead.
func (p *Publisher) deny(m *message, reason error, b *endpoint.Batch) {
	err := p.access.denials.Deny(p.manager.cfg.Guard, p.access.actor, reason)
	// An anonymous link (p.relay) is detached by reportRoutingError instead. An edge's link serves many clients, and is never
	// detached for one message.
	if m.IsSettled() && p.relay == nil && !p.sender.sharesLink {
		defer p.link.Detach(true, err)
	}
	m.Refuse(delivery.Rejected, err, b)
}

// CheckSend returns an error unless the principal may publish to a canonical address. The name of a temporary address
// cannot be guessed, so any messaging user who has been given the name may reply to it.
func CheckSend(p *auth.Permissions, address string) error {
	if naming.TemporaryOwner(address) != "" && p.UsesMessaging() {
		return nil
	}
	return p.Check(auth.Send, address)
}

// ErrNoCreate returns the denial for a client that expects a missing queue, and lacks the permission to create the queue.
func ErrNoCreate(address string) error {
	return fmt.Errorf("the queue %.200q does not exist, and creating it requires the create-queue permission there", address)
}

// ErrNotDeclared returns the refusal for a client that expects a missing queue, and must declare the queue first.
func ErrNotDeclared(address string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotFound, "no queue %.200q; declare it first, or run `posthouse queue create`", address)
}

// CheckUserID returns an error if a message's user-id property (AMQP 3.2.4) names a user that the sender may not act as. s holds
// the scanned sections of the message, or is nil. A message with a nonstandard message-format is checked too, as far as it can be
// decoded, because most clients would decode it and see the user-id.
func CheckUserID(p *auth.Permissions, m *content.Message, s *amqp.Sections) error {
	if p.Unlimited() {
		return nil
	}
	if s == nil || m.Format() != wire.FormatAMQP {
		return p.CheckMessage(m.Encoded())
	}
	return p.CheckUserID(s)
}

// DenialLog limits a link to one audit record per second. It is not safe for concurrent use.
type DenialLog struct{ last time.Time }

// Deny counts a denial, and returns the error for the sender.
func (l *DenialLog) Deny(guard *auth.Guard, actor auth.Actor, reason error) *amqp.Error {
	if now := time.Now(); now.Sub(l.last) >= time.Second {
		l.last = now
		guard.Denied(actor, reason)
	} else {
		guard.CountDenial(actor)
	}
	return wire.Unauthorized(reason)
}
