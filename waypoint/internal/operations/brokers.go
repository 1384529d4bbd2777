package operations

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"maps"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/meta"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// This file manages external brokers and broker rules. A broker rule moves messages between a Posthouse address and an address at
// a broker, and a bridge is the component that runs a rule. In a forwarding rule, the broker is another Posthouse cluster.
//
// A backlog (a queue or a subscription) "feeds" a rule that sends the backlog's messages to a broker. A rule "fills" the backlogs
// that store what the rule brings in.
//
// Brokers are stored together with the users (auth.State), because only the cluster's members may know a broker's credentials.
// Broker rules are stored in the policy, because a rule changes how every router treats an address.

func brokerView(name string, b *model.Broker) admin.Broker {
	return admin.Broker{
		Name: name, URLs: b.URLs, Site: b.Site, Hostname: b.Hostname, User: b.User, HasCA: b.CA != "", HasCertificate: b.Certificate != "",
	}
}

// KnownBrokers returns the brokers and rules that this member knows, without the state of the bridges. No other node is
// contacted.
func KnownBrokers(guard *auth.Guard, rules BrokerRules) admin.BrokerList {
	list := admin.BrokerList{Brokers: []admin.Broker{}, Rules: []admin.BrokerRuleStatus{}}
	brokers := cmp.Or(guard.State(), auth.NewState()).Brokers
	for _, name := range slices.Sorted(maps.Keys(brokers)) {
		list.Brokers = append(list.Brokers, brokerView(name, brokers[name]))
	}
	rules(func(rule *model.BrokerRule, _ uint32) {
		list.Rules = append(list.Rules, admin.BrokerRuleStatus{BrokerRule: *rule})
	})
	slices.SortFunc(list.Rules, func(a, b admin.BrokerRuleStatus) int { return cmp.Compare(a.Name, b.Name) })
	return list
}

func (a *Admin) newBroker() *model.Broker {
	return &model.Broker{ID: rand.Text()[:16], Site: defaultSite(a.cfg.Guard.Members().Names)}
}

// checkBrokerChange returns an error if b is invalid, or if changing the broker's site or login from that of old to that of b
// could make a rule lose its backlog.
func checkBrokerChange(name string, old, b *model.Broker, rules []model.BrokerRule) error {
	if err := checkSiteChange(rules, name, old, b.Site); err != nil {
		return err
	}
	if err := b.Check(name); err != nil {
		return err
	}
	return checkLoginChange(rules, name, loginOf(old), loginOf(b))
}

// editBrokerRules applies edit to the policy, commits the policy unless dryRun is set, and returns edit's result. If a concurrent
// change commits first, editBrokerRules starts over.
func editBrokerRules[T any](ctx context.Context, a *Admin, dryRun bool, edit func(*model.Policy) (T, error)) (result T, err error) {
	defer a.translate(ctx, &err)
	for {
		current, err := a.Policy(ctx)
		if err != nil {
			return result, err
		}
		if result, err = edit(&current.Policy); err != nil {
			return result, err
		}
		set := &pb.SetPolicyRequest{Policy: current.Policy.Encode(), Base: current.Version, DryRun: dryRun, EditId: newEditID()}
		_, err = callMeta[*pb.PolicyResponse](ctx, a, set)
		if !isRefusal(err, admin.ErrConflict) {
			return result, err
		}
	}
}

// UpdateBrokerRule disables or enables a rule.
func (a *Admin) UpdateBrokerRule(ctx context.Context, req admin.UpdateBrokerRuleRequest) (admin.BrokerRuleChange, error) {
	if req.Disabled == nil {
		return admin.BrokerRuleChange{}, invalidf("disabled is required; set it to true or false")
	}
	return editBrokerRules(ctx, a, req.DryRun, func(p *model.Policy) (change admin.BrokerRuleChange, err error) {
		i, err := findBrokerRule(p, req.Name)
		if err != nil {
			return change, err
		}
		p.BrokerRules[i].Disabled = *req.Disabled
		change = admin.BrokerRuleChange{BrokerRule: p.BrokerRules[i], DryRun: req.DryRun}
		if !takesMessages(&change.BrokerRule) {
			// A disabled or outbound rule brings in no messages, so it cannot make a backlog drop any. Returning here also means
			// that disabling a rule never has to wait for the list of all subscriptions (listAll).
			return change, nil
		}
		subs, err := a.listAll(ctx, &pb.ListSubscriptionsRequest{AnyOwner: true})
		addRisks(p, subs, &change)
		return change, err
	})
}

// findBrokerRule returns the index of a rule in p.BrokerRules.
func findBrokerRule(p *model.Policy, name string) (int, error) {
	i := slices.IndexFunc(p.BrokerRules, func(r model.BrokerRule) bool { return r.Name == name })
	if i < 0 {
		return 0, admin.Errorf(admin.ErrNotFound, "broker rule %.200q not found; see `posthouse broker ls`", name)
	}
	return i, nil
}

// completeBrokerRule fills in a new rule's defaults and the queue or subscription that feeds the rule. It checks the rule against
// the known brokers (state) and the subscriptions (subs).
func completeBrokerRule(p *model.Policy, state *auth.State, subs []*pb.SubscriptionInfo, rule model.BrokerRule) (model.BrokerRule, error) {
	if err := amqp.CheckPlainAddress(rule.Address); err != nil {
		return rule, invalidf("address: %v", err)
	}
	rule.Address = model.CanonicalList(rule.Address)
	// The cluster sets these three fields, so the values in the request are ignored.
	rule.Selector = ""
	rule.Shared = false
	rule.Queue = false
	if state.Brokers[rule.Broker] == nil {
		return rule, invalidf("%v", errMissing("broker", rule.Broker))
	}
	if rule.Forward && state.Brokers[rule.Broker].Site == "" {
		return rule, invalidf("site: this cluster has no name at the hub %q; choose one that no other site has, and set it "+
			"as the broker's `site` in the manifest", rule.Broker)
	}
	if rule.Subscription != "" && rule.Mode == model.BrokerOut {
		if err := resolveFeed(subs, &rule); err != nil {
			return rule, err
		}
	}
	rule.SetDefaults(state.Brokers[rule.Broker])
	if err := rule.Check(); err != nil {
		return rule, invalidf("%v", err)
	}
	// A direct rule sends published messages to the broker without storing them, and makes its address balanced: each message
	// goes to one consumer. The checks below keep that change from breaking an existing queue or topic. They are unnecessary if
	// the address already gives each message to one consumer (anycast).
	if !rule.Direct() || p.For(rule.Address).Distribution.Anycast() {
		return rule, nil
	}

	// If the address is a queue, an out rule takes its messages from that queue, and any other mode is refused. If the address is
	// not a queue, it becomes balanced and stores nothing, so refuse the rule if a durable subscription would stop getting
	// messages, or if the policy makes the address a topic.
	queue := p.For(rule.Address).IsQueue()
	var subscriber *pb.SubscriptionInfo
	for _, s := range subs {
		if s.State == meta.Removing.String() || !model.Subscribes(s.Address, rule.Address) {
			continue
		}
		if s.Queue {
			queue = true
		} else {
			subscriber = s
		}
	}
	var err error
	switch {
	case queue && rule.Mode == model.BrokerOut:
		rule.Queue = true
	case queue:
		err = admin.Errorf(admin.ErrConflict, "%q is a queue in Posthouse, so a broker cannot be its waypoint; "+
			"use the mode out or in, or another address", rule.Address)
	case subscriber != nil:
		err = admin.Errorf(admin.ErrConflict, "the rule would give each message of %q to one consumer, and the durable "+
			"subscription %q would get none; feed an out rule from a subscription instead", rule.Address, subscriber.Name)
	case !p.For(rule.Address).AllowsQueue():
		err = admin.Errorf(admin.ErrConflict, "the rule would give each message of %q to one consumer, but the policy makes it a "+
			"topic; feed an out rule from a subscription instead, or change the policy", rule.Address)
	}
	return rule, err
}

// backlog is a queue or a subscription that a broker rule fills.
type backlog struct {
	name, owner string
	limits      model.Limits // as enforced
	address     string       // an address or a pattern
}

// takesMessages reports whether a rule moves a broker's backlog into Posthouse.
func takesMessages(rule *model.BrokerRule) bool { return rule.Mode == model.BrokerIn && !rule.Disabled }

// backlogsOf lists the backlogs that a rule fills.
func backlogsOf(p *model.Policy, subs []*pb.SubscriptionInfo, rule *model.BrokerRule) (all []backlog) {
	hasQueue := false
	for _, s := range subs {
		if s.State != meta.Removing.String() && rule.Fills(s.Address) && !model.IsReaderName(s.Name) {
			sendsBack := func(other model.BrokerRule) bool { return other.IsFedBy(s.Owner, s.Name) && other.Reverses(rule) }
			if rule.Forward && slices.ContainsFunc(p.BrokerRules, sendsBack) {
				// This subscription feeds the rule for the opposite direction, and so skips the messages that this rule brings
				// in.
				continue
			}
			hasQueue = hasQueue || s.Queue
			all = append(all, backlog{s.Name, s.Owner, rpc.Limits(s.Limits).Enforced(), s.Address})
		}
	}
	if !hasQueue && !model.IsPattern(rule.Address) && p.For(rule.Address).IsQueue() { // the first message creates the queue
		all = append(all, backlog{rule.Address, model.QueueOwner, meta.ResolveQueue(p, rule.Address).Enforced(), rule.Address})
	}
	return all
}

// backlogsAtRisk returns those of a rule's backlogs that the rule can cause to drop messages. A rule is throttled only while
// every backlog that would get the message is full (leader/ingest/broker.go). So a lone backlog drops nothing, but a full backlog
// overflows if another backlog with room gets the same messages.
func backlogsAtRisk(all []backlog) (atRisk []admin.BacklogAtRisk) {
	// The backlogs of one rule do not necessarily get the same messages, because a forwarding rule can fill backlogs that have no
	// address in common. So compare the addresses to find out which backlogs overlap.
	perAddress := map[string]int{}
	var patterns []string
	for _, b := range all {
		if perAddress[b.address]++; perAddress[b.address] == 1 && model.IsPattern(b.address) {
			patterns = append(patterns, b.address)
		}
	}
	addresses := slices.Collect(maps.Keys(perAddress))
	for _, b := range all {
		hasSizeLimit := b.limits.MaxMessages != 0 || b.limits.MaxBytes != 0
		candidates := patterns // two plain addresses never overlap
		if model.IsPattern(b.address) {
			candidates = addresses
		}
		overlaps := func(other string) bool { return other != b.address && model.Overlap(other, b.address) }
		sharesAddress := perAddress[b.address] > 1 || slices.ContainsFunc(candidates, overlaps)
		if sharesAddress && hasSizeLimit && b.limits.Overflow != model.OverflowReject {
			atRisk = append(atRisk, admin.BacklogAtRisk{Name: b.name, Owner: b.owner, Overflow: b.limits.Overflow.String()})
		}
	}
	return atRisk
}

// addRisks sets change.MayDrop to the backlogs that the rule puts at risk. If the rule fills no backlog, and only a history (the
// messages that the policy retains for replay) would store the rule's messages, addRisks sets change.OnlyHistory.
func addRisks(p *model.Policy, subs []*pb.SubscriptionInfo, change *admin.BrokerRuleChange) {
	if !takesMessages(&change.BrokerRule) {
		return
	}
	all := backlogsOf(p, subs, &change.BrokerRule)
	change.MayDrop = backlogsAtRisk(all)
	if len(all) > 0 || change.DiscardUnmatched {
		return
	}
	for i := range p.Rules {
		if p.Rules[i].Retains() && change.Fills(p.Rules[i].Pattern) {
			change.OnlyHistory = p.Rules[i].Pattern
		}
	}
}

// rulesPutAtRiskBy previews adding a backlog at an address or pattern. It lists the broker rules that could then make a backlog
// drop messages.
func (a *Admin) rulesPutAtRiskBy(ctx context.Context, p *model.Policy, address string, added backlog) ([]admin.BrokerRuleChange, error) {
	changes := []admin.BrokerRuleChange{}
	added.address = address
	for _, rule := range p.BrokerRules {
		if !takesMessages(&rule) || !rule.Fills(address) {
			continue
		}
		subs, err := a.listAll(ctx, &pb.ListSubscriptionsRequest{AnyOwner: true})
		if err != nil {
			return nil, err
		}
		all := backlogsOf(p, subs, &rule)
		exists := slices.ContainsFunc(all, func(b backlog) bool { return b.name == added.name && b.owner == added.owner })
		// The new backlog affects only the backlogs whose addresses overlap address.
		all = slices.DeleteFunc(all, func(b backlog) bool { return !model.Overlap(b.address, address) })
		if atRisk := backlogsAtRisk(append(all, added)); !exists && len(atRisk) > 0 {
			changes = append(changes, admin.BrokerRuleChange{BrokerRule: rule, DryRun: true, MayDrop: atRisk})
		}
	}
	return changes, nil
}

// brokerProblems holds the broker rules that currently do not move messages.
type brokerProblems []admin.BrokerRuleStatus

// brokerProblems asks the nodes for the state of the rules, and returns all rules that have a problem. It returns nil without
// asking if the function relevant is false for every rule, or if this node is not a member.
func (a *Admin) brokerProblems(ctx context.Context, relevant func(*model.BrokerRule) bool) brokerProblems {
	found := false
	if a.cfg.BrokerRules != nil {
		a.cfg.BrokerRules(func(rule *model.BrokerRule, _ uint32) { found = found || relevant(rule) })
	}
	if !found {
		return nil
	}
	list, _ := a.nodes.Brokers(ctx) // Ignore an error, because the rules' problems only add detail to the caller's result.
	return slices.DeleteFunc(list.Rules, func(r admin.BrokerRuleStatus) bool { return r.Problem() == "" })
}

// usesBacklog reports whether a rule consumes from a queue or subscription, or brings in messages that may fill one. A problem
// with such a rule can explain why a subscription delivers nothing (see blocksDelivery).
func usesBacklog(rule *model.BrokerRule) bool { return rule.Stored() || rule.Mode == model.BrokerIn }

// blocksDelivery reports whether a problem with rule would explain why s delivers no messages: either the rule consumes from s,
// or s is empty and the rule should be filling it.
func blocksDelivery(rule *model.BrokerRule, s *admin.Subscription) bool {
	return rule.IsFedBy(s.Owner, s.Name) || (s.Messages == 0 && rule.Fills(s.Address))
}

// explain adds the rules that block s to s.BlockedReasons. The rules go before reasons such as no-consumer and empty, which are
// only symptoms.
func (problems brokerProblems) explain(s *admin.Subscription) {
	for i := range problems {
		if rule := &problems[i]; s.Error == "" && s.Deleted == nil && blocksDelivery(&rule.BrokerRule, s) {
			reason := admin.BlockedReason{Reason: admin.ReasonBroker, Text: rule.Problem(), Command: "posthouse broker ls"}
			if rule.Disabled {
				reason.Command = "posthouse broker rule enable " + rule.Name
			}
			s.BlockedReasons = insertRootCause(s.BlockedReasons, reason)
		}
	}
}

// explainBrokers adds the broker rules that block s to s.BlockedReasons.
func (a *Admin) explainBrokers(ctx context.Context, s *admin.Subscription) {
	a.brokerProblems(ctx, func(rule *model.BrokerRule) bool { return blocksDelivery(rule, s) }).explain(s)
}

// checkFeedsNoRule returns an error if s feeds a broker rule, because the rule would recreate s after a deletion.
func (a *Admin) checkFeedsNoRule(ctx context.Context, s *admin.Subscription) error {
	policy, err := a.Policy(ctx)
	for _, r := range policy.BrokerRules {
		if r.IsFedBy(s.Owner, s.Name) {
			return admin.Errorf(admin.ErrConflict, "%q feeds the broker rule %q; run `posthouse delete broker-rule %[2]s` first",
				s.Name, r.Name)
		}
	}
	return err
}

// keepBrokerRules copies the current policy's broker rules to the next policy. It fails if a queue that feeds a rule would become
// a topic, because the rule would not get the topic's messages.
func keepBrokerRules(current, next *model.Policy) error {
	next.BrokerRules = current.BrokerRules
	next.Prepare()
	for _, r := range next.BrokerRules {
		if r.Queue && current.For(r.Address).IsQueue() && !next.For(r.Address).IsQueue() {
			return invalidf("%q must remain a queue, because it feeds the broker rule %q; remove that rule first", r.Address, r.Name)
		}
	}
	return nil
}

// backlogLeftBy describes the backlog that has no consumer after r is deleted, or returns "" if there is no such backlog.
func backlogLeftBy(r *model.BrokerRule) string {
	switch {
	case r.Forward:
		return abandonedBacklog(r)
	case r.Mode != model.BrokerOut:
		// The rule receives from the broker on a durable link. If the broker's address is a topic, the broker has therefore
		// created a subscription, which outlives the rule.
		return fmt.Sprintf("%s keeps filling at the broker %s: if it is a queue, consume or delete it there; if it is a topic or an "+
			"exchange, delete the rule's durable subscription or queue (client ID and link name posthouse-%s-in)", r.BrokerAddress, r.Broker, r.Name)
	case r.Subscription != "":
		return fmt.Sprintf("without another consumer, its subscription keeps filling until you run `%s`",
			model.HintCommand("rm", r.Subscription, r.Owner))
	case r.Queue:
		return fmt.Sprintf("without another consumer, the queue %s keeps filling", r.Address)
	}
	return ""
}

// resolveFeed finds the subscription that feeds rule, and copies into rule the fields that a bridge needs to attach.
func resolveFeed(subs []*pb.SubscriptionInfo, rule *model.BrokerRule) error {
	named := slices.DeleteFunc(slices.Clone(subs), func(s *pb.SubscriptionInfo) bool {
		otherOwner := rule.Owner != "" && s.Owner != rule.Owner
		return s.Name != rule.Subscription || otherOwner || s.State == meta.Removing.String()
	})
	if len(named) == 0 {
		return invalidf("subscription %.200q not found; add it with `posthouse subscription create` first", rule.Subscription)
	}
	if len(named) > 1 {
		return admin.Errorf(admin.ErrConflict, "subscription: %d subscriptions are named %q; select one with the field owner",
			len(named), rule.Subscription)
	}
	s := named[0]
	switch {
	case s.Queue:
		return invalidf("subscription: %q is a queue; name it as the rule's address instead", s.Name)
	case s.Bound:
		return invalidf("subscription: %q is a bound queue; add a subscription to %q with `posthouse subscription create`", s.Name, s.Address)
	case belongsToOneClient(s):
		return invalidf("subscription: %q belongs to one client; add another with `posthouse subscription create`", s.Name)
	case rule.Address != "" && rule.Address != s.Address:
		return invalidf("address: %q is not the address of subscription %q, which is %q; leave it out", rule.Address, s.Name, s.Address)
	}
	rule.Address = s.Address
	rule.Owner = s.Owner
	rule.Selector = s.Selector
	rule.Shared = s.Shared
	return nil
}
