package meta

import (
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// linkService handles the requests that routers make for their subscriber links.
type linkService struct {
	*env
	leases    *leaseTable
	quotas    *quotaLedger
	lifecycle *lifecycle
}

// Bounds of names, addresses and capabilities, so that hundreds of subscriptions fit into a message.
const (
	maxNameBytes    = 1024
	maxCapabilities = 16
)

// openSubscription attaches a link: it finds the subscription or makes it, waits until it is active and has the limits that
// are asked for, and takes a new generation.
func (ls *linkService) open(q *request, in *rpc.OpenRequest) {
	if err := checkOpen(in); err != nil {
		q.fail(err)
		return
	}
	in.Identity = canonical(in.Identity)
	ls.continueOpen(q, &pendingOpen{in: in})
}

// canonical leaves of an identity what makes it one: with a name, container-id and link name only say who asks.
func canonical(i *pb.Identity) *pb.Identity {
	if i.Name != "" {
		return &pb.Identity{Owner: i.Owner, Name: i.Name, Queue: i.Queue}
	}
	return i
}

// pendingOpen is how far an attach is.
type pendingOpen struct {
	in             *rpc.OpenRequest
	created        bool
	limitsRecorded bool   // the limits that it names are in force, or were when it was made
	awaited        uint64 // the subscription that it was waiting for
}

func checkOpen(in *rpc.OpenRequest) error {
	if err := checkSubscription(in.Identity, in.Address, in.Selector, in.Terminus); err != nil {
		return err
	}
	if in.Router == "" {
		return refusal(amqp.ErrCondInvalidField, "the router is missing")
	}
	return nil
}

func checkSubscription(i *pb.Identity, address, selector string, t *pb.Terminus) error {
	switch {
	case i.GetName() == "" && i.GetLinkName() == "":
		return refusal(amqp.ErrCondInvalidField, "the subscription has no name")
	case address == "":
		return refusal(amqp.ErrCondInvalidField, "the source has no address")
	case strings.HasPrefix(address, "$") && !strings.HasPrefix(address, rpc.EventsPrefix):
		return refusal(amqp.ErrCondNotAllowed, "%q can't be subscribed to durably: addresses that begin with $ belong to the routers", address)
	}
	for what, text := range map[string]string{"owner": i.Owner, "subscription": i.Name, "container-id": i.ContainerId, "link name": i.LinkName, "address": address} {
		if len(text) > maxNameBytes {
			return refusal(amqp.ErrCondInvalidField, "the %s has %d bytes; %d are allowed", what, len(text), maxNameBytes)
		}
	}
	if err := checkSelector(selector); err != nil {
		return err
	}
	if len(t.GetCapabilities()) > maxCapabilities || slices.ContainsFunc(t.GetCapabilities(), func(c string) bool { return len(c) > maxNameBytes }) {
		return refusal(amqp.ErrCondInvalidField, "the source has too many capabilities, or too long ones")
	}
	switch t.GetExpiryPolicy() {
	case "", "link-detach", "session-end", "connection-close", "never":
		return nil
	}
	return refusal(amqp.ErrCondInvalidField, "there is no expiry-policy %q", t.GetExpiryPolicy())
}

// checkStorable refuses an address of which nothing is kept.
func checkStorable(policy *model.Policy, address string) *rpc.Error {
	if d := policy.For(address).Distribution; d.Anycast() {
		return refusal(amqp.ErrCondNotAllowed, "%q can't be subscribed to durably: each message to it goes to one consumer (distribution: %s in the address's policy)", address, d)
	}
	return nil
}

// goOn takes an attach one step further. It looks at the state anew each time, whatever happened in between.
func (ls *linkService) continueOpen(q *request, o *pendingOpen) {
	if q.answered {
		return
	}
	if err := ls.lifecycle.startError(o.awaited); err != nil {
		q.fail(err)
		return
	}
	has, coming := ls.machine.find(o.in.Identity)
	for _, s := range []*Subscription{has, coming} {
		if s != nil && s.Identity.Owner != o.in.Identity.Owner {
			q.fail(errNotOwner(s))
			return
		}
	}
	switch {
	case coming != nil:
		ls.await(q, o, coming.ID) // another one is about to take its place: ours is decided after that
	case has == nil:
		ls.create(q, o, 0)
	case has.State == Creating:
		ls.await(q, o, has.ID)
	case has.Address != o.in.Address, has.Selector != o.in.Selector && !o.in.KeepSelector:
		if has.Identity.Name != "" {
			q.fail(errRedefined(has, o.in))
			return
		}
		// JMS: changing the topic or the selector of a durable subscription replaces it. The old backlog is removed
		// only once the new subscription is active.
		ls.create(q, o, has.ID)
	case !o.limitsRecorded && has.ClientLimits != o.in.Limits.Or(has.ClientLimits):
		ls.applyClientLimits(q, o, has)
	case has.ShardLimitsVersion != has.LimitsVersion, ls.quotas.allowedLimits(has) != has.Limits:
		ls.await(q, o, has.ID)
	default:
		ls.attach(q, o, has)
	}
}

// errRedefined refuses a link that would replace a subscription named by posthouse:subscription, and drop its backlog.
func errRedefined(s *Subscription, in *rpc.OpenRequest) *rpc.Error {
	field, has, got := "address", s.Address, in.Address
	if has == got {
		field, has, got = "selector", s.Selector, in.Selector
	}
	return refusal(amqp.ErrCondPreconditionFailed,
		"subscription %q has the %s %q, not %q; correct the %s, use another name, or remove the subscription first",
		s.Name(), field, has, got, field)
}

func (ls *linkService) await(q *request, o *pendingOpen, id uint64) {
	o.awaited = id
	ls.lifecycle.park(id, q, func() { ls.continueOpen(q, o) })
	ls.lifecycle.ensureTask(id)
}

func (ls *linkService) create(q *request, o *pendingOpen, replaces uint64) {
	if !ls.quotas.admitToCluster(q, func() { ls.continueOpen(q, o) }) {
		return
	}
	policy, _ := ls.machine.Policy()
	if err := checkStorable(policy, o.in.Address); err != nil {
		q.fail(err)
		return
	}
	limits, _ := policy.Resolve(o.in.Address, o.in.Limits)
	terminus := o.in.Terminus
	if leavesLifetimeOpen(terminus) {
		terminus = neverExpiring(terminus)
	}
	c := &pb.MetaCreate{Identity: o.in.Identity, Address: o.in.Address, Selector: o.in.Selector, Terminus: terminus, ClientLimits: o.in.Limits.Encode(), Limits: limits.Encode(), CreatedBy: createdByLink, Replaces: replaces}
	if !ls.quotas.admitSelector(q, c) || !ls.quotas.admitNew(q, c, false, func() { ls.continueOpen(q, o) }) {
		return
	}
	ls.lifecycle.create(c, func(out outcome) {
		if out.code == codeOK {
			o.created, o.limitsRecorded, o.awaited = true, true, out.id
			if old := ls.machine.sub(replaces); old != nil {
				ls.log.Warn("a link is replacing a durable subscription; the old backlog will be removed",
					"subscription", old.Name(), "id", old.ID, "new-id", out.id,
					"address", old.Address, "new-address", c.Address, "selector", old.Selector, "new-selector", c.Selector)
			}
		}
		ls.continueOpen(q, o)
	})
}

// rename records the limits that a link requests. They take effect except where the operator has set a limit.
func (ls *linkService) applyClientLimits(q *request, o *pendingOpen, s *Subscription) {
	policy, _ := ls.machine.Policy()
	client := o.in.Limits.Or(s.ClientLimits)
	wanted, _ := policy.Resolve(s.Address, s.OperatorLimits.Or(client))
	limits, ok := ls.lifecycle.planLimits(q, s, wanted, func() { ls.continueOpen(q, o) })
	if !ok {
		return
	}
	ls.lifecycle.changeLimits(s, limits, &pb.MetaSetLimits{Id: s.ID, OperatorLimits: s.OperatorLimits.Encode(), ClientLimits: client.Encode(), Limits: limits.Encode()}, func(outcome) {
		o.limitsRecorded = true
		ls.continueOpen(q, o)
	})
}

// leavesLifetimeOpen tells whether a link leaves open how long its subscription is to live: one that names it by a property only. Its source
// is that of any link, which 3.5.3 has end with the session; taken as meant, each such link would end what its name is to keep.
func leavesLifetimeOpen(t *pb.Terminus) bool {
	return t.GetDurable() == 0 && t.GetTimeout() == 0 && (t.GetExpiryPolicy() == "" || t.GetExpiryPolicy() == "session-end")
}

func (ls *linkService) attach(q *request, o *pendingOpen, s *Subscription) {
	act := &pb.MetaAttach{Id: s.ID, Router: o.in.Router, Incarnation: o.in.Incarnation}
	if !leavesLifetimeOpen(o.in.Terminus) {
		act.Terminus = o.in.Terminus
	}
	ls.proposer.add(act, func(out outcome) {
		if out.code != codeOK {
			ls.continueOpen(q, o)
			return
		}
		if out.previous != (routerID{}) {
			ls.leases.notifyLinkEnded(out.previous, s.ID, out.gen-1, amqp.ErrCondStolen, "the subscription was attached elsewhere")
		}
		now := ls.machine.sub(s.ID)
		if now == nil {
			now = s
		}
		q.respond(rpc.OpenResponse{
			Sub: s.ID, Gen: out.gen, Name: s.Name(), Address: s.Address, Selector: s.Selector, Terminus: now.Terminus, Limits: now.Limits,
			Shards: []uint32{ls.machine.shard(s.Address)}, Created: o.created, Loss: now.loss(), AckedLoss: now.AckedLoss,
		})
	})
}

// lookup finds without attaching: the null source of a link.
func (ls *linkService) lookup(q *request, in *rpc.LookupRequest) {
	if q.answered {
		return
	}
	has, _ := ls.machine.find(in.Identity)
	switch {
	case has == nil:
		q.fail(errNotFound(displayName(in.Identity)))
	case has.Identity.Owner != in.Identity.GetOwner():
		q.fail(errNotOwner(has))
	case has.State == Creating:
		ls.lifecycle.park(has.ID, q, func() { ls.lookup(q, in) })
		ls.lifecycle.ensureTask(has.ID)
	default:
		q.respond(rpc.LookupResponse{Sub: has.ID, Name: has.Name(), Address: has.Address, Selector: has.Selector, Terminus: has.Terminus, Limits: has.Limits,
			Loss: has.loss(), AckedLoss: has.AckedLoss})
	}
}

// removeSubscription ends a subscription for its link. It is answered when that is committed: its names are free, and whoever
// leads from then on takes the rest of the steps.
func (ls *linkService) remove(q *request, in *rpc.RemoveRequest) {
	s := ls.machine.sub(in.Sub)
	switch {
	case s == nil:
		q.respond(nil)
	case s.Identity.Owner != in.Owner:
		q.fail(errNotOwner(s))
	default:
		ls.lifecycle.commitRemoval(q, s, &pb.MetaRemove{
			Id: s.ID, Gen: in.Gen, Reason: "unsubscribed", UndeleteMs: ls.cfg.UndeleteWindow.Milliseconds(),
		})
	}
}

var detachEvents = map[string]detachEvent{"link-detach": linkDetached, "session-end": sessionEnded, "connection-close": connectionClosed}

// leaveSubscription notes that a link is gone.
func (ls *linkService) leave(q *request, in *rpc.ReportDetachRequest) {
	event, ok := detachEvents[in.Event]
	if !ok {
		q.fail(refusal(amqp.ErrCondInvalidField, "there is no event %q", in.Event))
		return
	}
	ls.proposer.add(&pb.MetaDetach{Id: in.Sub, Gen: in.Gen, Event: uint32(event)}, func(outcome) { q.respond(nil) })
}

func checkSelector(text string) error {
	if text == "" {
		return nil
	}
	if _, err := selector.Parse(text); err != nil {
		return refusal(amqp.ErrCondInvalidField, "the selector %q can't be read: %v", text, err)
	}
	return nil
}
