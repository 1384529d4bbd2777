package meta

import (
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// This file decides whether a link gets a subscription, and how long the subscription lives.
//
// In AMQP, a subscription ends when its link is closed (2.6.6), and by default also with the link's session (3.5.3). Many clients
// do both without meaning to discard a backlog, so from storage.SafeDefaultsLevel neither deletes it (G19). Keeping every such
// subscription forever would fill the disk with those of programs that generate their names. So meta records that the client has
// asked for an end (Terminus.EndRequested), which gives the subscription a default for expires-after.

// requestedEndExpiry is the default of expires-after for a subscription whose client has asked for an end.
const requestedEndExpiry = 7 * 24 * time.Hour

// keepsBacklogs reports whether the cluster has the feature level from which no attach or close abandons a backlog.
func (e *env) keepsBacklogs() bool { return e.featureLevel() >= storage.SafeDefaultsLevel }

// isLifetimeUnspecified reports whether a link's source has the AMQP default lifetime, as when the client sets only
// posthouse:subscription. By default the subscription would end with the session (section 3.5.3). Meta ignores that default,
// because a client names a subscription in order to keep the backlog.
func isLifetimeUnspecified(t *pb.Terminus) bool {
	return t.GetDurable() == 0 && t.GetTimeout() == 0 && (t.GetExpiryPolicy() == "" || t.GetExpiryPolicy() == "session-end")
}

// isOnlyDurable reports whether a link's source asks for durability, but would end with its session or connection.
func isOnlyDurable(t *pb.Terminus) bool {
	return t.GetDurable() != 0 && t.GetTimeout() == 0 && t.GetExpiryPolicy() != "never" && t.GetExpiryPolicy() != "link-detach"
}

// terminusOf returns the terminus that a link gives to its subscription s, or nil if the link leaves the lifetime unchanged. s is
// nil for a new subscription.
func (ls *linkService) terminusOf(in *pb.OpenRequest, s *Subscription) *pb.Terminus {
	t := in.Terminus
	switch {
	case isLifetimeUnspecified(t) || isByName(in):
		return nil
	case !isOnlyDurable(t) || !ls.keepsBacklogs():
		return t
	case s != nil && s.CreatedBy == createdByOperator:
		// The client has only left its expiry policy at the default, which must not end what an operator has created.
		return nil
	}
	return &pb.Terminus{Durable: t.Durable, ExpiryPolicy: "never", Capabilities: t.Capabilities, EndRequested: true}
}

// checkNeedsSubscription returns rpc.CondNoSubscription if a link is to be an ordinary receiver in spite of its durable source.
// s is the subscription that has the link's name, or nil.
func (ls *linkService) checkNeedsSubscription(in *pb.OpenRequest, s *Subscription) *rpc.Error {
	asksForSubscription := in.Identity.Name != "" || in.Identity.Shared || isByName(in)
	hasSubscriptionThere := s != nil && (s.hasAddresses(in.Address) || s.serves(in))
	asksForTopic := slices.Contains(in.Terminus.GetCapabilities(), "topic")
	if asksForSubscription || hasSubscriptionThere {
		return nil
	}
	if ls.keepsBacklogs() && !asksForTopic && ls.machine.isQueue(in.Address) {
		// With a subscription of its own, each worker would get a copy of the new jobs, and none would empty the queue. Only a
		// router of an earlier release shows this text to its client.
		return rpc.Errorf(rpc.CondNoSubscription, "%q is a queue; attach with the capability queue, or upgrade this router", in.Address)
	}
	return nil
}

// isQueue reports whether an address is a queue, by the policy or because a queue was created there.
func (m *Machine) isQueue(address string) bool {
	if model.IsPattern(address) {
		return false
	}
	policy, _ := m.Policy()
	s, _ := m.find(queueIdentity(address))
	return policy.For(address).IsQueue() || (s != nil && (s.Identity.Bound || s.queueAllowedBy(policy)))
}

// keepClosed handles a client that has closed its link to s, which is named after that link. gen is as in pb.RemoveRequest.
func (ls *linkService) keepClosed(q *request, s *Subscription, gen uint64) {
	kept := rpc.Errorf(rpc.CondKept, "subscription %q is kept", s.Name())
	requestEnd := func(gen uint64) {
		ls.proposer.add(&pb.MetaRequestEnd{Id: s.ID, Gen: gen}, func(outcome) {
			ls.lifecycle.advance(s.ID) // adjusts expires-after
			q.fail(kept)
		})
	}
	switch {
	case s.Terminus.GetExpiryPolicy() != "never":
		q.fail(kept) // the client has chosen a timeout, which applies instead
	case s.Identity.Shared:
		// One consumer does not speak for the others, so only the close of the last link counts.
		ls.checker.ifUnused(q, s, false, kept, func() { requestEnd(s.Gen) })
	default:
		requestEnd(gen)
	}
}

func (a *applyContext) requestEnd(o *pb.MetaRequestEnd) outcome {
	s := a.subs[o.Id]
	if s == nil || s.State != Active || s.Terminus == nil {
		return outcome{code: codeNotFound}
	}
	if o.Gen != s.Gen {
		return outcome{code: codeStale} // another link has attached
	}
	a.update(o.Id, func(s *Subscription) {
		s.Terminus = proto.CloneOf(s.Terminus)
		s.Terminus.EndRequested = true
	})
	return outcome{}
}
