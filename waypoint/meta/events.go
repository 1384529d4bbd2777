package meta

import "github.com/posthouse/posthouse/waypoint/rpc"

// tellChange tells operators of subscriptions that have come or gone with an operation of this leader's. What another one had committed
// and not told is not told.
func (r *reign) tellChange(o op, out Outcome) {
	if out.Fit != Done {
		return
	}
	switch o := o.(type) {
	case *activate:
		r.tellActive(o.id, rpc.EventCreated)
	case *replace:
		r.tellActive(o.id, rpc.EventCreated)
	case *unshelve:
		r.tellActive(o.id, rpc.EventRestored)
	case *remove:
		r.tellEnded(o.id)
	case *shelve:
		r.tellEnded(o.id)
	case *expire:
		r.tellEnded(o.id)
	case *deleteSub:
		delete(r.there, o.id)
	}
}

func (r *reign) tellActive(id uint64, kind rpc.EventKind) {
	s := r.m.sub(id)
	if there, told := r.there[id]; s == nil || s.State != Active || told && there {
		return // it was done before
	}
	r.there[id] = true
	e := r.event(kind, s)
	e.By = s.CreatedBy
	r.cfg.Events(e)
	if kind == rpc.EventCreated && s.Replaces != 0 {
		r.tellEnded(s.Replaces)
	}
}

func (r *reign) tellEnded(id uint64) {
	s := r.m.sub(id)
	if there, told := r.there[id]; s == nil || !s.State.ended() || s.Activated == 0 || told && !there {
		return
	}
	r.there[id] = false
	e := r.event(rpc.EventRemoved, s)
	e.Reason, e.Until = s.Reason, s.Deletion.wall(r.cfg.Group.Timeline()).Until
	r.cfg.Events(e)
}

func (r *reign) event(kind rpc.EventKind, s *Subscription) rpc.Event {
	now := r.cfg.Group.Timeline().Wall(r.cfg.Group.Now())
	return rpc.Event{Time: now, Kind: kind, Sub: s.ID, Name: s.Name(), Owner: s.Identity.Owner, Address: s.Address, Shard: r.m.shard(s.Address)}
}
