package meta

import (
	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// After a recovery, a subscription's record in meta (Subscription) and its cursor in a shard (Cursor) may be from different
// points in time; see recover.go. This file handles the edits that only one side has seen. An edit either makes the subscription
// shared, or is a rebind, which changes the binding (the address and selector) and raises the binding's version.

// belongsTo reports whether c really is the cursor of s. The caller has matched their IDs, but after a recovery the same ID can
// denote two different subscriptions. belongsTo tolerates the differences that an edit can explain.
func (c *Cursor) belongsTo(s *Subscription) bool {
	// c and s may disagree about sharing if an operator has made the subscription shared. That edit keeps the name, so accept
	// equal names. An undelete may have changed the name since, so also accept a record that shows the edit (WasExclusive).
	sameKind := c.Shared == s.isShared() || c.Name == s.Name() || s.Revision.GetWasExclusive()
	wasRebound := c.BindingVersion > 0 || s.Revision.GetVersion() > 0
	sameView := s.view() == view{c.Address, c.Selector}
	sameOwner := c.Owner == s.Identity.Owner || s.Revision.GetWasHandedOver() || c.wasHandedOver()
	return sameOwner && sameKind && (sameView || wasRebound)
}

// wasHandedOver reports whether the cursor has had another owner. Its definition is from its creation or its last rebind.
func (c *Cursor) wasHandedOver() bool {
	var create pb.MetaCreate
	if proto.Unmarshal([]byte(c.Definition), &create) != nil || create.Identity == nil {
		return false
	}
	return create.Identity.Owner != c.Owner || create.Revision.GetWasHandedOver()
}

// reconcileEdits returns the operations that make the records and cursors agree about edits. A subscription that is shared only
// in meta's record needs no operation, because updateCursors sends the shard that flag along with the limits.
func (r *recoverer) reconcileEdits() (ops []op) {
	for _, id := range r.machine.ids() {
		s := r.machine.sub(id)
		c := r.cursors[id]
		if c == nil {
			continue
		}
		if c.Shared && !s.isShared() {
			ops = append(ops, &pb.MetaShare{Id: id})
		}
		if c.Owner != s.Identity.Owner && !s.Revision.GetWasHandedOver() {
			// Only the shard has seen the hand-over. The preceding MetaRecover has made r.ID the generation.
			ops = append(ops, &pb.MetaHandOver{Id: id, Gen: r.ID, Owner: c.Owner})
		}
		ops = append(ops, r.reconcileBinding(s, c)...)
	}
	return ops
}

// reconcileBinding returns the operations that give s and c the same binding. s.Pending is a rebind that meta has begun but not
// finished.
func (r *recoverer) reconcileBinding(s *Subscription, c *Cursor) (ops []op) {
	if s.Pending != nil {
		if c.BindingVersion < s.Pending.Version {
			return nil // the next leader continues the edit
		}
		ops = append(ops, &pb.MetaFinishRebind{Id: s.ID, Version: s.Pending.Version})
		s = s.rebound(s.Pending)
	}
	switch {
	case r.adoptsBinding(s, c):
		return append(ops,
			&pb.MetaBeginRebind{Id: s.ID, Address: c.Address, Selector: c.Selector, Version: c.BindingVersion},
			&pb.MetaFinishRebind{Id: s.ID, Version: c.BindingVersion})
	case s.view() != view{c.Address, c.Selector}:
		// The record's address and selector win. Start an edit, by which the next leader gives them to the cursor.
		version := max(c.BindingVersion, s.Revision.GetVersion()) + 1
		return append(ops, &pb.MetaBeginRebind{Id: s.ID, Address: s.Address, Selector: s.Selector, Version: version})
	}
	return ops
}

// adoptsBinding reports whether s gets the binding (address and selector) of its cursor: the cursor has the later edit, and its
// address fits the recovered policy.
func (r *recoverer) adoptsBinding(s *Subscription, c *Cursor) bool {
	policy, _ := r.machine.Policy()
	fitsPolicy := r.machine.Shard(c.Address) == r.machine.Shard(s.Address) && policy.CheckStoredPattern(c.Address) == nil
	return fitsPolicy && c.BindingVersion > s.Revision.GetVersion()
}
