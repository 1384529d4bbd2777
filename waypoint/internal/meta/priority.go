package meta

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// CheckPriority refuses a request for priority-delivery on a backlog that must keep the order of publishing (G3). If only the
// policy's default turns priority-delivery on, nothing is refused, because the shard ignores that default for an ordered backlog.
// shared must be true for a queue.
func CheckPriority(requested, effective model.Limits, shared bool) error {
	switch {
	case requested.PriorityDelivery != model.On:
		return nil
	case !shared:
		return rpc.Errorf(amqp.ErrCondInvalidField, "priority-delivery on is not allowed: an exclusive subscription keeps "+
			"the order of publishing; use a shared subscription or a queue")
	case effective.MaxActiveConsumers == 1:
		return rpc.Errorf(amqp.ErrCondInvalidField, "priority-delivery on is not allowed: max-active-consumers 1 keeps "+
			"the order of publishing; raise that limit, or turn priority-delivery off")
	}
	return nil
}

// affectsPriority reports whether a request sets priority-delivery or max-active-consumers. Other requests skip CheckPriority. A
// policy change can put these two limits in conflict, and that must not make a request fail that sets neither of them.
func affectsPriority(request model.Limits) bool {
	return request.PriorityDelivery != 0 || request.MaxActiveConsumers != 0
}

// checkPriority calls CheckPriority for a link. s is the link's subscription, or nil.
func (ls *linkService) checkPriority(in *pb.OpenRequest, s *Subscription) error {
	requested := rpc.Limits(in.Limits)
	// Reattach means that an edge router is restoring, after a failover, a link that the client still has. Skip the check,
	// because a policy change must not end an attached link.
	if in.Reattach || !affectsPriority(requested) {
		return nil
	}
	address, shared := in.Address, in.Identity.Shared
	if s != nil {
		address, shared = s.Address, s.Identity.Shared
		requested = s.OperatorLimits.Or(requested).Or(s.ClientLimits)
	}
	policy, _ := ls.machine.Policy()
	effective, _ := policy.Resolve(address, requested)
	return CheckPriority(requested, effective, shared)
}
