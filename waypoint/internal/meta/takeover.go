package meta

import (
	"fmt"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A request can arrive long after its client has given up and attached elsewhere. It may have waited in a frozen node, behind a
// partition, for a quorum, or at a slow leader. So a takeover, which ends a link or replaces a subscription, has two steps:
//
//  1. Meta refuses the request, and names the subscription's latest link.
//  2. The router checks that its client is still there, and repeats the request with that name. For an edge's client,
//     the edge does that.
//
// The name is valid only until the next attach. So a client displaces only a link that attached while it was still there (G16).
//
// Refusing the requests of ended leases would not suffice. A node that wakes may read an old attach after it has a new lease,
// and a slow leader delays requests without ending any lease.

// attachID names one attach to a subscription.
func attachID(sub, gen uint64) string { return fmt.Sprintf("%d/%d", sub, gen) }

// hasExclusiveLink reports whether s has, or may still have, a link that the next one would end.
func (s *Subscription) hasExclusiveLink() bool {
	return !s.Identity.Shared && s.attachedRouter() != (routerID{})
}

// mayTakeOver reports whether the request's client is known to have been there since the latest attach to s.
func mayTakeOver(in *pb.OpenRequest, s *Subscription) bool {
	return in.MayDisplace == attachID(s.ID, s.Gen)
}

// errUnconfirmedTakeover is the first step of a takeover.
func errUnconfirmedTakeover(s *Subscription) *rpc.Error {
	err := rpc.Errorf(amqp.ErrCondResourceLocked,
		"subscription %q was left to another link, because this one has ended; attach again to take it over", s.Name())
	err.Info = map[string]string{rpc.InfoDisplaces: attachID(s.ID, s.Gen)}
	return err
}
