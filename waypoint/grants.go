package waypoint

import (
	"cmp"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// This file authorizes the RPC requests that other routers send to this node. Cluster members are trusted. Any other router is
// limited by its grant (auth.Grant), which lists the users and addresses that the router may act for. The grant also says whether
// the router is an interior router, which talks to the store itself, or an edge, which goes through an interior router.

// QueryPing is the only operation of CallNode that a router outside the cluster may send. Because any router may send QueryPing,
// its handler must not reveal or change anything.
const QueryPing = "ping"

// authorize implements rpc.Config.Authorize. Members may send any request. Other routers may send only the requests that
// checkRequest lists, so a new kind of request is denied to these routers until checkRequest handles it.
func (w *Waypoint) authorize(from string, m proto.Message) *rpc.Error {
	if w.cfg.Guard.Trusts(from) {
		return nil
	}
	err := w.checkRequest(from, m)
	if err == nil {
		return nil
	}
	w.cfg.Guard.Denied(auth.Actor{Via: auth.ViaRouter, Router: from}, err, "request", rpc.Name(m))
	return rpc.Errorf(amqp.ErrCondUnauthorizedAccess, "%v", err)
}

// isEdge implements rpc.Config.IsEdge. It returns false until this node has received the cluster's router grants, because only a
// grant distinguishes an edge from an interior router.
func (w *Waypoint) isEdge(router string) bool {
	grant := w.cfg.Guard.Grant(router)
	return w.cfg.Guard.State() != nil && grant != nil && !grant.Interior
}

// checkRequest returns an error if the sender's grant does not permit the request. The shard leaders check publishes and links
// separately.
func (w *Waypoint) checkRequest(from string, m proto.Message) error {
	guard := w.cfg.Guard
	if named, ok := m.(interface{ GetRouter() string }); ok && named.GetRouter() != from {
		return fmt.Errorf("router %s may not act as router %.100q", from, named.GetRouter())
	}
	actAs := func(user string) error { return guard.UserAt(user, from).CheckUser(user) }
	var err error
	switch m := m.(type) {
	case *pb.ReportLossRequest:
		// Always accept a report of lost messages, even if the router's grant has been narrowed since the loss. The report only
		// makes subscribers expect a gap.
		return nil
	case *pb.RefreshKeysRequest:
		if len(m.Issuers) == 0 {
			return fmt.Errorf("router %s has asked for new keys, but named no issuer", from)
		}
		// An edge verifies login tokens too, so an edge may also ask meta's leader to fetch an issuer's keys. The leader limits
		// the number of fetches.
		if guard.Admit(from, false) == nil {
			return nil
		}
	case *pb.Hello, *pb.WithdrawRequest:
	case *pb.OpenRequest:
		p := guard.UserAt(m.Identity.GetOwner(), from)
		m.NoCreate = m.NoCreate || p.Check(auth.Create, m.Address) != nil
		err = p.CheckUser(p.User)
		if m.Identity.GetBound() {
			err = cmp.Or(err, p.Check(auth.Receive, model.QueueAddress(m.Identity.Name)))
		}
		// Checking Address and MayReplace is enough, because meta refuses to open a subscription on any other address. That also
		// covers a client that attaches by name alone, with both fields empty: meta's refusal names the subscription's address,
		// and the router retries with that address in MayReplace, which is then checked here.
		for _, address := range []string{m.Address, m.MayReplace} {
			if address != "" {
				err = cmp.Or(err, p.Check(auth.Receive, address))
			}
		}
	case *pb.LookupRequest:
		err = actAs(m.Identity.GetOwner())
	case *pb.RemoveRequest:
		err = cmp.Or(actAs(m.Owner), w.checkSubscription(from, m.Sub))
	case *pb.FinishTransactionRequest:
		// A router may commit or abort its own transactions without further checks, because each shard checked the publishes and
		// links when the shard prepared its part of the transaction.
		if m.Id.GetRouter() != from {
			err = fmt.Errorf("router %s may not finish a transaction of router %.100q", from, m.Id.GetRouter())
		}
	case *pb.OpenQueueRequest:
		if len(m.Limits) > 0 || m.Declare || m.Claim != nil {
			return fmt.Errorf("router %s is not a cluster member, so it cannot declare a queue or set its limits; use a member", from)
		}
		m.User = guard.Grant(from).Payer(m.User)
		err = guard.Router(from).Check(auth.CreateQueue, m.Address)
	case *pb.BrowseRequest:
		err = guard.Router(from).Check(auth.Receive, m.Address)
	case *pb.ReportDetachRequest:
		err = w.checkSubscription(from, m.Sub)
	case *pb.AckLossRequest:
		err = w.checkSubscription(from, m.Sub)
	default:
		if query, ok := m.(*pb.NodeQueryRequest); ok && query.Op == QueryPing {
			return nil
		}
		return fmt.Errorf("router %s is not a cluster member, so it cannot administer the cluster; use a member's admin API", from)
	}
	// The sender must also be admitted as an interior router, because an edge reaches the store only through its interior router.
	return cmp.Or(guard.Admit(from, true), err)
}

// checkSubscription returns an error if the subscription exists, and the router's grant does not cover the subscription's owner
// or address. Reading the local replica of meta is sufficient, because only meta's leader acts on such a request, and the
// leader's replica is current.
func (w *Waypoint) checkSubscription(router string, id uint64) error {
	if w.meta == nil {
		return errors.New("this node is not a member")
	}
	s := w.meta.machine.Named(&pb.SubscriptionRef{Id: id, AnyOwner: true})
	grant := w.cfg.Guard.Grant(router)
	if s == nil {
		return nil
	}
	isGranted := grant.AllowsAddress(s.Address) && (s.Identity.Queue || grant.AllowsUser(s.Identity.Owner))
	if s.Identity.Bound {
		isGranted = grant.AllowsAddress(model.QueueAddress(s.Identity.Name))
	}
	if !isGranted {
		return fmt.Errorf("the subscription with ID %d is not granted to router %s", id, router)
	}
	return nil
}

// recheckLinks runs when the users or grants change. It resets the RPC sessions of the routers that are limited by a grant. These
// routers then attach their links again, so this node's shard leaders check the links against the new permissions. As in a
// failover, the routers' clients do not notice.
func (w *Waypoint) recheckLinks() {
	guard := w.cfg.Guard
	w.hub.ResetSessions(func(node string, group uint32) bool {
		return !guard.Trusts(node) && (group != rpc.MetaGroup || guard.Admit(node, true) != nil)
	}, "the users or grants have changed")
}
