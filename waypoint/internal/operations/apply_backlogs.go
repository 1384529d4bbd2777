package operations

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/meta"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// This file plans the part of Admin.Apply that concerns subscriptions and queues, which are both called backlogs here. Apply
// takes a manifest, which describes the desired state of the cluster, and turns the differences from the current state into a
// plan. Each step of the plan is one request to the cluster, and the steps run in ordered stages (see the type stage in
// apply.go).
//
// Limits apply to one backlog, and may be set by an operator, requested by a client, or taken from the policy. Caps are the
// policy's maximums, for example for the sum of a user's max-bytes. A request that uses up more of a user's cap is called a
// claim. To prune is to delete what the manifest does not list.

// backlogKey identifies a subscription or a queue.
type backlogKey struct{ owner, name string }

func keyOf(s *pb.SubscriptionInfo) backlogKey {
	owner, _ := s.RuleKey()
	return backlogKey{owner, s.Name}
}

func subscriptionKey(s *admin.CreateSubscriptionRequest) backlogKey {
	return backlogKey{cmp.Or(s.Owner, auth.Anonymous), s.Name}
}

func queueKey(q *admin.ManifestQueue) backlogKey {
	return backlogKey{model.QueueOwner, model.QueueName(amqp.CanonicalAddress(q.Address))}
}

// belongsToOneClient reports whether a subscription is tied to a client's ID or links. An operator cannot create such a
// subscription.
func belongsToOneClient(s *pb.SubscriptionInfo) bool {
	// excluded is nonzero for a no-local subscription, which omits the messages that the subscriber itself publishes.
	excluded, _ := selector.CutExcluded(s.Selector)
	return s.ContainerId != "" || s.LinkName != "" || s.Volatile || excluded != 0 || s.Claim != nil
}

// isConfigured reports whether s is part of the cluster's manifest, because an operator has created s or has set limits on s.
func isConfigured(s *pb.SubscriptionInfo) bool {
	if s.State == meta.Removing.String() || s.QueueDisabled || belongsToOneClient(s) {
		return false
	}
	return meta.CreatedByOperator(s) || rpc.Limits(s.OperatorLimits) != model.Limits{}
}

// limitEntries returns the limits as fields for plan.record. The result is never nil, even if no limit is set, because
// plan.record takes nil to mean that the object does not exist.
func limitEntries(l model.Limits) []model.Entry {
	var entries []model.Entry
	for _, f := range model.LimitFields() {
		entries = append(entries, textEntry(f.Name, f.Get(&l)))
	}
	return append(entries, textEntry("overflow", l.Overflow.String()))
}

func subscriptionEntries(address, selector string, shared bool, limits model.Limits) []model.Entry {
	return append([]model.Entry{textEntry("address", address), textEntry("selector", selector), boolEntry("shared", shared)},
		limitEntries(limits)...)
}

// backlogPlan plans the subscriptions and queues. It tries each request on a meta.Draft, a local simulation of the meta group
// that checks the request and the users' caps without changing the cluster.
type backlogPlan struct {
	*plan
	draft      *meta.Draft
	keepsRules bool // the manifest does not change the policy
	existing   map[backlogKey]*pb.SubscriptionInfo
	restorable map[backlogKey]*pb.SubscriptionInfo // the newest deleted subscription of each name
	restored   map[uint64]bool                     // by ID
	listed     map[backlogKey]bool
	// claims holds, for each stage, the functions that try a request on the draft and so count it against a user's caps.
	// planBacklogs calls them last, in the order of the stages. If the requests exceed a cap together, the order decides which
	// request is refused.
	claims [numStages][]func()
}

// planBacklogs plans the creation and the limits of subscriptions and queues. Where the plan changes the limits of an existing
// backlog, planBacklogs also updates the backlog's OperatorLimits and RequestedLimits in p.subs.
func (p *plan) planBacklogs() {
	b := &backlogPlan{
		plan: p, draft: meta.NewDraft(p.policy, p.subs), keepsRules: !p.changesPolicy(),
		existing: map[backlogKey]*pb.SubscriptionInfo{}, listed: map[backlogKey]bool{},
		restorable: map[backlogKey]*pb.SubscriptionInfo{}, restored: map[uint64]bool{},
	}
	for _, s := range p.deleted {
		b.restorable[keyOf(s)] = s
	}
	for _, s := range p.subs {
		if s.State != meta.Removing.String() {
			b.existing[keyOf(s)] = s
		}
	}
	for i := range p.manifest.Queues {
		b.planQueue(manifestLocation{admin.SectionQueues, i}, &p.manifest.Queues[i])
	}
	for i := range p.manifest.Subscriptions {
		b.planSubscription(manifestLocation{admin.SectionSubscriptions, i}, &p.manifest.Subscriptions[i])
	}
	for i := range p.manifest.BrokerRules {
		if feed := splitFeed(&p.manifest.BrokerRules[i]); feed != nil {
			b.planSubscription(manifestLocation{admin.SectionBrokerRules, i}, feed)
			p.manifest.Subscriptions = append(p.manifest.Subscriptions, *feed) // so that the subscription is not pruned
		}
	}
	// Prune the unlisted queues, and the unlisted subscriptions that clients have created. These are not deleted, and only lose
	// the operator's limits. pruneBacklogs deletes the subscriptions that an operator has created.
	for _, s := range p.subs {
		section := admin.SectionSubscriptions
		if s.HasQueueName() {
			section = admin.SectionQueues
		}
		if p.prunes(section) && !b.listed[keyOf(s)] && isConfigured(s) && !meta.CreatedByOperator(s) {
			c := b.setLimits(wholeSection(section), s, model.Limits{})
			c.Loss = fmt.Sprintf("removes the limits that an operator has set on %s", s.Name)
		}
	}
	for _, claim := range slices.Concat(b.claims[:]...) {
		claim()
	}
	staysDeleted := slices.DeleteFunc(slices.Clone(p.deleted), func(s *pb.SubscriptionInfo) bool { return b.restored[s.Id] })
	p.mayPurge = purgeable(b.draft, staysDeleted)
}

// checkClaim handles the draft's answer to a request that counts against a user's caps. Normally an error invalidates the
// manifest. But a client could then block the whole manifest, by creating backlogs until its user's cap is used up. So if a cap
// is exceeded and the user has backlogs that clients created, the manifest is accepted, and the error appears only when the step
// runs.
func (b *backlogPlan) checkClaim(at manifestLocation, user string, err error) {
	refusal, _ := errors.AsType[*rpc.Error](err)
	isOverCap := refusal != nil && amqp.Symbol(refusal.Condition) == amqp.ErrCondResourceLimitExceeded
	heldByClient := func(s *pb.SubscriptionInfo) bool {
		return cmp.Or(s.Creator, s.Owner) == user && !meta.CreatedByOperator(s)
	}
	switch {
	case !isOverCap || !slices.ContainsFunc(b.subs, heldByClient):
		b.check(at, err)
	case b.req.DryRun:
		b.warnf("the file can be applied only in part: %s", refusal.Description)
	}
}

// list records that the manifest lists a backlog. For a duplicate entry, list records a problem and returns false.
func (b *backlogPlan) list(at manifestLocation, key backlogKey) bool {
	if b.listed[key] {
		return b.check(at, errListedTwice(key.name))
	}
	b.listed[key] = true
	return true
}

// checkCaps records a problem for each element of refused, which lists the manifest's limits that the policy does not allow. It
// returns whether the backlog can still be planned. For a new backlog, existing is nil.
func (b *backlogPlan) checkCaps(at manifestLocation, existing *pb.SubscriptionInfo, limits model.Limits, refused []model.Adjustment) bool {
	// If the backlog already has these limits and the policy stays the same, the problem is only a warning. A cap may have been
	// lowered after the limits were set, and a manifest exported from that state must still be accepted.
	isInForce := existing != nil && b.keepsRules && limits == rpc.Limits(existing.OperatorLimits)
	for _, adjustment := range refused {
		if isInForce {
			b.warnf("%s: %s", existing.Name, adjustment)
		} else {
			b.check(at, fmt.Errorf("%s; change the limit or the policy", adjustment))
		}
	}
	return isInForce || len(refused) == 0
}

// warnIfAboveVolume warns if the manifest gives a backlog a max-bytes that the disks cannot hold.
func (b *backlogPlan) warnIfAboveVolume(backlog string, limits model.Limits) {
	if model.Bound(limits.MaxBytes) == 0 {
		return
	}
	if warning := model.VolumeWarning("max-bytes", limits.MaxBytes, b.a.volume()); warning != "" {
		b.warnf("%s: %s", backlog, warning)
	}
}

func (b *backlogPlan) planSubscription(at manifestLocation, wanted *admin.CreateSubscriptionRequest) {
	key := subscriptionKey(wanted)
	if !b.list(at, key) {
		return
	}
	s := b.existing[key]
	// A subscription can outlive its user, so the user must exist only if the subscription is new.
	create, err := b.a.checkCreation(b.caller, *wanted, func(name string) bool { return s != nil || b.userExists(name) })
	isValid := b.check(at, err)
	_, refused := b.policy.Resolve(model.CanonicalList(wanted.Address), wanted.Limits)
	if !b.checkCaps(at, s, wanted.Limits, refused) || !isValid {
		if s == nil {
			// The problem recorded above keeps the plan from running. Add the subscription anyway, or a broker rule that uses the
			// subscription would report it as missing.
			b.added = append(b.added, &pb.SubscriptionInfo{Name: key.name, Owner: key.owner, Address: model.CanonicalList(wanted.Address)})
		}
		return
	}
	b.warnIfAboveVolume("subscription "+create.Name, wanted.Limits)
	if warning := selector.Warning(create.Selector); warning != "" {
		b.warnf("subscription %s: %s", create.Name, warning)
	}
	if s == nil {
		b.createSubscription(at, create)
		return
	}
	edit := editTo(s, create.Address, create.Selector, create.Shared)
	switch conflict := b.checkEdit(edit, wanted.Limits); {
	case conflict == nil:
		b.check(at, b.checkInterimLimits(edit, wanted.Limits))
		b.scheduleEdit(edit, wanted.Limits, b.setLimits(at, s, wanted.Limits))
	case meta.CreatedByOperator(s):
		b.check(at, conflict)
	default:
		// A client has created a subscription with this name, which cannot be edited to match the manifest. That is not the
		// manifest's fault, so let the earlier stages run, and fail only in stageConflict.
		failure := admin.Errorf(admin.ErrConflict, "a client of %s has created another subscription %q: %v", s.Owner, s.Name, conflict)
		if b.req.DryRun {
			b.warnf("the file can be applied only in part: %v", failure)
		}
		c := b.recordBacklog(s, nil, subscriptionEntries(create.Address, create.Selector, create.Shared, wanted.Limits))
		b.schedule(stageConflict, []*admin.Change{c}, func(context.Context) error { return failure })
	}
}

// checkEdit returns an error if an existing subscription cannot be edited as the manifest asks. operator holds the manifest's
// limits for the subscription.
func (b *backlogPlan) checkEdit(e subscriptionEdit, operator model.Limits) error {
	if belongsToOneClient(e.from) {
		return fmt.Errorf("name: %q belongs to one client, or is not durable; choose another name", e.from.Name)
	}
	if len(e.changes()) == 0 {
		return nil
	}
	mayReceive := b.a.receiveCheck(b.access)
	err := cmp.Or(e.check(b.policy, operator), e.authorize(b.caller, mayReceive))
	if refusal, ok := errors.AsType[*rpc.Error](err); ok {
		return errors.New(refusal.Description)
	}
	return err
}

// checkInterimLimits refuses an edit that could drop messages halfway through the plan. The policy changes in stagePolicy, but
// the subscription's address changes only later, in stageEdit. In between, the subscription gets the limits that the new policy
// gives to the old address, and those limits may be stricter.
func (b *backlogPlan) checkInterimLimits(e subscriptionEdit, operator model.Limits) error {
	interim := b.draft.Resolve(e.from, operator)
	final := meta.ResolveAt(b.policy, e.from, e.to.Address, operator)
	needed := limitsToHold(rpc.Limits(e.from.Limits), interim, final).Or(interim)
	if lowered := needed.LoweredBy(interim); lowered != "" {
		return fmt.Errorf("address: the file would lower the limits of %q until it has left %.200q: %s; apply in two steps, "+
			"and keep its limits and the policy for its old address in the first", e.from.Name, e.from.Address, lowered)
	}
	return nil
}

// scheduleEdit schedules the change of a subscription's address, selector or sharing. operator holds the manifest's limits for
// the subscription. c is the result of setLimits for the same subscription, and scheduleEdit adds the edited fields to c.
func (b *backlogPlan) scheduleEdit(e subscriptionEdit, operator model.Limits, c *admin.Change) {
	fields := e.changes()
	if len(fields) == 0 {
		return
	}
	c.Action = admin.ActionChanged
	c.Fields = append(fields, c.Fields...)
	for _, warning := range e.warnings(b.policy, b.access) {
		b.warnf("%s", warning)
	}
	if added := uncovered(e.to.Address, e.from.Address); added != "" {
		b.addedAddresses = append(b.addedAddresses, added)
	}
	schedule := func(when stage, part subscriptionEdit) {
		b.schedule(when, []*admin.Change{c}, func(ctx context.Context) error {
			_, err := callMeta[*pb.SubscriptionInfo](ctx, b.a, part.to)
			return prefixRefusal(e.from, err)
		})
	}
	// Sharing cannot be undone, so it normally waits for stageEdit. But the limit priority-delivery requires a shared
	// subscription, so in that case the subscription is shared before the limits are set.
	sharesEarly := e.to.Shared && !e.from.Shared && operator.PriorityDelivery == model.On
	if sharesEarly {
		schedule(stageHold, editTo(e.from, e.from.Address, e.from.Selector, true))
	}
	if hasMore := len(fields) > 1; hasMore || !sharesEarly {
		schedule(stageEdit, e)
	}
	// Update the plan's copy of the subscription, because the broker rules are planned later and must see the edit.
	e.from.Address = e.to.Address
	e.from.Selector = e.to.Selector
	e.from.Shared = e.to.Shared
}

// isDefinedAs reports whether s matches the wanted subscription, ignoring limits.
func isDefinedAs(s *pb.SubscriptionInfo, wanted *pb.CreateSubscriptionRequest) bool {
	return !belongsToOneClient(s) && s.Address == wanted.Address && s.Selector == wanted.Selector && s.Shared == wanted.Shared
}

// claimingStage returns the stage for a request that uses more of the user's max-bytes cap. operator holds the manifest's limits.
// A request with an explicit max-bytes needs that whole amount, so it runs before the requests that accept whatever remains.
func claimingStage(operator model.Limits) stage {
	if operator.MaxBytes != 0 {
		return stageClaim
	}
	return stageRemainder
}

func (b *backlogPlan) createSubscription(at manifestLocation, create *pb.CreateSubscriptionRequest) {
	operator := rpc.Limits(create.Limits)
	added := &pb.SubscriptionInfo{
		Name: create.Name, Owner: create.Owner, Address: create.Address, Selector: create.Selector, Shared: create.Shared,
	}
	b.added = append(b.added, added)
	when := claimingStage(operator)
	b.claims[when] = append(b.claims[when], func() {
		limits, err := b.draft.Create(create)
		b.checkClaim(at, create.Owner, err)
		added.Limits = limits.Encode()
	})
	c := b.recordBacklog(added, nil, subscriptionEntries(create.Address, create.Selector, create.Shared, operator))
	var request proto.Message = create
	switch old := b.restorable[keyOf(added)]; {
	case old == nil:
	case isDefinedAs(old, create) && rpc.Limits(old.OperatorLimits) == operator:
		// A deleted subscription has the same name, definition and limits. Undelete it, because applying the manifest again is
		// the natural way to undo a deletion. A new subscription would start without the old backlog.
		request = &pb.UndeleteRequest{Ref: byID(old.Id)}
		b.restored[old.Id] = true
		b.warnf("%s was deleted, and is restored with its backlog; for an empty one, use `posthouse subscription purge`", old.Name)
	case mayHaveBacklog(old):
		b.warnf("%s starts without the backlog of the deleted subscription with that name, whose settings differ; "+
			"see `posthouse subscription ls --deleted`", old.Name)
	}
	if request == create && create.Start != "" {
		b.starts = append(b.starts, plannedStart{at, create})
	}
	b.schedule(when, []*admin.Change{c}, func(ctx context.Context) error {
		info, err := callMeta[*pb.SubscriptionInfo](ctx, b.a, request)
		if err != nil {
			return prefixRefusal(added, err)
		}
		return checkSubscriptionLimits(create, info) // a client may have created the subscription since the plan was made
	})
}

// plannedStart is a new subscription with a start position.
type plannedStart struct {
	at     manifestLocation
	create *pb.CreateSubscriptionRequest
}

// checkStarts records a problem for each start position that a shard would refuse. The shards can judge only by the histories
// that exist, so nothing is checked if the manifest changes the retention. The checks end after previewTimeout.
func (p *plan) checkStarts(ctx context.Context) {
	if !maps.Equal(p.current.Retentions(), p.policy.Retentions()) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, previewTimeout)
	defer cancel()
	for _, s := range p.starts {
		limits, _ := p.policy.ForUser(s.create.Owner).Resolve(s.create.Address, rpc.Limits(s.create.Limits))
		err := p.a.checkStart(ctx, p.slots.Shard(p.current.Namespace(s.create.Address)), s.create, limits)
		if isRefusal(err, admin.ErrConflict) || isRefusal(err, admin.ErrLimitExceeded) {
			p.check(s.at, err)
		}
	}
}

func (p *plan) recordBacklog(s *pb.SubscriptionInfo, from, to []model.Entry) *admin.Change {
	if s.HasQueueName() {
		return p.record("queue", s.Name, from, to)
	}
	c := p.record("subscription", s.Name, from, to)
	c.Owner = s.Owner
	return c
}

// prefixRefusal prefixes meta's refusal of a step with the name of s. Other errors are returned unchanged.
func prefixRefusal(s *pb.SubscriptionInfo, err error) error {
	if refusal, ok := errors.AsType[*rpc.Error](err); ok {
		return rpc.Errorf(refusal.Condition, "%s: %s", s.Name, refusal.Description)
	}
	return err
}

// setLimits plans the steps that replace the operator's limits of the existing backlog s with the limits in operator, and returns
// the recorded change.
func (b *backlogPlan) setLimits(at manifestLocation, s *pb.SubscriptionInfo, operator model.Limits) *admin.Change {
	before := rpc.Limits(s.OperatorLimits)
	c := b.recordBacklog(s, limitEntries(before), limitEntries(operator))
	if c.Action == admin.ActionUnchanged {
		return c
	}
	request := func(limits model.Limits, replace bool) func(context.Context) error {
		return func(ctx context.Context) error {
			_, err := callMeta[*pb.SubscriptionInfo](ctx, b.a, &pb.SetLimitsRequest{Ref: byID(s.Id), Limits: limits.Encode(), Replace: replace})
			return prefixRefusal(s, err)
		}
	}
	interim := b.draft.Limits(s)
	final := b.draft.Resolve(s, operator)
	if held := limitsToHold(rpc.Limits(s.Limits), interim, final); held != (model.Limits{}) {
		b.stages[stageHold] = append(b.stages[stageHold], step{run: request(held, false)})
	}
	when := stageRelease
	if final.MaxBytes > interim.MaxBytes {
		when = claimingStage(operator)
	}
	b.claims[when] = append(b.claims[when], func() { b.checkClaim(at, cmp.Or(s.Creator, s.Owner), b.draft.SetLimits(s, operator)) })
	b.schedule(when, []*admin.Change{c}, request(operator, true))
	s.OperatorLimits = operator.Encode()
	s.RequestedLimits = operator.Or(rpc.Limits(s.ClientLimits)).Encode()
	return c
}

// limitsToHold returns the current limits that must be pinned before the policy changes, because the backlog would otherwise pass
// through stricter limits and drop messages. interim holds the limits under the new policy alone, and final the limits after the
// manifest's limits are set too.
//
// For example, if max-messages is 1,000 in current, 100 in interim and 2,000 in final, then max-messages is pinned at 1,000.
//
// The alternative of setting the manifest's limits before the policy would not work, because the old policy may cap these limits
// or have lower defaults.
func limitsToHold(current, interim, final model.Limits) (held model.Limits) {
	for _, f := range model.LimitFields() {
		if value := *f.At(&interim); f.IsStricter(value, *f.At(&current)) && f.IsStricter(value, *f.At(&final)) {
			*f.At(&held) = *f.At(&current)
		}
	}
	if interim.Overflow != current.Overflow && interim.Overflow != final.Overflow {
		held.Overflow = current.Overflow
	}
	return held
}

func (b *backlogPlan) planQueue(at manifestLocation, wanted *admin.ManifestQueue) {
	key := queueKey(wanted)
	address := model.QueueAddress(key.name)
	if !b.list(at, key) {
		return
	}
	s := b.existing[key]
	isValid := b.check(at, cmp.Or(amqp.CheckPlainAddress(wanted.Address), b.draft.CheckQueue(address, s)))
	effective, refused := b.policy.ResolveQueue(address, wanted.Limits)
	if s.GetBound() {
		effective, refused = b.policy.ResolveBoundQueue(address, s.Address, wanted.Limits)
	}
	isValid = b.check(at, meta.CheckPriority(wanted.Limits, effective, true)) && isValid
	if !b.checkCaps(at, s, wanted.Limits, refused) || !isValid {
		return
	}
	b.warnIfAboveVolume("queue "+address, wanted.Limits)
	operator := withExpiryDefault(b.policy, address, wanted.Limits)
	if s != nil {
		// Applying an exported manifest must change nothing. So if an export would list the queue (isConfigured) with exactly
		// these limits, keep them, without the expiry that withExpiryDefault may have added.
		if before := rpc.Limits(s.OperatorLimits); before == wanted.Limits && isConfigured(s) {
			operator = before
		}
		b.setLimits(at, s, operator)
		return
	}
	b.warnOfDurablePattern(address)
	limits, _ := b.policy.ResolveQueue(address, operator)
	added := &pb.SubscriptionInfo{Name: key.name, Owner: model.QueueOwner, Address: address, Queue: true, Limits: limits.Encode()}
	b.added = append(b.added, added)
	c := b.recordBacklog(added, nil, limitEntries(operator))
	b.schedule(stageRelease, []*admin.Change{c}, func(ctx context.Context) error {
		queue, err := callMeta[*pb.OpenQueueResponse](ctx, b.a, &pb.OpenQueueRequest{Address: address, AutoCreate: true, Declare: true})
		if err == nil {
			_, err = callMeta[*pb.SubscriptionInfo](ctx, b.a, &pb.SetLimitsRequest{Ref: byID(queue.Sub), Limits: operator.Encode(), Replace: true})
		}
		return prefixRefusal(added, err)
	})
}

// warnOfDurablePattern warns if a new queue's address matches the pattern of a durable subscription, unless the policy makes the
// address a queue.
func (b *backlogPlan) warnOfDurablePattern(address string) {
	if b.policy.For(address).IsQueue() {
		return
	}
	for _, s := range b.subs {
		if !s.Volatile && model.IsPattern(s.Address) && model.Subscribes(s.Address, address) {
			b.warnf("%s", patternWarning(address, s.Address))
			return
		}
	}
}

// pruneBacklogs deletes the unlisted subscriptions that an operator has created. rules are the broker rules after the plan has
// run.
func (p *plan) pruneBacklogs(rules []model.BrokerRule) {
	if !p.prunes(admin.SectionSubscriptions) {
		return
	}
	listed := map[backlogKey]bool{}
	for i := range p.manifest.Subscriptions {
		listed[subscriptionKey(&p.manifest.Subscriptions[i])] = true
	}
	for _, s := range p.subs {
		if listed[keyOf(s)] || !isConfigured(s) || !meta.CreatedByOperator(s) {
			continue
		}
		if i := slices.IndexFunc(rules, func(r model.BrokerRule) bool { return r.IsFedBy(s.Owner, s.Name) }); i >= 0 {
			p.check(wholeSection(admin.SectionSubscriptions),
				fmt.Errorf("%q would be pruned, but feeds the broker rule %q; list it, or prune the rule", s.Name, rules[i].Name))
		}
		messages := "an unknown number of messages"
		if s.Stats != nil {
			messages = countMessages(s.Stats.Messages)
		}
		if recoverable := s.Stats.GetRecoverable().GetMessages(); recoverable > 0 {
			messages += fmt.Sprintf(" and its recoverable drops (%d)", recoverable)
		}
		c := p.recordBacklog(s, subscriptionEntries(s.Address, s.Selector, s.Shared, rpc.Limits(s.OperatorLimits)), nil)
		c.Loss = fmt.Sprintf("deletes the subscription %s with %s", s.Name, messages)
		c.Drops = s.Stats.GetMessages()
		p.schedule(stagePrune, []*admin.Change{c}, func(ctx context.Context) error {
			return prefixRefusal(s, p.a.deleteFound(ctx, &pb.DeleteSubscriptionRequest{Ref: byID(s.Id)}))
		})
	}
}
