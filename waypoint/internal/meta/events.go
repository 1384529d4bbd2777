package meta

import (
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// eventReporter emits an event when a subscription is created, restored or removed.
type eventReporter struct {
	*env
	reported map[uint64]bool // by subscription ID: true if last reported as active, false if as removed
}

// opApplied emits the events for one of this leader's operations. Events are best effort: if a leader fails between
// committing an operation and emitting its event, the event is lost.
func (er *eventReporter) opApplied(o op, out outcome) {
	if out.code != codeOK {
		return
	}
	switch o := o.(type) {
	case *pb.MetaActivate:
		er.reportActive(o.Id, rpc.EventCreated)
	case *pb.MetaUndelete:
		er.reportActive(o.Id, rpc.EventRestored)
	case *pb.MetaRemove:
		er.reportRemoved(o.Id)
	case *pb.MetaExpire:
		er.reportRemoved(o.Id)
	case *pb.MetaFinishRemoval:
		delete(er.reported, o.Id)
	}
}

func (er *eventReporter) reportActive(id uint64, kind rpc.EventKind) {
	s := er.machine.sub(id)
	if s == nil || s.isHistory() || s.State != Active {
		return // s has already ended, or is an internal subscription that only retains messages for replay
	}
	if active, reported := er.reported[id]; reported && active {
		return // already reported as active
	}
	er.reported[id] = true
	e := er.event(kind, s)
	e.By = s.CreatedBy
	er.cfg.Events(e)
	if kind == rpc.EventCreated && s.Replaces != 0 {
		// Activating s has also removed the subscription that s replaces. No MetaRemove follows, so report the removal here.
		er.reportRemoved(s.Replaces)
	}
}

func (er *eventReporter) reportRemoved(id uint64) {
	s := er.machine.sub(id)
	if s == nil || s.isHistory() || !s.State.ended() {
		return
	}
	if s.ActivatedIndex == 0 {
		return // s was never active, so no creation event was emitted either
	}
	if active, reported := er.reported[id]; reported && !active {
		return // already reported as removed
	}
	er.reported[id] = false
	e := er.event(rpc.EventRemoved, s)
	e.Reason = s.Reason
	e.Until = s.Deletion.wall(er.cfg.Group.Timeline()).Until
	er.cfg.Events(e)
}

func (er *eventReporter) event(kind rpc.EventKind, s *Subscription) rpc.Event {
	now := er.cfg.Group.Timeline().Wall(er.cfg.Group.Now())
	return rpc.Event{
		Time: now, Kind: kind, Sub: s.ID, Name: s.Name(), Owner: s.Identity.Owner, Address: s.Address, Shard: er.machine.Shard(s.Address),
	}
}
