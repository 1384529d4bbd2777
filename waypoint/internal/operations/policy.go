package operations

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/meta"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

const (
	// previewTimeout bounds the time that shards get to count what a new policy would drop.
	previewTimeout = 5 * time.Second
	// previewBatch is the number of subscriptions whose drops one request asks a shard to count.
	previewBatch = 100
)

// Policy returns the policy in force, prepared for lookups.
func (a *Admin) Policy(ctx context.Context) (p admin.PolicyDocument, err error) {
	defer a.translate(ctx, &err)
	p, _, err = a.policyAndSlots(ctx)
	return p, err
}

// policyAndSlots returns the policy in force and the shard map, which together determine the shard of every address.
func (a *Admin) policyAndSlots(ctx context.Context) (p admin.PolicyDocument, slots meta.Slots, err error) {
	resp, err := callMeta[*pb.PolicyResponse](ctx, a, &pb.GetPolicyRequest{})
	if err != nil {
		return p, slots, err
	}
	policy, err := model.DecodePolicy(resp.Policy)
	if err != nil {
		return p, slots, err
	}
	if !resp.NoBuiltinSizes {
		policy = policy.WithBuiltinSizes()
	}
	p = admin.PolicyDocument{Version: resp.Version, Policy: *policy}
	p.Prepare()
	copy(slots[:], resp.Slots)
	return p, slots, nil
}

// policyEffect reports what replacing the current policy with a new one, the parameter to, would do to the subscriptions. The
// list all has the live subscriptions, and the list deleted has those that can be restored. Both lists must have statistics, and
// the new policy must be prepared (model.Policy.Prepare). The caller fills in PolicyChange.MayPurge.
func (a *Admin) policyEffect(ctx context.Context, current *admin.PolicyDocument, to *model.Policy,
	all, deleted []*pb.SubscriptionInfo) (change admin.PolicyChange, err error) {
	from := &current.Policy
	change = admin.PolicyChange{
		Version: current.Version, Differences: admin.Differences(from, to),
		Subscriptions: a.limitsChanges(ctx, to, all), UnknownUsers: a.unknownUsers(to), Warnings: volumeWarnings(to, a.volume()),
		Discarding: newlyDiscardingPatterns(from, to), Weakened: weakenedSettings(from, to),
	}
	change.Warnings = slices.Concat(change.Warnings, to.LoweredDefaults(), a.dedupWarnings(to), a.deadLetterWarnings(to),
		queueAgeWarnings(to), chainWarnings(to), declarationWarnings(from, to, all),
		narrowerRuleWarnings(to), unprotectedQueueWarnings(to, all))
	for i := range all {
		s := all[i]
		if s.State == meta.Removing.String() {
			continue
		}
		// Report the queues that the new policy disables, unless they are disabled already. A queue stays enabled if its rule has
		// the type queue. An auto-created queue also stays enabled if its rule merely allows queues.
		if rule := to.For(s.Address); s.Queue && !s.QueueDisabled && !rule.IsQueue() && !(s.AutoCreated && rule.AllowsQueue()) {
			q := admin.OrphanedQueue{Address: s.Address, Error: s.StatsError}
			if s.Stats != nil {
				q.Messages = s.Stats.Messages
				q.Bytes = s.Stats.Bytes
				q.Consumers = s.Stats.Consumers
			}
			change.OrphanedQueues = append(change.OrphanedQueues, q)
		}
		if c := deadLetterChange(s, from, to); c.Messages > 0 {
			change.DeadLetters = append(change.DeadLetters, c)
		}
	}
	// A deleted subscription gets the new limits when restored. Report that only if messages may be lost.
	for _, c := range a.limitsChanges(ctx, to, deleted) {
		if c.Drops > 0 || c.Error != "" {
			change.Subscriptions = append(change.Subscriptions, c)
		}
	}
	change.Retention, err = a.retentionChanges(ctx, from, to)
	return change, err
}

// listDeleted returns the subscriptions that can be restored, oldest first.
func (a *Admin) listDeleted(ctx context.Context) ([]*pb.SubscriptionInfo, error) {
	return a.listAll(ctx, &pb.ListSubscriptionsRequest{Deleted: true, Stats: true, AnyOwner: true})
}

// purgeable names the deleted subscriptions that could lose their backlogs through the changes simulated in draft. A deleted
// subscription keeps its backlog so that it can be restored. But the meta group may purge the backlog early if restoring would
// take the user over a cap (an upper bound that the policy sets).
func purgeable(draft *meta.Draft, deleted []*pb.SubscriptionInfo) (names []string) {
	for _, s := range draft.OverCaps(deleted) {
		if mayHaveBacklog(s) {
			names = append(names, s.Name)
		}
	}
	return names
}

// mayHaveBacklog reports whether s has messages, or might have because the shard has not responded.
func mayHaveBacklog(s *pb.SubscriptionInfo) bool { return s.Stats == nil || s.Stats.Messages > 0 }

// patternsOf returns the sorted patterns of the rules of two policies. "#" stands for the default rule.
func patternsOf(current, next *model.Policy) []string {
	patterns := []string{"#"}
	for _, rule := range slices.Concat(current.Rules, next.Rules) {
		patterns = append(patterns, rule.Pattern)
	}
	slices.Sort(patterns)
	return slices.Compact(patterns)
}

// newlyDiscardingPatterns returns the patterns at which the next policy starts to discard messages that have no receiver. Queues
// that exist are also reported as admin.OrphanedQueue.
func newlyDiscardingPatterns(current, next *model.Policy) []string {
	return slices.DeleteFunc(patternsOf(current, next), func(pattern string) bool {
		if next.For(pattern).IsQueue() || keepsUnrouted(next, pattern) {
			return true
		}
		if current.For(pattern).IsQueue() {
			// Without a rule that makes it a topic, the address rejects the durable messages that the queue would have stored.
			return store.PolicyView{Policy: next}.Unrouted(pattern) != store.UnroutedAccept
		}
		return !keepsUnrouted(current, pattern)
	})
}

// keepsUnrouted reports whether a message that has no receiver stays with the publisher instead of being discarded.
func keepsUnrouted(p *model.Policy, pattern string) bool {
	return p.For(pattern).Distribution.Anycast() || store.PolicyView{Policy: p}.Unrouted(pattern) == store.UnroutedRelease
}

// weakenedSettings describes the settings of the current policy that protect messages, and that the next policy weakens without
// dropping anything at once. That can happen by accident, because a manifest that omits a rule deletes the rule.
func weakenedSettings(current, next *model.Policy) (weakened []string) {
	histories, nextHistories := current.Retentions(), next.Retentions()
	for _, pattern := range patternsOf(current, next) {
		before, after := current.For(pattern), next.For(pattern)
		isTopic := !after.IsQueue() && !after.Distribution.Anycast()
		if isTopic && before.Isolated == model.IsolatedRefuse && after.Isolated != before.Isolated {
			weakened = append(weakened, pattern+": isolated from refuse to direct")
		}
		if isTopic && before.Settlement == model.SettlementEndToEnd && after.Settlement != before.Settlement {
			weakened = append(weakened, pattern+": settlement from end-to-end to on-enqueue")
		}
		history, existed := histories[pattern]
		nextHistory, remains := nextHistories[pattern]
		if lowered := history.LoweredBy(nextHistory); existed && remains && lowered != "" {
			weakened = append(weakened, pattern+": "+strings.ReplaceAll(lowered, "max-", "retain-"))
		}
	}
	return weakened
}

// volume returns the members' disk size in bytes (Member.Volume), or 0 if it is unknown or this node has no replicas.
func (a *Admin) volume() uint64 {
	if a.cfg.Member == nil {
		return 0
	}
	return a.cfg.Member.Volume()
}

// volumeWarnings warns about each default max-bytes and each retain-bytes that is larger than the disk. volume is the disk's size
// in bytes.
func volumeWarnings(p *model.Policy, volume uint64) (warnings []string) {
	check := func(rule *model.Rule, field string, limit uint64) {
		if text := model.VolumeWarning(field, limit, volume); text != "" {
			warnings = append(warnings, cmp.Or(rule.Pattern, "default")+": "+text)
		}
	}
	for _, rule := range append([]model.Rule{p.Default}, p.Rules...) {
		check(&rule, "max-bytes", rule.Defaults.MaxBytes)
		check(&rule, "retain-bytes", rule.RetainBytes)
	}
	return warnings
}

// queueAgeWarnings warns about the rules that set a max-age, do not have the type queue, and yet may apply to queues. An operator
// probably meant such a rule for subscriptions, and does not expect the jobs in queues to expire. The policy must be prepared.
func queueAgeWarnings(p *model.Policy) (warnings []string) {
	for _, rule := range append([]model.Rule{p.Default}, p.Rules...) {
		isDefault := rule.Pattern == "" // every queue rule inherits from the default rule
		mayCoverQueues := isDefault || p.For(rule.Pattern).AllowsQueue()
		if rule.IsQueue() || !mayCoverQueues {
			continue
		}
		field, age := "default-max-age", rule.Defaults.MaxAgeMS
		if age == 0 {
			// A cap on max-age also expires jobs, because a queue's max-age is otherwise unlimited, and so is lowered to the cap.
			field, age = "max-age", rule.Caps.MaxAgeMS
		}
		if model.Bound(age) != 0 {
			warnings = append(warnings, fmt.Sprintf("%s: %s %s also applies to queues, including those created later, and expires their "+
				"waiting jobs; if it is meant only for subscriptions, set it in a rule with type: topic",
				cmp.Or(rule.Pattern, "default"), field, model.Millis.Format(age)))
		}
	}
	return warnings
}

// chainWarnings warns if a dead-letter queue matches a rule that has a dead-letter address of its own. The author probably
// expects a chain of queues, as in RabbitMQ, but a dead letter is never dead-lettered again. The policy must be prepared.
func chainWarnings(p *model.Policy) (warnings []string) {
	for _, queue := range p.DeadLetterAddresses() {
		rule := p.For(strings.Replace(queue, model.UserVariable, "#", 1))
		next := rule.DeadLetterAddress
		// Do not warn if the address is unset, is the default rule's, or is this queue itself. None of these suggests that a
		// chain was intended.
		if slices.Contains([]string{"", model.NoDeadLetterAddress, p.Default.DeadLetterAddress, queue}, next) {
			continue
		}
		warnings = append(warnings, fmt.Sprintf("%s: dead-letter-address %q has no effect on %q, because that is a dead-letter queue, "+
			"and drops the messages that fail or expire in it; to retry messages after a delay, set default-redelivery-delay instead",
			rule.Pattern, next, queue))
	}
	return warnings
}

// dedupWarnings warns about the deduplication windows of a policy that do not fit into this node's memory.
func (a *Admin) dedupWarnings(p *model.Policy) (warnings []string) {
	for _, rule := range append([]model.Rule{p.Default}, p.Rules...) {
		if m := a.cfg.Member; m != nil && rule.DedupMessages > m.MaxDedupMessages {
			warnings = append(warnings, fmt.Sprintf("%s: deduplicate-messages %d is lowered to %d; for more, raise the nodes' memory",
				cmp.Or(rule.Pattern, "default"), rule.DedupMessages, m.MaxDedupMessages))
		}
	}
	return warnings
}

// deadLetterWarnings warns about the dead-letter queues that several users would share. The check ignores which addresses each
// user may receive from.
func (a *Admin) deadLetterWarnings(p *model.Policy) (warnings []string) {
	if state := a.cfg.Guard.State(); state == nil || state.CountReceivers() < 2 {
		return nil
	}
	for _, to := range p.SharedDeadLetterAddresses() {
		warnings = append(warnings, fmt.Sprintf("dead-letter-address: %q is shared by all users of its sources, so one can push out or block "+
			"the dead letters of another; give each its own with %q and a queue rule for %q", to, to+"."+model.UserVariable, to+".#"))
	}
	return warnings
}

// declarationWarnings warns if a client has declared a queue with a limit that the current policy allows, but that a cap of the
// next policy forbids. The client notices nothing while the queue exists, but its declaration may be refused once the queue has
// to be created again. Each cap gets one warning, which names one of the affected queues.
func declarationWarnings(current, next *model.Policy, all []*pb.SubscriptionInfo) (warnings []string) {
	warned := map[string]bool{}
	for _, s := range all {
		if !s.HasQueueName() {
			continue
		}
		address, declared := model.QueueAddress(s.Name), rpc.Limits(s.ClientLimits)
		highest, _ := current.ResolveQueue(address, model.Limits{MaxMessages: model.Unlimited})
		if declared.MaxBytes != 0 && declared.MaxMessages >= highest.MaxMessages {
			// If a client declares only max-bytes, meta records the current cap as the queue's max-messages. Ignore that value,
			// because the client did not ask for it: under the next policy, meta would record the new cap, and not refuse.
			declared.MaxMessages = 0
		}
		_, before := current.ResolveQueue(address, declared)
		_, after := next.ResolveQueue(address, declared)
		for _, refusal := range after {
			key := refusal.Limit + refusal.Reason
			wasRefused := slices.ContainsFunc(before, func(old model.Adjustment) bool { return old.Limit == refusal.Limit })
			if !warned[key] && !wasRefused {
				warned[key] = true
				warnings = append(warnings, fmt.Sprintf("clients may be unable to declare queues such as %q again once those expire or are "+
					"deleted, because %s; change the clients' arguments, or allow them", s.Name, refusal))
			}
		}
	}
	return warnings
}

// protectsExchange reports whether a rule gives the queues that are bound to an exchange the overflow mode reject.
func protectsExchange(rule *model.Rule) bool {
	return rule.Defaults.Overflow == model.OverflowReject && strings.HasPrefix(rule.Pattern, model.ExchangePrefix)
}

// narrowerRuleWarnings warns about the rules that implicitly turn off the overflow mode reject for some keys of an exchange. A
// rule inherits only from the policy's default. For example, if a rule for "exchanges/jobs/eu.*" sets only max-deliveries, the
// matching queues drop jobs, although the rule for "exchanges/jobs/#" has default-overflow: reject.
func narrowerRuleWarnings(policy *model.Policy) (warnings []string) {
	protecting := slices.DeleteFunc(slices.Clone(policy.Rules), func(r model.Rule) bool { return !protectsExchange(&r) })
	for _, rule := range policy.Rules {
		if rule.Defaults.Overflow != model.OverflowUnset || policy.Default.Defaults.Overflow == model.OverflowReject {
			continue
		}
		if i := slices.IndexFunc(protecting, func(wider model.Rule) bool { return model.Match(wider.Pattern, rule.Pattern) }); i >= 0 {
			warnings = append(warnings, fmt.Sprintf("%s: this rule does not inherit default-overflow: reject from %q, so its queues "+
				"drop messages when they are full; set default-overflow in this rule too", rule.Pattern, protecting[i].Pattern))
		}
	}
	return warnings
}

// unprotectedQueueWarnings warns about the bound queues that would drop messages despite a rule with default-overflow: reject,
// because the rule does not cover all of the queue's bindings. There is one warning for each such rule. The policy must be
// prepared.
func unprotectedQueueWarnings(policy *model.Policy, all []*pb.SubscriptionInfo) (warnings []string) {
	var dropping []*pb.SubscriptionInfo
	for _, s := range all {
		hasBindings := s.Bound && !model.IsUnbound(s.Address) && s.State != meta.Removing.String()
		if hasBindings && rpc.Limits(s.RequestedLimits).Overflow == model.OverflowUnset {
			if meta.ResolveAt(policy, s, s.Address, rpc.Limits(s.OperatorLimits)).Enforced().Overflow != model.OverflowReject {
				dropping = append(dropping, s)
			}
		}
	}
	for _, rule := range policy.Rules {
		if !protectsExchange(&rule) {
			continue
		}
		getsProtectedMessages := func(binding string) bool {
			// If the binding falls under a narrower rule that does not use reject, the operator may have meant that rule as an
			// exception, so do not count the binding. narrowerRuleWarnings warns if the narrower rule just omits
			// default-overflow.
			own := policy.For(binding)
			isExempt := model.Match(rule.Pattern, own.Pattern) && own.Defaults.Overflow != model.OverflowReject
			return model.Overlap(rule.Pattern, binding) && !isExempt
		}
		var names []string
		for _, s := range dropping {
			if model.AnyElement(s.Address, getsProtectedMessages) {
				names = append(names, s.Name)
			}
		}
		if len(names) > 0 {
			warnings = append(warnings, fmt.Sprintf("%s: default-overflow: reject does not apply to %d of the bound queues, such as %q, "+
				"because they also get messages of other addresses; give those the same default-overflow, or use separate queues",
				rule.Pattern, len(names), slices.Min(names)))
		}
	}
	return warnings
}

// deadLetterChange reports where the pending dead letters of s go under the next policy. c.Messages is 0 if no dead letters are
// pending, or if the destination stays the same.
func deadLetterChange(s *pb.SubscriptionInfo, current, next *model.Policy) (c admin.DeadLetterChange) {
	if s.Stats == nil {
		return c
	}
	owner, address := s.RuleKey()
	for _, expired := range []bool{false, true} {
		from := model.DeadLetterQueue(current.DeadLetterAddressFor(address, expired), owner, address)
		to := model.DeadLetterQueue(next.DeadLetterAddressFor(address, expired), owner, address)
		if from == "" || from == to {
			continue
		}
		c = admin.DeadLetterChange{Name: s.Name, Owner: s.Owner, Address: s.Address, From: from, To: to, Expired: expired}
		for _, stall := range s.Stats.Stalls {
			if stall.Reason == rpc.StallDeadLetters {
				c.Messages = stall.Count
			}
		}
		break
	}
	return c
}

// limitsChanges lists the subscriptions whose limits would change under the given policy, and how many messages each subscription
// would drop at once.
func (a *Admin) limitsChanges(ctx context.Context, policy *model.Policy, all []*pb.SubscriptionInfo) []admin.LimitsChange {
	changes := []admin.LimitsChange{}
	toCount := map[uint32][]dropQuery{} // by shard
	for i, limits := range meta.PreviewLimits(policy, all) {
		s := all[i]
		current := rpc.Limits(s.Limits)
		onlyIfEmpty := s.Bound && meta.ExpiresOnlyIfEmpty(policy, s.Name, rpc.Limits(s.RequestedLimits), limits)
		// A bound queue (a queue that is bound to an exchange) that gets expires-after from the default rule expires only when
		// empty. If the same value moves to the queue's own rule, no limit changes, but the queue can expire with messages, so
		// report that too.
		startsDeletingMessages := s.ExpiresOnlyIfEmpty && !onlyIfEmpty
		isUnchanged := limits == current && !startsDeletingMessages
		if isUnchanged || s.State == meta.Removing.String() {
			continue
		}
		c := admin.LimitsChange{Name: s.Name, Owner: s.Owner, Address: s.Address, Limits: diffLimits(&current, &limits)}
		c.Lowers = current.LoweredBy(limits)
		mayBeExemptFromExpiry := s.Stats == nil || s.Stats.HasMessages() || rpc.IsPaused(s.Stats)
		// If the subscription has had no subscriber for longer than the new expires-after, it is removed and loses its whole
		// backlog. Otherwise, if the new limits may drop messages, ask the shard to count them.
		if c.Expires = expiresUnder(s, limits, mayBeExemptFromExpiry && onlyIfEmpty); c.Expires && s.Stats != nil {
			c.Drops = s.Stats.Messages
		} else if !c.Expires && mayDrop(s, limits) {
			toCount[s.Shard] = append(toCount[s.Shard], dropQuery{len(changes), s.Id, limits})
		}
		changes = append(changes, c)
	}
	ctx, cancel := context.WithTimeout(ctx, previewTimeout)
	defer cancel()
	var wg sync.WaitGroup
	for shard, queries := range toCount {
		wg.Go(func() { a.countDrops(ctx, shard, queries, changes) })
	}
	wg.Wait()
	return changes
}

func diffLimits(before, after *model.Limits) (changes []admin.FieldChange) {
	for _, f := range model.LimitFields() {
		if from, to := f.Get(before), f.Get(after); from != to {
			changes = append(changes, admin.FieldChange{Name: f.Name, From: from, To: to})
		}
	}
	if before.Overflow != after.Overflow {
		changes = append(changes, admin.FieldChange{Name: "overflow", From: before.Overflow.Format(), To: after.Overflow.Format()})
	}
	return changes
}

// mayDrop reports whether the limits l could immediately drop messages from a subscription. Only the shard knows how many.
func mayDrop(i *pb.SubscriptionInfo, l model.Limits) bool {
	s := i.Stats
	return s == nil || s.Messages > l.MaxMessages || s.Bytes > l.MaxBytes || s.OldestAgeMs > l.MaxAgeMS ||
		(s.Messages > 0 && l.MaxDeliveries < rpc.Limits(i.Limits).MaxDeliveries)
}

// dropQuery asks what new limits would drop from one subscription.
type dropQuery struct {
	change int // index of the LimitsChange that receives the result
	sub    uint64
	limits model.Limits
}

// countDrops sends queries to a shard in batches, and stores the results or the error in changes. The shard may answer
// only a prefix of a batch.
func (a *Admin) countDrops(ctx context.Context, shard uint32, queries []dropQuery, changes []admin.LimitsChange) {
	for len(queries) > 0 {
		req := new(pb.DryRunLimitsRequest)
		for _, q := range queries[:min(len(queries), previewBatch)] {
			req.Limits = append(req.Limits, &pb.CursorLimits{Sub: q.sub, Limits: q.limits.Encode()})
		}
		resp, err := rpc.Call[*pb.DryRunLimitsResponse](ctx, a.cfg.Leaders, shard, req)
		if err == nil && (len(resp.Results) == 0 || len(resp.Results) > len(req.Limits)) {
			err = fmt.Errorf("shard %d returned %d results for %d subscriptions", shard, len(resp.Results), len(req.Limits))
		}
		if err != nil {
			for _, q := range queries {
				changes[q.change].Error = err.Error()
			}
			return
		}
		for i, result := range resp.Results {
			changes[queries[i].change].Drops = result.Messages
		}
		queries = queries[len(resp.Results):]
	}
}

// Usage reports each user's usage of the caps in the policy.
func (a *Admin) Usage(ctx context.Context) (_ []admin.Usage, err error) {
	defer a.translate(ctx, &err)
	policy, err := a.Policy(ctx)
	if err != nil {
		return nil, err
	}
	all, err := a.listAll(ctx, &pb.ListSubscriptionsRequest{AnyOwner: true})
	if err != nil {
		return nil, err
	}
	users := []admin.Usage{}
	for _, u := range meta.UsageOf(&policy.Policy, all) {
		user := admin.Usage{Name: u.Name, Subscriptions: u.Subscriptions, MaxBytes: int64(min(u.MaxBytes, math.MaxInt64))}
		if u.MaxBytes == model.Unlimited {
			user.MaxBytes = -1
		}
		user.Caps = admin.Caps{MaxSubscriptions: int64(model.Bound(u.Caps.MaxSubscriptions)), MaxBytes: int64(model.Bound(u.Caps.MaxBytes))}
		users = append(users, user)
	}
	return users, nil
}

// Explain reports the effective policy of an address. If this node is partitioned from meta, Explain uses the node's cached copy
// of the policy, because that copy is in force on this node.
func (a *Admin) Explain(ctx context.Context, req admin.ExplainRequest) (e admin.Explanation, err error) {
	defer a.translate(ctx, &err)
	address := amqp.CanonicalAddress(req.Address)
	if address == "" {
		return e, invalidf("address is required")
	}
	if model.IsList(address) {
		return e, invalidf("address: %.200q is a list; explain one of its addresses at a time, or %.200q if it names a queue",
			address, model.QueueAddress(address))
	}
	cached, staleSince, err := a.nodes.CachedPolicy()
	if err != nil {
		return e, err
	}
	if cached != nil {
		e = explain(cached, address)
		e.StaleSince = staleSince
		return e, nil
	}
	current, slots, err := a.policyAndSlots(ctx)
	if err != nil {
		return e, err
	}
	e = explain(&current.Policy, address)
	e.Version, e.Shard = current.Version, slots.Shard(e.Namespace)
	return e, nil
}

// explain reports the settings that apply to an address, and where each value comes from.
func explain(p *model.Policy, address string) admin.Explanation {
	effective := p.For(address)
	e := admin.Explanation{Address: address, Rule: effective.Pattern, Namespace: p.Namespace(address)}
	var written model.Rule // the matching rule, without inherited values
	var depth uint64
	var retaining model.Rule
	for _, r := range p.Rules {
		switch {
		case r.Pattern == effective.Pattern:
			written = r
		case model.Match(r.Pattern, address):
			e.Shadowed = append(e.Shadowed, r.Pattern)
		default:
			continue
		}
		if r.NamespaceDepth != 0 {
			depth = r.NamespaceDepth
			e.NamespaceRule = r.Pattern
		}
		// Report the most specific of the matching rules that retain messages for replay.
		if r.Retains() && (retaining.Pattern == "" || model.Match(retaining.Pattern, r.Pattern)) {
			retaining = r
		}
	}
	// The namespace depth and the retention for replay apply even if they come from a shadowed rule (one that matches the
	// address, but loses to the effective rule).
	written.NamespaceDepth = depth
	written.RetainAgeMS = retaining.RetainAgeMS
	written.RetainBytes = retaining.RetainBytes
	builtin := p.BuiltinRule()
	if effective.IsQueue() {
		builtin = p.BuiltinQueueRule(address)
	}
	switch (store.PolicyView{Policy: p}).Unrouted(address) {
	case store.UnroutedRelease:
		builtin.Unrouted = model.UnroutedRelease
	case store.UnroutedRejectDurable:
		builtin.Unrouted = "reject if durable"
	}
	builtin.Caps = builtin.Caps.RaisedTo(effective.Defaults.Or(p.Default.Defaults))
	// The built-in redelivery delays depend on max-deliveries, so take them from the address's resolved limits.
	limits, _ := p.Resolve(address, model.Limits{})
	builtin.Defaults.RedeliveryDelayMS = limits.RedeliveryDelayMS
	builtin.Defaults.MaxRedeliveryDelayMS = limits.MaxRedeliveryDelayMS
	// The first field is the pattern, which is not a setting.
	for _, f := range model.Fields()[1:] {
		field := admin.ExplainedField{Name: f.Name, Value: f.Get(&written), Source: "rule"}
		if field.Value == "" && !f.RuleOnly {
			field.Value = f.Get(&p.Default)
			field.Source = "default"
		}
		if field.Value == "" {
			field.Value = cmp.Or(f.Get(&builtin), f.Unset)
			field.Source = "built in"
		}
		// A broker rule that sends the address's messages directly to the broker, without storing them, makes the address
		// balanced. So show the broker rule as the source of the type and the distribution. The exception is a distribution of
		// closest, which the broker rule leaves unchanged.
		if p.Brokered(address) != "" && (f.Name == "type" || f.Name == "distribution") && field.Value != string(model.Closest) {
			field.Value = cmp.Or(f.Get(effective), f.Unset)
			field.Source = "broker rule"
		}
		// A dead letter is never dead-lettered again, whatever settings the dead-letter queue inherits.
		if strings.HasPrefix(f.Name, "dead-letter-") && p.IsDeadLetterAddress(address) {
			field.Value = f.Unset
			field.Source = "dead-letter queue"
		}
		if f.Name == "retain-bytes" && retaining.Pattern != "" && retaining.RetainBytes == 0 {
			field.Value = model.Bytes.FormatLimit(p.Retention(&retaining).MaxBytes)
		}
		e.Fields = append(e.Fields, field)
	}
	if !effective.Distribution.Anycast() {
		e.Limits = new(limits.Bounds())
	}
	if effective.IsQueue() {
		e.QueueLimits = new(meta.ResolveQueue(p, address).Bounds())
	}
	return e
}
