package storeclient

import (
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// volatileSuffix is appended to the name of a volatile subscription: a shared non-durable subscription, which is removed when its
// last link ends. JMS keeps the names of such subscriptions separate from the names of durable subscriptions. No JMS name
// contains "|", so a name with the suffix cannot collide with a durable name.
const volatileSuffix = "|volatile"

// identity returns the identity of the subscription that the link requests. In the AMQP JMS mapping, a shared subscription is
// named by the link name up to the first "|", so the links "billing" and "billing|2" share a subscription. A global subscription
// is identified without the client's container-id, so that clients with different container-ids can share the subscription.
func (s *subscription) identity() *pb.Identity {
	i := &pb.Identity{
		Owner: s.req.Owner, ContainerId: s.req.ContainerID, LinkName: s.req.LinkName, Name: s.options.name,
		Shared: s.req.Shared, Volatile: s.req.Volatile,
	}
	if i.Name != "" || (!s.req.Shared && !s.req.Global) {
		// The JMS mapping does not apply, so do not cut the link name at "|". Either the link names its subscription with the
		// property posthouse:subscription (i.Name), or the subscription is neither shared nor global.
		return i
	}
	i.LinkName, _, _ = strings.Cut(i.LinkName, "|")
	if s.req.Volatile && i.LinkName != "" {
		i.LinkName += volatileSuffix
	}
	if s.req.Global {
		i.Name = i.LinkName
		i.NamedByLink = true
	}
	return i
}

// isShared reports whether the link has requested a shared subscription, or an operator has made the subscription shared. The
// caller holds s.mu.
func (s *subscription) isShared() bool { return s.req.Shared || s.state.Shared }

// removesShared reports whether the detach e should remove the link's shared subscription, provided that no other link is left.
func (s *subscription) removesShared(e store.DetachInfo) bool {
	if s.req.Volatile {
		// Remove a volatile subscription, unless the link alone was detached abnormally, for example with an error. Such a link
		// may belong to an edge router, whose client is about to attach again through another router, and still needs the
		// subscription. If the link ended with its session or connection, the subscription is removed even after an abnormal end.
		return !e.Abnormal || e.Event != store.LinkDetach
	}
	return s.unsubscribes(e)
}

// thenRemoveShared returns a completion function for a detach. The function asks meta to remove the subscription, and then calls
// done. If other links still use the subscription, done gets an error only if this link requested the removal with
// posthouse:on-close.
func (s *subscription) thenRemoveShared(done func(*amqp.Error)) func(*amqp.Error) {
	sub := s.link.sub
	return func(*amqp.Error) {
		_, started := s.client.linkWorkers.add(s.req.Owner, func() {
			_, err := s.requestRemoval(sub, 0)
			if err != nil && (s.req.Volatile || (err.Condition == amqp.ErrCondResourceLocked && onClose(s.req.Properties) == "")) {
				// Report success to the client in two cases. If the subscription is volatile, meta eventually removes it anyway.
				// If other links still use the subscription (resource-locked), that is an error only for a link that has
				// explicitly requested the removal with posthouse:on-close.
				err = nil
			}
			done(err)
		})
		if !started {
			done(nil)
		}
	}
}
