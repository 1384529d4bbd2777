package publisher

import (
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/naming"
)

// Refuse wraps delivery.Delivery.Refuse. If a message on an anonymous link is rejected before being routed, Refuse first saves
// the address from the message's properties. recordRefusal needs that address later, when the payload has already been released.
// Even a malformed message usually has readable properties.
func (m *message) Refuse(kind delivery.Kind, err *amqp.Error, b *endpoint.Batch) {
	var s amqp.Sections
	lacksAddress := kind == delivery.Rejected && m.route == nil && m.publisher.relay != nil
	if lacksAddress && content.ScanHead(&s, m.Content.Encoded()) == nil {
		to, _ := s.To() // an unreadable address is empty, and so invalid
		target, invalid := parseTarget(string(to))
		// Record the address only if the user may send to it. Otherwise any user could overwrite the refusals that are recorded
		// for someone else's address.
		permissions := m.publisher.access.permissions
		if invalid == nil && (permissions.Unlimited() || CheckSend(permissions, target.Name) == nil) {
			m.refusedAddress = target.Name
		}
	}
	m.Delivery.Refuse(kind, err, b)
}

// recordRefusal records a refused message for operators. The refusal could otherwise go unnoticed, because a presettled message
// has no outcome, and many publishers ignore outcomes. address is used only for an anonymous link, and is empty if unknown. A nil
// err is ignored.
//
// Only a link's first refusal is logged. Package loglimit bounds the log lines of a client that keeps attaching new links.
func (p *Publisher) recordRefusal(address string, err *amqp.Error) {
	if err == nil || p.sender.sharesLink {
		return // The sender is an edge, which gets the outcome and records the refusal itself, with the name of its client.
	}
	if p.route != nil {
		address = p.route.address.Name
	}
	user, listed := naming.UserOf(p.link.Conn()), naming.ListingName(address)
	reason := strings.ReplaceAll(err.Error(), address, listed) // the full name of a temporary address is a secret
	p.manager.Refused.Add(user, listed, p.containerID, reason, time.Now())
	if !p.loggedRefusal.Swap(true) {
		p.manager.cfg.Logger.Warn("refused a message; further refusals on this link are not logged",
			"address", listed, "user", user, "container", p.containerID, "error", reason)
	}
}
