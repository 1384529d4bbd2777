package meta

import (
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Each user has a separate set of subscription names, so an application whose login changes would get a new, empty subscription,
// and leave its backlog behind. Meta refuses that creation if the earlier owner is anonymous or has been removed, until an operator
// hands the subscription over (G19). A live user's subscriptions neither block nor are revealed to other users.

// noteOwner adds owner to m.formerOwners if it is not a user. The caller holds m.mu.
func (m *Machine) noteOwner(owner string) {
	// If there are no users at all, none was removed: an operator has only named an owner for later.
	isRemoved := len(m.auth.Users) > 0 && m.auth.Users[owner] == nil && !strings.HasPrefix(owner, "$")
	if owner == auth.Anonymous || isRemoved {
		m.formerOwners.add(owner)
	}
}

// checkNotLeftBehind refuses a link's new subscription if a former owner has one with that name on one of its addresses.
func (m *Machine) checkNotLeftBehind(in *pb.OpenRequest) *rpc.Error {
	m.mu.RLock()
	owners := slices.Sorted(maps.Keys(m.formerOwners))
	m.mu.RUnlock()
	for _, owner := range owners {
		s, _ := m.findForLink(ownedBy(in.Identity, owner))
		if s == nil || owner == in.Identity.Owner || s.Identity.Volatile || !model.AnyElement(in.Address, s.hasAddresses) {
			continue
		}
		return rpc.Errorf(amqp.ErrCondPreconditionFailed, "subscription %q and its backlog belong to the earlier login %q; "+
			"an operator can hand it over with `%s --new-owner %s`, or remove it",
			s.Name(), owner, model.HintCommand("set", s.Name(), owner), model.HintArgument(in.Identity.Owner, "USER"))
	}
	return nil
}

// ownedBy returns a copy of i with another owner.
func ownedBy(i *pb.Identity, owner string) *pb.Identity {
	i = proto.CloneOf(i)
	i.Owner = owner
	return i
}

// handOver gives s to the user in.Owner, and then calls retry.
func (as *adminService) handOver(q *request, s *Subscription, in *pb.EditSubscriptionRequest, retry func()) {
	moved := *s
	moved.Identity = ownedBy(s.Identity, in.Owner)
	namesake, _ := as.machine.findForLink(moved.Identity)
	policy, _ := as.machine.Policy()
	lowered := s.Limits.LoweredBy(moved.limitsRequest().limits(policy))
	switch {
	case !as.keepsBacklogs():
		q.fail(rpc.Errorf(amqp.ErrCondNotAllowed, "owner: a hand-over needs feature level %d; "+
			"upgrade all members, and run `posthouse cluster finish-upgrade`", storage.SafeDefaultsLevel))
		return
	case namesake != nil || (hasExplicitName(s.Identity) && as.machine.checkNameIsFree(moved.Identity) != nil):
		q.fail(rpc.Errorf(amqp.ErrCondPreconditionFailed, "owner: user %q already has a subscription %q; consume it, and then run `%s`",
			in.Owner, s.Name(), model.HintCommand("rm", s.Name(), in.Owner)))
		return
	case lowered != "":
		q.fail(rpc.Errorf(amqp.ErrCondPreconditionFailed, "owner: the quota of user %q would lower the limits of %q: %s; "+
			"first set those limits on the subscription", in.Owner, s.Name(), lowered))
		return
	}
	inUse := rpc.Errorf(amqp.ErrCondPreconditionFailed, "owner: subscription %q is in use; first stop its consumers", s.Name())
	as.checker.ifUnused(q, s, !in.DryRun, inUse, func() {
		// The check is strict, because a lower max-bytes could drop part of the backlog.
		if _, ok := as.admission.admitToCaps(q, &Subscription{Identity: moved.Identity, Limits: s.Limits}, true, retry); !ok {
			return
		}
		if in.DryRun {
			q.respond(as.info(&moved))
			return
		}
		release := as.quotas.reserve(in.Owner, liveUsage(false, s.Limits.MaxBytes))
		as.proposer.add(&pb.MetaHandOver{Id: s.ID, Gen: s.Gen, Owner: in.Owner}, func(out outcome) {
			release()
			if out.code == codeOK {
				as.quotas.views.remove(s)
				as.quotas.views.add(&moved)
				as.log.Info("handed a subscription over", "subscription", s.Name(), "id", s.ID, "owner", s.Identity.Owner, "new-owner", in.Owner)
				as.lifecycle.advance(s.ID)
			}
			retry()
		})
	})
}

func (a *applyContext) handOver(o *pb.MetaHandOver) outcome {
	s := a.subs[o.Id]
	if s == nil || s.State != Active || hasQueueName(s.Identity) {
		return outcome{code: codeNotFound}
	}
	identity := ownedBy(s.Identity, o.Owner)
	if id := a.names[nameKeyOf(identity)]; id != 0 {
		return outcome{code: codeNameTaken, id: id}
	}
	isReplacing := a.replacements[nameKeyOf(s.Identity)] != 0 || a.replacements[nameKeyOf(identity)] != 0
	if o.Gen != s.Gen || s.Pending != nil || isReplacing {
		return outcome{code: codeStale}
	}
	a.update(o.Id, func(s *Subscription) {
		s.Identity = identity
		s.Revision = s.copyRevision()
		s.Revision.WasHandedOver = true
		s.Gen++                   // fails the operations that the old owner's links have in progress
		s.LimitsVersion = a.index // the update of the limits tells the shard of the new owner
		if s.DetachedAt == 0 || s.DetachEvent == routerLost {
			// The shard has found no link, and the last link's report of its detach would now be stale.
			s.DetachedAt = a.time
			s.DetachEvent = connectionClosed
		}
	})
	return outcome{}
}
