package meta

import (
	"fmt"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A takeover is an attach that ends the current link of a subscription, or replaces the subscription. The danger is a stale
// request: a router's request to attach a link (pb.OpenRequest) can reach meta long after the client has timed out and attached
// elsewhere. The request may have waited in a frozen node, behind a partition, for a quorum, or at a slow leader. Such a request
// must not end the client's new link, so a takeover has two steps:
//
//  1. Meta refuses the request, and returns the attachID of the subscription's latest link.
//  2. The router checks that the client is still connected, and repeats the request with that ID in MayDisplace. If the client is
//     connected to an edge router, the edge router does this.
//
// The ID is valid only until the next attach. For example, a repeated request that names the third attach is refused again if a
// fourth has happened meanwhile. So a request can end a link only if the requesting client was still connected after that link
// attached. This protects a client that reconnects after an outage (G16 in deploy/docs/concepts/guarantees.md).
//
// A simpler design would refuse a request if the router's lease from meta has ended since the request was sent. That would miss
// two cases. A frozen node may resume, get a new lease, and only then read an old attach from its client. And a slow leader
// delays requests without ending any lease.

// attachID returns a token that identifies one attach. sub is the subscription's ID, and gen is the link's generation.
func attachID(sub, gen uint64) string { return fmt.Sprintf("%d/%d", sub, gen) }

// hasExclusiveLink reports whether s is not shared and has a link, which the next attach would end. A link at a router whose
// lease has expired counts too, because that router may still have the link.
func (s *Subscription) hasExclusiveLink() bool {
	return !s.Identity.Shared && s.attachedRouter() != (routerID{})
}

// mayTakeOver reports whether the router has confirmed, since the latest attach to s, that the request's client is still
// connected.
func mayTakeOver(in *pb.OpenRequest, s *Subscription) bool {
	return in.MayDisplace == attachID(s.ID, s.Gen)
}

// errUnconfirmedTakeover returns the refusal that is the first step of a takeover.
func errUnconfirmedTakeover(s *Subscription) *rpc.Error {
	err := rpc.Errorf(amqp.ErrCondResourceLocked,
		"subscription %q was left to another link, because this one has ended; attach again to take it over", s.Name())
	err.Info = map[string]string{rpc.InfoDisplaces: attachID(s.ID, s.Gen)}
	return err
}
