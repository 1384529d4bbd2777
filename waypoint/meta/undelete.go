package meta

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// removal is the operation that ends a subscription: for good at once, or after the time in which it can come back.
func (lc *lifecycle) removal(id, gen uint64, reason string, now bool) op {
	if keep := lc.cfg.Undelete.Milliseconds(); keep > 0 && !now {
		return &shelve{id: id, gen: gen, reason: reason, keep: keep}
	}
	return &remove{id: id, gen: gen, reason: reason}
}

// activation is the operation that makes a subscription active.
func (lc *lifecycle) activation(s *Subscription) op {
	if keep := lc.cfg.Undelete.Milliseconds(); keep > 0 && s.Replaces != 0 {
		return &replace{id: s.ID, keep: keep}
	}
	return &activate{s.ID}
}

// cursorLimits is what a shard has to know of a subscription that may change. A deleted one stops no publisher.
func cursorLimits(s *Subscription) *rpc.CursorLimits {
	c := &rpc.CursorLimits{Sub: s.ID, Limits: s.Limits, Version: s.LimitsVersion, Name: s.Name()}
	if s.State == Deleted {
		c.Removed, c.Limits.Overflow = true, rpc.OverflowDropOldest
	}
	return c
}

// discardDeleted ends the time in which deleted subscriptions can come back: of those whose time is over; of all, if the disks need their
// space; and of the oldest, if there are more subscriptions than there may be, in all or of their user.
func (ex *expirer) purgeDeleted() {
	list := ex.machine.deletedSubs()
	if len(list) == 0 {
		return
	}
	now, pressed := ex.cfg.Group.Now(), ex.cfg.Pressed()
	noRoom := ex.quotas.overQuota(list)
	tooMany := len(list) + ex.machine.count() - ex.cfg.MaxSubscriptions
	for i, s := range list {
		early := ""
		switch {
		case s.Deletion.deadline(ex.cfg.Group.Timeline()) <= now:
		case pressed:
			early = "its time to come back was cut short: the disks are nearly full"
		case i < tooMany:
			early = "its time to come back was cut short: there are too many subscriptions"
		case noRoom[s.ID]:
			early = "its time to come back was cut short: its user may not have so much"
		default:
			continue
		}
		ex.purge(s, early, nil)
	}
}

// discard ends it for one of them.
func (ex *expirer) purge(s *Subscription, early string, done func()) {
	if _, ok := ex.pending[s.ID]; ok && done == nil {
		return
	}
	ex.pending[s.ID] = struct{}{}
	ex.proposer.add(&discard{id: s.ID, early: early}, func(out Outcome) {
		delete(ex.pending, s.ID)
		if out.Fit == Done {
			ex.log.Info("a deleted subscription is gone for good", "subscription", s.Name(), "id", s.ID, "address", s.Address, "early", early)
			ex.lifecycle.advance(s.ID)
		}
		if done != nil {
			done()
		}
	})
}

// deletedSubs lists the subscriptions that can come back, those first that were deleted first.
func (m *Machine) deletedSubs() []*Subscription {
	m.mu.RLock()
	defer m.mu.RUnlock()
	list := make([]*Subscription, 0, len(m.deleted))
	for id := range m.deleted {
		list = append(list, m.subs[id])
	}
	slices.SortFunc(list, func(a, b *Subscription) int {
		return cmp.Or(cmp.Compare(a.Deletion.At, b.Deletion.At), cmp.Compare(a.ID, b.ID))
	})
	return list
}

// resolveDeleted finds which deleted subscription an operator means: of several that were called so, the last.
func (as *adminService) resolveDeleted(ref Ref) (*Subscription, error) {
	var found *Subscription
	for _, s := range as.machine.deletedSubs() {
		if (ref.ID == s.ID || ref.ID == 0 && ref.Name == s.Name()) && (ref.AnyOwner || ref.Owner == s.Identity.Owner) {
			found = s
		}
	}
	if found == nil {
		return nil, refusal(amqp.ErrCondNotFound, "no subscription %q was deleted that could come back", cmp.Or(ref.Name, "with that id"))
	}
	return found, nil
}

// undelete is answered when the subscription is as it was before it was deleted.
func (as *adminService) undelete(q *request, in *UndeleteRequest) {
	s, err := as.resolveDeleted(in.Ref)
	if err != nil {
		q.fail(err)
		return
	}
	identity := s.Identity
	if in.As != "" {
		identity = rpc.Identity{Owner: s.Identity.Owner, Name: in.As}
	}
	if len(in.As) > maxText {
		q.fail(refusal(amqp.ErrCondInvalidField, "the name has %d bytes; %d are allowed", len(in.As), maxText))
		return
	}
	if !as.quotas.admitNew(q, &create{identity: s.Identity, limits: s.Limits}, true, func() { as.undelete(q, in) }) {
		return
	}
	over := as.quotas.reserve(s.Identity.Owner, 1, s.Limits.MaxBytes)
	as.proposer.add(&unshelve{id: s.ID, identity: identity}, func(out Outcome) {
		defer over()
		switch out.Fit {
		case Done:
			as.log.Info("a deleted subscription is back", "subscription", displayName(identity), "id", s.ID, "address", s.Address)
			as.awaitLimits(q, s.ID)
			as.lifecycle.advance(s.ID)
		case Taken:
			q.fail(refusal(amqp.ErrCondPreconditionFailed, "there is another subscription %q by now: this one can come back under another name", displayName(identity)))
		default:
			q.fail(refusal(amqp.ErrCondNotFound, "the subscription %q is gone for good", s.Name()))
		}
	})
}

// dropNow ends a subscription for good, also one that could come back.
func (as *adminService) removeNow(q *request, in *DropRequest) {
	s, err := as.resolve(in.Ref)
	if err != nil {
		deleted, none := as.resolveDeleted(in.Ref)
		if none != nil {
			q.fail(err)
			return
		}
		s = deleted
	}
	if s.State == Deleted {
		as.expirer.purge(s, "an operator has ended its time to come back", func() { q.respond(nil) })
		return
	}
	as.lifecycle.commitRemoval(q, s, as.lifecycle.removal(s.ID, 0, removedByOperator, true), removedByOperator)
}

const removedByOperator = "removed by an operator"
