// Package access checks the permissions that only a message reveals: its user-id, its address on an anonymous link or between
// routers, and whether it would create a queue. The router authorizes a link when it attaches.
package access

import (
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Owner returns the authenticated user of a client's connection, or auth.Anonymous.
func Owner(c *endpoint.Conn) string {
	if id := c.Identity(); id != "" {
		return id
	}
	return auth.Anonymous
}

// EdgeUserPrefix and an edge's name form the user that is charged for the messages from that edge.
const EdgeUserPrefix = "edge "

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

// CheckUserID returns an error if a message names a user (3.2.4) that its sender may not act as. s holds the sections of
// a message in the standard format, or is nil. Most clients decode other formats too, so those are checked if they decode.
func CheckUserID(p *auth.Permissions, m *content.Message, s *amqp.Sections) error {
	if p.Unlimited() {
		return nil
	}
	if s == nil || m.Format() != wire.FormatAMQP {
		return p.CheckMessage(m.Encoded())
	}
	return p.CheckUserID(s)
}

// DenialLog limits the audit records of one link to one per second. It is not safe for concurrent use.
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
