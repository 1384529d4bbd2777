package meta

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// linkService handles the requests that routers make on behalf of subscribers' links: to attach to a subscription (open), to find
// one (lookup), to unsubscribe (remove), and to report a detach.
//
// Several rules depend on where a subscription's name comes from. An explicit name was given by an operator or by the link
// property posthouse:subscription. Any other name is derived from the link's name, and the rules of JMS apply; see
// hasExplicitName.
type linkService struct {
	*env
	leases    *leaseTable
	quotas    *quotaLedger
	admission *admission
	lifecycle *lifecycle
	checker   *linkChecker
}

// Bounds on names, addresses and capabilities, so that hundreds of subscriptions fit into one RPC message.
const (
	maxNameBytes    = 1024
	maxCapabilities = 16
	// maxCapabilityBytes bounds all capabilities together. The bound is small, because a later attach can replace the
	// capabilities without a check of the user's memory quota.
	maxCapabilityBytes = 256
)

// open handles an open request, which a router sends when a subscriber attaches a link. It finds or creates the subscription,
// waits until the subscription is active and the shard has the requested limits, and commits a new generation (the number of this
// attach).
func (ls *linkService) open(q *request, in *pb.OpenRequest) {
	if err := checkOpen(in); err != nil {
		q.fail(err)
		return
	}
	if in.Router == "" {
		q.fail(rpc.Errorf(amqp.ErrCondInvalidField, "the request names no router"))
		return
	}
	var err error
	if in.Start, err = checkStart(in.Start); err != nil {
		q.fail(err)
		return
	}
	in.Identity = canonical(in.Identity)
	ls.continueOpen(q, &pendingOpen{in: in})
}

// isByName reports whether a link gives only a subscription's name and no address, and so accepts the existing subscription
// unchanged.
func isByName(in *pb.OpenRequest) bool { return in.Address == "" }

// checkOpen validates the fields of an open request.
func checkOpen(in *pb.OpenRequest) error {
	if in.Identity.GetClaim() != nil || (in.Identity.GetBound() && !isByName(in)) {
		return rpc.Errorf(amqp.ErrCondNotAllowed, "a link cannot create an exclusive or a bound queue")
	}
	if isByName(in) {
		return checkAllButAddress(in.Identity, in.Selector, in.Terminus)
	}
	return checkSubscription(in.Identity, in.Address, in.Selector, in.Terminus)
}

// canonical drops the container-id and link name from an identity whose Name is set. Name alone then identifies the subscription,
// whichever link asks for it.
func canonical(i *pb.Identity) *pb.Identity {
	if i.Name != "" {
		return &pb.Identity{
			Owner: i.Owner, Name: i.Name, Queue: i.Queue, Shared: i.Shared, Volatile: i.Volatile, NamedByLink: i.NamedByLink, Bound: i.Bound,
		}
	}
	return i
}

// pendingOpen is the progress of an open request.
type pendingOpen struct {
	in             *pb.OpenRequest
	created        bool
	replaced       uint64 // the ID of the subscription being replaced, or 0
	limitsRecorded bool   // the link's requested limits have been committed
	awaited        uint64 // the subscription that the request last waited for
}

// checkSubscription validates the fields of a subscription or queue. It does not consult the policy or the state.
func checkSubscription(identity *pb.Identity, address, selectorText string, terminus *pb.Terminus) error {
	if err := checkAllButAddress(identity, selectorText, terminus); err != nil {
		return err
	}
	if err := checkAddress(address, identity.Queue); err != nil {
		return err
	}
	return nil
}

func checkAllButAddress(identity *pb.Identity, selectorText string, terminus *pb.Terminus) error {
	switch {
	case identity.GetName() == "" && identity.GetLinkName() == "":
		return rpc.Errorf(amqp.ErrCondInvalidField, "the subscription has no name")
	case identity.GetName() == "/": // a URL path of the admin API could not express this name
		return rpc.Errorf(amqp.ErrCondInvalidField, `a subscription or queue cannot be named "/"; choose another name`)
	case isReader(identity) != (model.IsReaderName(identity.Name) && !hasQueueName(identity)):
		// A reader is the subscription of a single non-durable link with a start position. A reader's name must begin with
		// model.ReaderPrefix, and no other subscription's name may. Queues are exempt, because they have a separate set of names.
		return rpc.Errorf(amqp.ErrCondInvalidField, "names that begin with %q are reserved for non-durable readers; choose another name",
			model.ReaderPrefix)
	case identity.GetOwner() == model.RetentionOwner:
		return rpc.Errorf(amqp.ErrCondInvalidField, "the owner %q is reserved; set retain-age in the policy instead", identity.Owner)
	}
	fields := map[string]string{
		"owner": identity.Owner, "subscription": identity.Name, "container-id": identity.ContainerId, "link name": identity.LinkName,
	}
	for field, text := range fields {
		if len(text) > maxNameBytes {
			return rpc.Errorf(amqp.ErrCondInvalidField, "the %s has %d bytes; at most %d are allowed", field, len(text), maxNameBytes)
		}
	}
	if selectorText != "" {
		if _, err := selector.Parse(selectorText); err != nil {
			return rpc.Errorf(amqp.ErrCondInvalidField, "invalid selector %.200q: %v", selectorText, err)
		}
	}
	if n := len(terminus.GetCapabilities()); n > maxCapabilities || capabilityBytes(terminus) > maxCapabilityBytes {
		return rpc.Errorf(amqp.ErrCondInvalidField, "the source has %d capabilities of %d bytes; at most %d of %d bytes are allowed",
			n, capabilityBytes(terminus), maxCapabilities, maxCapabilityBytes)
	}
	switch terminus.GetExpiryPolicy() {
	case "", "link-detach", "session-end", "connection-close", "never":
		return nil
	}
	return rpc.Errorf(amqp.ErrCondInvalidField, "unknown expiry-policy %q", terminus.GetExpiryPolicy())
}

// continueOpen takes the next step of an open request. Each call rereads the state, because anything may have changed since the
// last step.
func (ls *linkService) continueOpen(q *request, o *pendingOpen) {
	if q.answered {
		return
	}
	if err := ls.lifecycle.startError(o.awaited); err != nil {
		q.fail(err)
		return
	}
	current, replacement := ls.machine.findForLink(o.in.Identity)
	if err := ls.checkNeedsSubscription(o.in, current); err != nil {
		q.fail(err)
		return
	}
	if err := ls.checkOverflow(o.in, current); err != nil {
		q.fail(err)
		return
	}
	if err := ls.checkPriority(o.in, current); err != nil {
		q.fail(err)
		return
	}
	switch {
	case replacement != nil:
		ls.await(q, o, replacement.ID) // decide once the replacement is active or has failed
	case current == nil && isByName(o.in):
		q.fail(errNotFound(displayName(o.in.Identity)))
	case current == nil:
		// There is no such subscription, so create one, unless a name such as "app/orders" would clash with the subscription of
		// container-id "app" and link name "orders". A JMS subscription without a client ID (NamedByLink) is exempt, because JMS
		// keeps such subscriptions in a separate set of names.
		if err := ls.machine.checkNameIsFree(o.in.Identity); err != nil && !o.in.Identity.NamedByLink {
			q.fail(err)
			return
		}
		ls.create(q, o, nil)
	case current.State == Creating, current.Retiring:
		// The subscription is still being created, or is a queue that may be removed as unused. Confirming the attach now would
		// promise that all later messages are stored (G2), so wait until the subscription is in service, or is gone and the name
		// is free.
		ls.await(q, o, current.ID)
	case !current.servesSharing(o.in):
		q.fail(errSharing(current))
	case !current.serves(o.in), ls.hasDroppedSelector(o.in, current):
		ls.redefine(q, o, current)
	case needsAddressCheck(current, o.in):
		q.fail(errUncheckedAddress(current))
	case current.hasExclusiveLink() && !mayTakeOver(o.in, current):
		q.fail(errUnconfirmedTakeover(current))
	case !o.limitsRecorded && current.ClientLimits != rpc.Limits(o.in.Limits).Or(current.ClientLimits):
		// The link requests new limits. Each request records its limits only once, so that two links with different limits cannot
		// overwrite each other forever.
		ls.applyClientLimits(q, o, current)
	case current.ShardLimitsVersion != current.LimitsVersion, ls.quotas.allowedLimits(current) != current.Limits:
		// The attach is acknowledged only when the limits match the policy and have reached the shard.
		ls.await(q, o, current.ID)
	default:
		ls.attach(q, o, current)
	}
}

// hasDroppedSelector reports whether a link has no selector although its application once gave one to s. Keeping that selector
// would silently filter out messages that the application now expects. A link need not repeat an operator's selector, and a link
// without an address takes the subscription as it is.
func (ls *linkService) hasDroppedSelector(in *pb.OpenRequest, s *Subscription) bool {
	isSetByOperator := s.CreatedBy != createdByLink || len(s.Revision.GetFormerSelectors()) > 0
	isChecked := ls.keepsBacklogs() && !isByName(in) && !in.Reattach // an edge's failover must not end its client's link
	return isChecked && in.KeepSelector && s.Selector != "" && !isSetByOperator
}

// redefine handles a link whose address or selector differs from that of the existing subscription s.
func (ls *linkService) redefine(q *request, o *pendingOpen, s *Subscription) {
	switch {
	case s.Pending != nil:
		// An edit of s is in progress, and may give s the address and selector that the link asks for.
		ls.await(q, o, s.ID)
	case hasExplicitName(s.Identity) || hasExplicitName(o.in.Identity) || isByName(o.in):
		// With an explicit name, s may belong to another application that uses the same name, so refuse to replace s. JMS
		// requires replacement only for a subscription that is named after its link.
		q.fail(errRedefined(s, o.in))
	case needsAddressCheck(s, o.in):
		q.fail(errUncheckedAddress(s))
	case !s.Identity.Shared:
		// JMS: changing the topic or the selector of a durable subscription replaces it. The old backlog is removed
		// only once the new subscription is active.
		ls.create(q, o, s)
	default:
		// A shared subscription may have other consumers, so the shard must first confirm that none is attached.
		refusal := rpc.Errorf(amqp.ErrCondPreconditionFailed, "shared subscription %q is in use with another address or selector; "+
			"use the same ones, or close its consumers first", s.Name())
		ls.checker.ifUnused(q, s, true, refusal, func() { ls.create(q, o, s) })
	}
}

// needsAddressCheck reports whether the router must still authorize the user for the address of s, before the link may attach to
// s or replace s. The router has authorized only the address that the link asked for and, if the router is repeating the request
// after errUncheckedAddress, the address in OpenRequest.MayReplace.
func needsAddressCheck(s *Subscription, in *pb.OpenRequest) bool {
	return s.Address != in.Address && s.Address != in.MayReplace
}

// errUncheckedAddress names the address of s, so that the router can check the user's permission there and repeat the request.
func errUncheckedAddress(s *Subscription) *rpc.Error {
	err := rpc.Errorf(amqp.ErrCondPreconditionFailed, "subscription %q has another address; attach again", s.Name())
	err.Info = map[string]string{rpc.InfoReplaces: s.Address}
	return err
}

// checkOverflow refuses a link that requests an overflow mode that is not allowed. Substituting another mode would drop messages
// that the link asked to keep. s is the link's subscription, or nil.
func (ls *linkService) checkOverflow(in *pb.OpenRequest, s *Subscription) *rpc.Error {
	requested := model.Limits{Overflow: rpc.Limits(in.Limits).Overflow}
	address := in.Address
	if s != nil && s.serves(in) {
		// An edited subscription still accepts links that ask for its former address. The policy of the current address applies.
		address = s.Address
	}
	grantedEarlier := s != nil && s.Address == address && s.ClientLimits.Overflow == requested.Overflow
	switch {
	case in.Reattach:
		// An edge router has reconnected after a failover, and is reattaching a link that its client never lost. Do not check,
		// because a policy change must not end an attached link.
		return nil
	case grantedEarlier && s.OperatorLimits.Overflow != model.OverflowUnset:
		// The link repeats an earlier request, which the operator's overflow mode overrides anyway. Skip the check, so that the
		// subscriber can still attach.
		return nil
	case in.Identity.Volatile && requested.Overflow == model.OverflowReject:
		return rpc.Errorf(amqp.ErrCondInvalidField, "overflow reject is not allowed: a non-durable subscriber cannot reject publishers; "+
			"subscribe durably, or choose another mode")
	}
	policy, _ := ls.machine.Policy()
	if _, refused := policy.Resolve(address, requested); len(refused) > 0 {
		return errOverCap(refused)
	}
	return nil
}

// findForLink finds a link's subscription, like Machine.find. If nothing matches the container-id and link name, it falls back to
// the explicit name CONTAINER-ID/LINK-NAME. That lets an operator create a JMS client's subscription in advance.
func (m *Machine) findForLink(i *pb.Identity) (current, replacement *Subscription) {
	current, replacement = m.find(i)
	if current != nil || replacement != nil || i.GetName() != "" {
		return current, replacement
	}
	named, _ := m.find(&pb.Identity{Owner: i.GetOwner(), Name: displayName(i)})
	if named == nil || !hasExplicitName(named.Identity) {
		// The fallback accepts only an explicit name. A JMS subscription without a client ID takes its Name from the link, and
		// can have the name CONTAINER-ID/LINK-NAME by coincidence.
		return nil, nil
	}
	return named, nil
}

// checkNameIsFree refuses a new name of the form CONTAINER-ID/LINK-NAME if the same owner has a subscription with that
// container-id and link name. The request is most likely meant for the existing subscription, but would create a second
// subscription that is displayed under the same name.
func (m *Machine) checkNameIsFree(i *pb.Identity) *rpc.Error {
	// Both a container-id and a link name may contain '/', so every split is tried.
	for at, r := range i.Name {
		if r != '/' {
			continue
		}
		if s, _ := m.find(&pb.Identity{Owner: i.Owner, ContainerId: i.Name[:at], LinkName: i.Name[at+1:]}); s != nil {
			return rpc.Errorf(amqp.ErrCondPreconditionFailed, "subscription %q belongs to the container-id (client ID) %q; "+
				"attach with that container-id and the link name %q, or use another name", i.Name, i.Name[:at], i.Name[at+1:])
		}
	}
	return nil
}

// errRedefined refuses a link that would replace s and drop the backlog, when the link or s has an explicit name.
func errRedefined(s *Subscription, in *pb.OpenRequest) *rpc.Error {
	field := "address"
	stored := s.Address
	requested := in.Address
	if isByName(in) || s.hasAddresses(requested) {
		field = "selector"
		stored = s.Selector
		requested = in.Selector
	}
	return rpc.Errorf(amqp.ErrCondPreconditionFailed,
		"subscription %q has the %s %.1024q, not %.1024q; correct the %s, use another name, or remove the subscription first; "+
			"an operator can change it and keep the backlog with `posthouse subscription set NAME --%s VALUE`",
		s.Name(), field, stored, requested, field, field)
}

// errSharing refuses a request whose sharing or durability differs from that of s.
func errSharing(s *Subscription) *rpc.Error {
	kind, remedy := "not shared", "leave out the capability shared, posthouse:shared or --shared"
	if s.Identity.Volatile {
		kind, remedy = "shared and not durable", "attach without durability"
	} else if s.Identity.Shared {
		kind, remedy = "shared and durable", "pass the capability shared, posthouse:shared or --shared"
	} else if hasExplicitName(s.Identity) {
		remedy = "share it with `posthouse subscription set NAME --shared`, " + remedy
	}
	return rpc.Errorf(amqp.ErrCondPreconditionFailed, "subscription %q is %s; %s, use another name, or remove the subscription first",
		s.Name(), kind, remedy)
}

// await parks an open request until the subscription with the given id has taken its next step (lifecycle.advance), and then
// calls continueOpen again.
func (ls *linkService) await(q *request, o *pendingOpen, id uint64) {
	o.awaited = id
	ls.lifecycle.await(id, q, func() { ls.continueOpen(q, o) })
}

// checkCreation returns an error unless a link may create a new subscription.
func checkCreation(policy *model.Policy, in *pb.OpenRequest) *rpc.Error {
	reader := isReader(in.Identity)
	unstorable := policy.CheckStoredPattern(in.Address)
	// A link that reattaches after an edge router's failover expects its old subscription. Refuse such a link, because creating a
	// new subscription would hide that messages were lost.
	switch {
	case in.Reattach && reader:
		return rpc.Errorf(amqp.ErrCondResourceDeleted, "the link lost its position in %q while its edge router was disconnected; "+
			"attach again, starting after the last sequence number that you received", in.Address)
	case in.Reattach && (!in.Identity.Volatile || in.Start != ""):
		// This case excludes a non-durable link without a start position. Such a link may miss messages anyway, so it may get a
		// new subscription.
		return rpc.Errorf(amqp.ErrCondResourceDeleted, "subscription %q was removed or expired while the link's edge router was "+
			"disconnected; attach again to create a new one", displayName(in.Identity))
	case in.NoCreate && reader:
		// NoCreate means that the user, or the grant of its router, lacks the create permission on the address.
		return rpc.Errorf(amqp.ErrCondUnauthorizedAccess,
			"user %q may not read %q from a start position: that requires the create permission there", in.Identity.Owner, in.Address)
	case in.NoCreate:
		return rpc.Errorf(amqp.ErrCondUnauthorizedAccess,
			"user %q has no subscription %q on %q, and creating it requires the create permission there",
			in.Identity.Owner, displayName(in.Identity), in.Address)
	case unstorable != nil && reader:
		return rpc.Errorf(amqp.ErrCondNotAllowed, "cannot read from a start position: %v", unstorable)
	}
	return checkStorable(policy, in.Address)
}

// create creates the subscription for an open request. old is the subscription to replace, or nil.
func (ls *linkService) create(q *request, o *pendingOpen, old *Subscription) {
	policy, _ := ls.machine.Policy()
	if err := checkCreation(policy, o.in); err != nil {
		q.fail(err)
		return
	}
	if old == nil && !o.in.Identity.Volatile && ls.keepsBacklogs() {
		if err := ls.machine.checkNotLeftBehind(o.in); err != nil {
			q.fail(err)
			return
		}
	}
	if old != nil && !mayTakeOver(o.in, old) {
		q.fail(errUnconfirmedTakeover(old))
		return
	}
	requested := rpc.Limits(o.in.Limits)
	if isReader(o.in.Identity) && requested.MaxBytes == 0 {
		// A reader's backlog starts with the messages that are retained for replay, so the default max-bytes must allow for these
		// too.
		requested.MaxBytes = ls.quotas.readerBytes(o.in.Identity.Owner, o.in.Address)
	}
	terminus := ls.terminusOf(o.in, nil)
	if terminus == nil {
		terminus = neverExpiring(o.in.Terminus)
	}
	c := &pb.MetaCreate{
		Identity: o.in.Identity, Address: o.in.Address, Selector: o.in.Selector, Terminus: terminus, ClientLimits: requested.Encode(),
		CreatedBy: createdByLink, Start: o.in.Start,
	}
	resolveCreation(policy, c)
	if old != nil {
		c.Replaces = old.ID
		c.ReplacesGen = old.Gen
	}
	if !ls.admission.admit(q, c, false, func() { ls.continueOpen(q, o) }) {
		return
	}
	ls.lifecycle.create(c, func(out outcome) {
		if out.code == codeOK {
			o.created = true
			o.limitsRecorded = true
			o.awaited = out.id
			if old != nil {
				o.replaced = old.ID
				ls.log.Warn("a link is replacing a durable subscription; the old backlog will be removed",
					"subscription", old.Name(), "id", old.ID, "new-id", out.id, "owner", old.Identity.Owner,
					"address", old.Address, "new-address", c.Address, "selector", old.Selector, "new-selector", c.Selector)
				// Write an audit record for the replacement here. The router writes its own record, which names the client, but
				// only if the attach succeeds under this leader.
				ls.auditRequest(old, func() { ls.continueOpen(q, o) }, "client is replacing a subscription", "new-id", out.id)
				return
			}
		}
		ls.continueOpen(q, o)
	})
}

// applyClientLimits records the limits that a link requests. Each limit takes effect unless the operator has set the same limit.
func (ls *linkService) applyClientLimits(q *request, o *pendingOpen, s *Subscription) {
	client := rpc.Limits(o.in.Limits).Or(s.ClientLimits)
	next := s.limitsRequest()
	next.client = client
	limits, ok := ls.lifecycle.planLimits(q, s, next, func() { ls.continueOpen(q, o) })
	if !ok {
		return
	}
	lowered := s.Limits.LoweredBy(limits)
	if lowered != "" && o.in.RefuseLowerLimits {
		q.fail(errLowers(s, lowered))
		return
	}
	set := &pb.MetaSetLimits{Id: s.ID, OperatorLimits: s.OperatorLimits.Encode(), ClientLimits: client.Encode(), Limits: limits.Encode()}
	ls.lifecycle.changeLimits(s, limits, set, func(out outcome) {
		o.limitsRecorded = true
		if out.code == codeOK && lowered != "" {
			ls.auditRequest(s, func() { ls.continueOpen(q, o) }, "client lowered a subscription's limits", "change", lowered)
			return
		}
		ls.continueOpen(q, o)
	})
}

// attach commits a new generation for the link, notifies the router of the previous link, and responds.
func (ls *linkService) attach(q *request, o *pendingOpen, s *Subscription) {
	attach := &pb.MetaAttach{Id: s.ID, Router: o.in.Router, Incarnation: o.in.Incarnation, Terminus: ls.terminusOf(o.in, s)}
	if !s.Identity.Shared {
		attach.AfterGen = new(s.Gen)
	}
	ls.proposer.add(attach, func(out outcome) {
		if out.code != codeOK {
			// The subscription has ended, is being replaced or has a new link, so the request must decide again.
			ls.continueOpen(q, o)
			return
		}
		if out.previous != (routerID{}) {
			ls.leases.notifyLinkEnded(out.previous, s.ID, out.gen-1, amqp.ErrCondStolen, "the subscription was attached by another link")
		}
		// Read the subscription again, because s predates the attach, which may have changed the terminus.
		current := ls.machine.sub(s.ID)
		if current == nil {
			current = s
		}
		if current.Identity.Owner != s.Identity.Owner {
			ls.continueOpen(q, o) // an operator has just handed the subscription over
			return
		}
		if current.Terminus.GetEndRequested() != s.Terminus.GetEndRequested() {
			ls.lifecycle.advance(s.ID) // adjusts expires-after
		}
		// An older router would report the close of its link as an unsubscribe, so it must not report the close at all.
		isOldRouter := ls.keepsBacklogs() && o.in.FeatureLevel < storage.SafeDefaultsLevel
		q.respond(&pb.OpenResponse{
			Sub: s.ID, Gen: out.gen, Name: s.Name(), Address: s.Address, Selector: s.Selector,
			Terminus: current.Terminus, Limits: current.Limits.Encode(),
			Shards: []uint32{ls.machine.Shard(s.Address)}, Created: o.created, Start: s.Start, Loss: current.loss().Proto(),
			AckedLoss: current.AckedLoss.Proto(), KeepOnClose: hasExplicitName(s.Identity) || isOldRouter, Replaced: o.replaced,
			Link: attachID(s.ID, out.gen),
		})
	})
}

// lookup finds a subscription without attaching, for a link with a null source. A JMS client unsubscribes by attaching such a
// link and then closing it. The client ignores an error at the close, so a subscription that is in use must already be refused
// here.
func (ls *linkService) lookup(q *request, in *pb.LookupRequest) {
	if q.answered {
		return
	}
	s, _ := ls.machine.findForLink(in.Identity)
	switch {
	case s == nil, s.Identity.Bound:
		q.fail(errNotFound(displayName(in.Identity)))
	case s.State == Creating:
		ls.lifecycle.await(s.ID, q, func() { ls.lookup(q, in) })
	default:
		response := &pb.LookupResponse{
			Sub: s.ID, Name: s.Name(), Address: s.Address, Selector: s.Selector, Terminus: s.Terminus, Limits: s.Limits.Encode(),
			Loss: s.loss().Proto(), AckedLoss: s.AckedLoss.Proto(),
		}
		if hasExplicitName(in.Identity) {
			// A link that gives an explicit name is not a JMS client that is unsubscribing, and may go on to receive from the
			// subscription. So respond even if the subscription is in use.
			q.respond(response)
			return
		}
		ls.checker.ifUnused(q, s, false, errInUse(s), func() { q.respond(response) })
	}
}

// remove handles a link's request to unsubscribe, and responds once the removal is committed and the name is free. This leader or
// a later leader then deletes the subscription's state in the shard (its cursor) and in meta.
func (ls *linkService) remove(q *request, in *pb.RemoveRequest) {
	s := ls.machine.sub(in.Sub)
	switch {
	case s == nil:
		q.respond(nil)
	case s.Identity.Owner != in.Owner, s.Identity.Bound: // no link can unsubscribe a queue
		q.fail(errNotOwner(s))
	case in.OnlyClosed && ls.keepsBacklogs():
		ls.keepClosed(q, s, in.Gen)
	default:
		o := &pb.MetaRemove{Id: s.ID, Gen: in.Gen, Reason: "unsubscribed", UndeleteMs: ls.cfg.UndeleteWindow.Milliseconds()}
		if in.Gen != 0 && !s.Identity.Shared {
			ls.lifecycle.commitRemoval(q, s, o) // the only link removes its own subscription
			return
		}
		// Other links may be attached, because the subscription is shared or the caller has only looked it up. So ask the shard
		// first. If a link attaches after the shard's check, the generation no longer equals o.Gen, and the removal fails; see
		// linkChecker.
		o.Gen = s.Gen
		o.Unused = true
		ls.checker.ifUnused(q, s, true, errInUse(s), func() { ls.lifecycle.commitRemoval(q, s, o) })
	}
}

var detachEvents = map[string]detachEvent{
	rpc.EventLinkDetach: linkDetached, rpc.EventSessionEnd: sessionEnded, rpc.EventConnectionClose: connectionClosed,
}

// detach records that a link has ended.
func (ls *linkService) detach(q *request, in *pb.ReportDetachRequest) {
	event, ok := detachEvents[in.Event]
	if !ok {
		q.fail(rpc.Errorf(amqp.ErrCondInvalidField, "unknown detach event %q", in.Event))
		return
	}
	ls.proposer.add(&pb.MetaDetach{Id: in.Sub, Gen: in.Gen, Event: uint32(event)}, func(outcome) { q.respond(nil) })
}
