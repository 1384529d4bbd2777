package storeclient

import (
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// volatileSuffix ends the name of a shared non-durable subscription. JMS gives those a name space of their own, and no
// JMS name contains "|".
const volatileSuffix = "|volatile"

// identity returns the subscription that the link asks for. By the AMQP JMS mapping, the links of a shared subscription
// have its name up to their first "|", and a global subscription does not belong to a container.
func (s *subscription) identity() *pb.Identity {
	i := &pb.Identity{
		Owner: s.req.Owner, ContainerId: s.req.ContainerID, LinkName: s.req.LinkName, Name: s.options.name,
		Shared: s.req.Shared, Volatile: s.req.Volatile,
	}
	if i.Name != "" || (!s.req.Shared && !s.req.Global) {
		// The name is explicit, or the link's name is used as it is.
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

// isShared reports whether the link has asked for a shared subscription, or an operator has made it one. The caller holds s.mu.
func (s *subscription) isShared() bool { return s.req.Shared || s.state.Shared }

// removesShared reports whether the way in which a link ended removes its shared subscription, if no other link is left.
func (s *subscription) removesShared(e store.DetachInfo) bool {
	if s.req.Volatile {
		return !e.Abnormal || e.Event != store.LinkDetach // an edge's client may be about to attach at another router
	}
	return s.unsubscribes(e)
}

// thenRemoveShared returns a completion function for a detach that asks meta to remove the subscription before it calls
// done. Other links are no error, unless this link has asked for the removal with posthouse:on-close.
func (s *subscription) thenRemoveShared(done func(*amqp.Error)) func(*amqp.Error) {
	sub := s.link.sub
	return func(*amqp.Error) {
		_, started := s.client.linkWorkers.add(s.req.Owner, func() {
			err := s.requestRemoval(sub, 0)
			// Resource-locked means that other links still use the subscription.
			if err != nil && (s.req.Volatile || (err.Condition == amqp.ErrCondResourceLocked && onClose(s.req.Properties) == "")) {
				err = nil // meta removes a volatile subscription by itself, only later
			}
			done(err)
		})
		if !started {
			done(nil)
		}
	}
}
