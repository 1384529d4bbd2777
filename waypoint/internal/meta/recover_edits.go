package meta

import (
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// belongsTo reports whether c really is the cursor of s, given that both have the same ID. Either may have an edit that the other
// lacks.
func (c *Cursor) belongsTo(s *Subscription) bool {
	// An operator may have made the subscription shared, and only one side may know. That edit keeps the name, so accept equal
	// names. An undelete can rename the subscription, so also accept a record that shows the edit (WasExclusive).
	sameKind := c.Shared == s.isShared() || c.Name == s.Name() || s.Revision.GetWasExclusive()
	wasRebound := c.BindingVersion > 0 || s.Revision.GetVersion() > 0
	sameView := s.view() == view{c.Address, c.Selector}
	return c.Owner == s.Identity.Owner && sameKind && (sameView || wasRebound)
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
		ops = append(ops, r.reconcileBinding(s, c)...)
	}
	return ops
}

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
