package operations

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/meta"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// This file plans the changes to the policy when a manifest (the desired state of the cluster) is applied; see the type plan. The
// policy consists of address rules (settings for the addresses that match a pattern), caps (quotas for users) and broker rules,
// which move messages to or from an external broker. If a change destroys something, its Change.Loss describes that, so that the
// operator can be asked to confirm.

// maxConflicts bounds the conflicts between patterns that a plan reports.
const maxConflicts = 20

// planPolicy replaces the parts of the policy that the manifest contains, and asks meta to validate the result.
func (p *plan) planPolicy(ctx context.Context) error {
	first := len(p.changes)
	wanted := &p.manifest.Policy
	current := &p.current.Policy
	p.policy = new(*current)
	if p.has(admin.SectionDefault) {
		p.policy.Default = wanted.Default
		p.record("policy", admin.SectionDefault, ruleEntries(&current.Default), ruleEntries(&wanted.Default))
	}
	if p.has(admin.SectionPolicies) {
		p.planAddressRules()
	}
	if p.has(admin.SectionDefaultUser) {
		p.policy.DefaultUser = wanted.DefaultUser
		p.record("policy", admin.SectionDefaultUser, capsEntries(&current.DefaultUser), capsEntries(&wanted.DefaultUser))
	}
	if p.has(admin.SectionUsers) {
		p.planCaps()
	}
	whole := wholeSection(admin.SectionPolicies)
	keepsFeeds := p.check(whole, keepBrokerRules(current, p.policy))
	if !p.changesPolicy() || !p.checkAddressRules() || !keepsFeeds {
		return nil
	}
	encoded := p.policy.Encode()
	base := cmp.Or(wanted.Version, p.current.Version)
	_, err := callMeta[*pb.PolicyResponse](ctx, p.a, &pb.SetPolicyRequest{Policy: encoded, Base: base, DryRun: true})
	if err != nil && !isPolicyAtFault(err) {
		return err
	}
	p.check(whole, err)
	p.confirmLostDeadLetters(p.changes[first:])
	p.schedule(stagePolicy, p.changes[first:], func(ctx context.Context) error {
		resp, err := callMeta[*pb.PolicyResponse](ctx, p.a, &pb.SetPolicyRequest{Policy: encoded, Base: base, EditId: newEditID()})
		if err == nil {
			p.result.Effect.Version = resp.Version
		}
		return err
	})
	return nil
}

// confirmLostDeadLetters asks for confirmation if a backlog would lose its dead-letter queue. That can happen if the manifest
// merely omits one address rule, because the rules are replaced as a whole. The warning goes into the Loss of the first change
// whose action is not ActionUnchanged.
func (p *plan) confirmLostDeadLetters(changes []*admin.Change) {
	before := p.current.Policy
	before.Prepare()
	after := *p.policy
	after.Prepare()
	var names []string
	for _, s := range p.subs {
		_, address := s.RuleKey()
		loses := func(expired bool) bool {
			return before.DeadLetterAddressFor(address, expired) != "" && after.DeadLetterAddressFor(address, expired) == ""
		}
		if loses(false) || loses(true) {
			names = append(names, s.Name)
		}
	}
	i := slices.IndexFunc(changes, func(c *admin.Change) bool { return c.Action != admin.ActionUnchanged })
	if len(names) == 0 || i < 0 {
		return
	}
	subject := slices.Min(names)
	if len(names) > 1 {
		subject += fmt.Sprintf(" and %d more", len(names)-1)
	}
	changes[i].Loss = fmt.Sprintf("drops the messages of %s that would have gone to a dead-letter queue", subject)
}

// isPolicyAtFault reports whether meta has refused a policy because of the content, rather than a version conflict or a stopped
// shard.
func isPolicyAtFault(err error) bool {
	refusal, refused := errors.AsType[*rpc.Error](err)
	return refused && !refusal.IsStopped() && !isRefusal(err, admin.ErrConflict)
}

func (p *plan) changesPolicy() bool { return len(model.Diff(&p.current.Policy, p.policy)) > 0 }

// ruleEntries returns a rule's fields, except the pattern. The result is never nil, because to plan.record nil means that the
// object does not exist.
func ruleEntries(r *model.Rule) []model.Entry {
	return slices.DeleteFunc(append([]model.Entry{}, r.Entries()...), func(e model.Entry) bool { return e.Field == "pattern" })
}

// capsEntries returns the caps that are set. As with ruleEntries, the result is never nil.
func capsEntries(c *model.UserCaps) []model.Entry { return append([]model.Entry{}, c.Entries()...) }

// planAddressRules replaces all address rules, and so deletes the unlisted rules even if ApplyRequest.Prune is not set. The rules
// depend on each other, and so count as a single object.
func (p *plan) planAddressRules() {
	before := map[string][]model.Entry{}
	for _, rule := range p.current.Rules {
		before[rule.Pattern] = ruleEntries(&rule)
	}
	p.policy.Rules = p.manifest.Policy.Rules
	listed := nameSet{}
	for i, rule := range p.policy.Rules {
		p.check(manifestLocation{admin.SectionPolicies, i}, listed.add(rule.Pattern))
		p.record("policy", rule.Pattern, before[rule.Pattern], ruleEntries(&rule))
	}
	for _, rule := range p.current.Rules {
		if !listed[rule.Pattern] {
			p.record("policy", rule.Pattern, before[rule.Pattern], nil)
		}
	}
}

// checkAddressRules records the problems of each rule and the conflicts between rules, and reports whether the address rules have
// no problems. The check is made here because meta's validation would report only the first problem.
func (p *plan) checkAddressRules() (ok bool) {
	for i, rule := range p.manifest.Policy.Rules {
		p.check(manifestLocation{admin.SectionPolicies, i}, (&model.Policy{Rules: []model.Rule{rule}}).Validate())
	}
	for _, conflict := range p.policy.Conflicts(maxConflicts) {
		i := slices.IndexFunc(p.manifest.Policy.Rules, func(r model.Rule) bool { return r.Pattern == conflict.Patterns[1] })
		p.check(manifestLocation{admin.SectionPolicies, i}, errors.New(conflict.String()))
	}
	return !slices.ContainsFunc(p.result.Problems, func(problem admin.Problem) bool { return problem.Section == admin.SectionPolicies })
}

// planCaps sets the caps of the listed users. Other users keep their caps, unless the request prunes.
func (p *plan) planCaps() {
	before := map[string][]model.Entry{}
	for _, user := range p.current.Users {
		before[user.Name] = capsEntries(&user.UserCaps)
	}
	p.policy.Users = slices.Clone(p.manifest.Policy.Users)
	withCaps := nameSet{}
	for _, user := range p.policy.Users {
		p.check(wholeSection(admin.SectionUsers), withCaps.add(user.Name))
		p.record("caps", user.Name, before[user.Name], capsEntries(&user.UserCaps))
	}
	for _, user := range p.current.Users {
		isListed := slices.ContainsFunc(p.manifest.Users, func(u admin.ManifestUser) bool { return u.Name == user.Name })
		switch {
		case withCaps[user.Name]:
		case isListed && user.UserCaps == (model.UserCaps{}):
			// The policy has an entry without caps for this user. Keep the entry and report no change, because a manifest cannot
			// distinguish such an entry from no entry.
			p.policy.Users = append(p.policy.Users, user)
		case isListed || p.req.Prune:
			p.record("caps", user.Name, before[user.Name], nil)
		default:
			p.policy.Users = append(p.policy.Users, user)
		}
	}
}

func brokerRuleEntries(r *model.BrokerRule) []model.Entry {
	return append([]model.Entry{
		textEntry("broker", r.Broker), textEntry("mode", string(r.Mode)), textEntry("address", r.Address),
		textEntry("subscription", r.Subscription), textEntry("owner", r.Owner),
		textEntry("broker-address", r.BrokerAddress), textEntry("broker-capability", r.BrokerCapability),
		textEntry("prefetch", strconv.Itoa(int(r.Prefetch))),
		boolEntry("discard-unmatched", r.DiscardUnmatched), boolEntry("disabled", r.Disabled),
		boolEntry("forward", r.Forward), textEntry("prefix", r.Prefix), textEntry("broker-subscription", r.BrokerSubscription),
	}, limitEntries(r.Limits)...)
}

// describesRule reports whether wanted, a broker rule from the manifest, equals the cluster's existing rule once the fields that
// the manifest may omit are filled in. A rule that a subscription feeds may omit the address and the owner, which are then taken
// from the existing rule. Disabled is ignored.
func describesRule(wanted, existing model.BrokerRule, broker *model.Broker) bool {
	wanted.Address = model.CanonicalList(wanted.Address)
	if wanted.Subscription != "" {
		wanted.Address = cmp.Or(wanted.Address, existing.Address)
		wanted.Owner = cmp.Or(wanted.Owner, existing.Owner)
	}
	wanted.SetDefaults(cmp.Or(broker, new(model.Broker)))
	wanted.Disabled = existing.Disabled
	return slices.Equal(brokerRuleEntries(&wanted), brokerRuleEntries(&existing))
}

// planBrokerRules plans the manifest's broker rules, and returns all broker rules that the cluster will have after the plan has
// run.
func (p *plan) planBrokerRules() []model.BrokerRule {
	first := len(p.changes)
	current := p.current.BrokerRules
	if len(p.manifest.BrokerRules) > model.MaxBrokerRules {
		p.check(wholeSection(admin.SectionBrokerRules), fmt.Errorf("at most %d broker rules are allowed", model.MaxBrokerRules))
		return current
	}
	// completeBrokerRule checks that a direct rule, which makes its address balanced (each message goes to one consumer), breaks
	// no queue or subscription. It skips those checks if the address is balanced already, and the old version of the same rule
	// may have made it so. Therefore give completeBrokerRule a copy of the policy without any broker rules.
	addressRules := *p.policy
	addressRules.BrokerRules = nil
	addressRules.Prepare()
	subs := slices.Concat(p.subs, p.added)

	var rules []model.BrokerRule
	listed := nameSet{}
	for i, wanted := range p.manifest.BrokerRules {
		at := manifestLocation{admin.SectionBrokerRules, i}
		if !p.check(at, listed.add(wanted.Name)) {
			continue
		}
		var rule, old model.BrokerRule
		var before []model.Entry
		if j, err := findBrokerRule(p.policy, wanted.Name); err == nil {
			old = current[j]
			before = brokerRuleEntries(withoutGeneratedName(old, p.access))
		}
		if before != nil && describesRule(wanted, old, p.access.Brokers[wanted.Broker]) {
			rule = old
			rule.Disabled = wanted.Disabled
		} else {
			var err error
			if rule, err = completeBrokerRule(&addressRules, p.access, subs, wanted); !p.check(at, err) {
				continue
			}
		}
		rules = append(rules, rule)
		c := p.record(admin.KindBrokerRule, rule.Name, before, brokerRuleEntries(withoutGeneratedName(rule, p.access)))
		p.check(at, checkPatternChange(&old, &rule))
		if c.Action == admin.ActionCreated && rule.Direct() && rule.Mode == model.BrokerOut {
			p.warnf("%s is not stored: publishers wait for the broker, and its other receivers compete with the broker", rule.Address)
		}
		if old.Forward && !hasSameBacklog(&old, &rule) {
			c.Loss = fmt.Sprintf("takes the broker rule %s off its backlog; %s", rule.Name, abandonedBacklog(&old))
		} else if lowered := old.Limits.LoweredBy(rule.Limits.Or(old.Limits)); old.Forward && lowered != "" {
			// A forwarding rule's backlog is at the sending side, which may be the remote cluster. So compare the limits that the
			// old and the new rule request, rather than the limits in force.
			c.Loss = fmt.Sprintf("lowers the limits that the broker rule %s requests for its backlog (%s)", rule.Name, lowered)
		}
		if old.Disabled && !rule.Disabled {
			// Ask for confirmation. Restoring a backup disables the rules, and enabling one in a test copy of a cluster would
			// consume the original cluster's messages.
			c.Loss = fmt.Sprintf("enables the disabled broker rule %s; a restored copy of a cluster must not do that", rule.Name)
		}
	}
	for _, rule := range current {
		switch {
		case listed[rule.Name]:
		case p.deletes(admin.SectionBrokerRules, admin.KindBrokerRule, rule.Name):
			c := p.record(admin.KindBrokerRule, rule.Name, brokerRuleEntries(&rule), nil)
			c.Loss = fmt.Sprintf("deletes the broker rule %s", rule.Name)
			if backlog := backlogLeftBy(&rule); backlog != "" {
				c.Loss += "; " + backlog
			}
		default:
			rules = append(rules, rule)
		}
	}
	p.scheduleBrokerRules(rules, p.changes[first:])
	return rules
}

// scheduleBrokerRules checks the rules against each other, and adds the step that commits the rules.
func (p *plan) scheduleBrokerRules(rules []model.BrokerRule, changes []*admin.Change) {
	next := *p.policy
	next.BrokerRules = rules
	next.Prepare()
	// If p.policy itself is invalid, planPolicy has already reported the error.
	if len(changes) > 0 && meta.CheckPolicy(p.policy) == nil {
		p.check(wholeSection(admin.SectionBrokerRules), meta.CheckPolicy(&next))
	}
	if len(changes) > 0 && len(p.result.Problems) == 0 {
		// Check now that the queues that are bound to an exchange are compatible with the new rules. Meta would find a conflict
		// only when the rules are committed, after the earlier stages of the plan have changed the cluster.
		for _, s := range p.subs {
			if s.Bound && s.State != meta.Removing.String() {
				p.check(wholeSection(admin.SectionBrokerRules), meta.CheckBoundQueue(&next, s.Name, s.Address))
			}
		}
	}
	for _, c := range changes {
		i, err := findBrokerRule(p.policy, c.Name)
		if err != nil {
			continue // a new rule
		}
		old := &p.policy.BrokerRules[i]
		if old.Direct() && !keepsUnrouted(&next, old.Address) && !next.For(old.Address).IsQueue() {
			c.Loss = cmp.Or(c.Loss, "changes the broker rule "+old.Name)
			c.Loss += fmt.Sprintf("; this makes %s a topic, which discards messages that have no subscriber", old.Address)
		}
	}
	p.schedule(stageBrokerRules, changes, func(ctx context.Context) error {
		_, err := editBrokerRules(ctx, p.a, false, func(policy *model.Policy) (struct{}, error) {
			if !slices.Equal(policy.BrokerRules, p.current.BrokerRules) {
				return struct{}{}, admin.Errorf(admin.ErrConflict, "another request has changed the broker rules meanwhile")
			}
			policy.BrokerRules = rules
			return struct{}{}, nil
		})
		return err
	})
}
