package publisher

import (
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/access"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// publisherAccess holds a publisher's permissions. It is owned by the connection's reader goroutine.
type publisherAccess struct {
	actor       auth.Actor
	permissions *auth.Permissions
	userID      delivery.UserID // of permissions.User
	noCreate    bool            // the link's address may not be auto-created as a queue
	denials     access.DenialLog
}

// SetPermissions sets the permissions for further messages. It must be called on the connection's reader goroutine.
func (p *Publisher) SetPermissions(permissions *auth.Permissions) {
	p.access.permissions = permissions
	p.access.userID = delivery.IDOf(permissions.User)
	if p.rule != nil {
		p.rule.setPermissions(permissions)
		p.mu.Lock()
		p.rule.watchSubscriptions(p.manager.store)
		p.mu.Unlock()
	}
	p.access.noCreate = p.route != nil && permissions.Check(auth.CreateQueue, p.route.address.Name) != nil
}

// deny rejects a message. A presettled one has no outcome that could carry the error, so its link is ended instead.
func (p *Publisher) deny(m *message, reason error, b *endpoint.Batch) {
	err := p.access.denials.Deny(p.manager.cfg.Guard, p.access.actor, reason)
	if m.IsSettled() && p.relay == nil && p.edge == nil { // for an anonymous link, see reportRoutingError
		defer p.link.Detach(true, err)
	}
	m.Refuse(delivery.Rejected, err, b)
}
