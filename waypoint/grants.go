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

// QueryPing is the operation of CallNode that any router may send. Its handler must reveal and change nothing.
const QueryPing = "ping"

// authorize implements rpc.Config.Authorize. Members may send anything. Other routers may send only what checkRequest
// lists, so a new kind of request is denied to them until it is added there.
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

// isEdge implements rpc.Config.IsEdge. Until this node has the grants, it cannot tell an edge from an interior router.
func (w *Waypoint) isEdge(router string) bool {
	grant := w.cfg.Guard.Grant(router)
	return w.cfg.Guard.State() != nil && grant != nil && !grant.Interior
}

// checkRequest checks a request from a router that is limited by a grant. The shard leaders check the publishes and links
// within a session.
func (w *Waypoint) checkRequest(from string, m proto.Message) error {
	guard := w.cfg.Guard
	if named, ok := m.(interface{ GetRouter() string }); ok && named.GetRouter() != from {
		return fmt.Errorf("router %s may not act as router %.100q", from, named.GetRouter())
	}
	actAs := func(user string) error { return guard.UserAt(user, from).CheckUser(user) }
	var err error
	switch m := m.(type) {
	case *pb.ReportLossRequest:
		return nil // it only makes subscribers expect a gap, and must be heard even after the grant has shrunk
	case *pb.RefreshKeysRequest:
		if len(m.Issuers) == 0 {
			return fmt.Errorf("router %s has asked for new keys, but named no issuer", from)
		}
		// An edge verifies tokens too, so it may ask. The leader limits the fetches.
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
		// Meta serves a request only on these addresses. An attach by name alone has none at first.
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
		// A router may finish its own parts either way: the shard checked their publishes and links when it prepared them.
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
	return cmp.Or(guard.Admit(from, true), err) // an edge reaches the store only through its interior router
}

// checkSubscription returns an error if a subscription exists, and its owner or address is not granted to a router.
// Only meta's leader acts on such a request, and its replica is current.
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

// recheckLinks makes the restricted routers attach their links to this node's shard leaders again. Their clients do not
// notice, as in a leader change.
func (w *Waypoint) recheckLinks() {
	guard := w.cfg.Guard
	w.hub.ResetSessions(func(node string, group uint32) bool {
		return !guard.Trusts(node) && (group != rpc.MetaGroup || guard.Admit(node, true) != nil)
	}, "the users or grants have changed")
}
