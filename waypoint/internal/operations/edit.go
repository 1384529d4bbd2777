package operations

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/meta"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// stateEditing is shown for an active subscription whose address or selector is being changed.
const stateEditing = "editing"

// EditSubscription changes a subscription's addresses, selector, sharing or owner.
func (a *Admin) EditSubscription(ctx context.Context, caller *auth.Permissions,
	req admin.EditSubscriptionRequest) (result admin.SubscriptionEdit, err error) {
	defer a.translate(ctx, &err)
	found, err := a.listPage(ctx, &pb.ListSubscriptionsRequest{Ref: metaRef(req.SubscriptionRef), Stats: true})
	if err != nil {
		return result, err
	}
	e, err := newEdit(found.Subscriptions[0], &req)
	if err != nil {
		return result, err
	}
	policy, err := a.Policy(ctx)
	if err != nil {
		return result, err
	}
	if e.to.Owner != "" && policy.HasBuiltinSizes() {
		// The cluster is below feature level 3. A leader of release 0.1.0 would ignore the owner, but apply a changed selector.
		return result, admin.Errorf(admin.ErrConflict, "owner: upgrade all members first, and run `posthouse cluster finish-upgrade`")
	}
	// Read the permissions from meta's leader, because this node's cached copy may be stale if the node has just been
	// partitioned.
	access, err := readAuth(ctx, a.cfg.Leaders)
	if err != nil {
		return result, err
	}
	mayReceive := a.receiveCheck(access)
	if err := cmp.Or(e.check(&policy.Policy, rpc.Limits(e.from.OperatorLimits)), e.authorize(caller, mayReceive)); err != nil {
		return result, err
	}
	warnings := e.warnings(&policy.Policy, access)
	result = admin.SubscriptionEdit{Name: e.from.Name, DryRun: req.DryRun, Changes: e.changes(), Warning: strings.Join(warnings, "; ")}
	if added := uncovered(e.to.Address, e.from.Address); added != "" {
		grown := backlog{name: e.from.Name, owner: e.from.Owner, limits: rpc.Limits(e.from.Limits).Enforced()}
		if result.BrokerRules, err = a.rulesPutAtRiskBy(ctx, &policy.Policy, added, grown); err != nil {
			return result, err
		}
	}
	_, err = callMeta[*pb.SubscriptionInfo](ctx, a, e.to)
	return result, err
}

// receiveCheck returns a function that checks a user's permission to receive from an address, according to the given auth state.
func (a *Admin) receiveCheck(access *auth.State) func(user, address string) error {
	return func(user, address string) error {
		if user == auth.Anonymous && !a.cfg.Guard.Required() {
			return nil
		}
		return access.CheckReceive(user, address)
	}
}

// subscriptionEdit pairs a subscription's current state with the request that edits the subscription.
type subscriptionEdit struct {
	from *pb.SubscriptionInfo
	to   *pb.EditSubscriptionRequest
}

// editTo returns the edit that sets the address, selector and sharing of s. address must be canonical.
func editTo(s *pb.SubscriptionInfo, address, selector string, shared bool) subscriptionEdit {
	return subscriptionEdit{s, &pb.EditSubscriptionRequest{
		Id: s.Id, Address: address, Selector: selector, Shared: shared, BaseVersion: s.BindingVersion,
	}}
}

func newEdit(s *pb.SubscriptionInfo, req *admin.EditSubscriptionRequest) (e subscriptionEdit, err error) {
	address, err := editAddresses(s.Address, req)
	if err != nil {
		return e, err
	}
	e = editTo(s, address, s.Selector, *cmp.Or(req.Shared, &s.Shared))
	e.to.DryRun = req.DryRun
	if req.NewOwner != "" {
		if e.rebinds() || req.Selector != nil || req.Shared != nil {
			return e, invalidf("owner: change the owner with one request, and the addresses, selector or sharing with another")
		}
		return e, e.handOver(req.NewOwner)
	}
	if req.Selector == nil {
		return e, nil
	}
	if err := selector.CheckNoExclusion(*req.Selector); err != nil {
		return e, invalidf("selector: %s", err.Description)
	}
	e.to.Selector = *req.Selector
	if client, _ := selector.CutExcluded(s.Selector); client != 0 {
		// A no-local subscription (one that omits the subscriber's own messages) stores that exclusion in its selector. Carry the
		// exclusion over to the new selector.
		e.to.Selector = selector.Exclude(client, *req.Selector)
	}
	return e, nil
}

// handOver makes e give the subscription to another user.
func (e subscriptionEdit) handOver(owner string) error {
	e.to.Owner = owner
	client, text := selector.CutExcluded(e.from.Selector)
	switch {
	case client == 0:
	case e.from.LinkName == "":
		return admin.Errorf(admin.ErrConflict, "owner: %q excludes the messages of one client (no-local), whose container-id is not known; "+
			"move its backlog with `posthouse subscription export` instead", e.from.Name)
	default:
		// The exclusion of a no-local subscription names the user. With the old exclusion, the new owner's link would ask for
		// another selector, and so replace the subscription.
		e.to.Selector = selector.Exclude(selector.HashClient(owner, e.from.ContainerId), text)
	}
	return nil
}

// editAddresses applies req to the current list of addresses, and returns the new list in canonical form.
func editAddresses(current string, req *admin.EditSubscriptionRequest) (string, error) {
	var list []string
	given := req.AddAddresses
	if req.Address == nil {
		list = slices.Collect(model.Elements(current))
	} else {
		given = append([]string{*req.Address}, given...)
	}
	for _, text := range given {
		address, err := parseSubscriptionAddress(text)
		if err != nil {
			return "", err
		}
		list = slices.AppendSeq(list, model.Elements(address))
	}
	for _, text := range req.RemoveAddresses {
		for address := range model.Elements(model.CanonicalList(text)) {
			if !slices.Contains(list, address) {
				return "", invalidf("cannot remove %.200q: the addresses are %s", address, strings.Join(list, ", "))
			}
			list = slices.DeleteFunc(list, func(element string) bool { return element == address })
		}
	}
	if len(list) == 0 {
		return "", invalidf("cannot remove the last address; add another, or use `posthouse subscription rm`")
	}
	return model.JoinList(list), nil
}

// uncovered returns the addresses and patterns in the first list that a subscription to the second list would not fully cover.
// For example, uncovered("a.b,c", "a.*") is "c".
func uncovered(list, other string) string {
	elements := slices.Collect(model.Elements(list))
	return model.JoinList(slices.DeleteFunc(elements, func(address string) bool { return model.Subscribes(other, address) }))
}

func (e subscriptionEdit) changes() []admin.FieldChange {
	if e.to.Owner != "" && e.to.Owner != e.from.Owner {
		return []admin.FieldChange{{Name: "owner", From: e.from.Owner, To: e.to.Owner}}
	}
	return diffEntries(
		subscriptionEntries(e.from.Address, e.from.Selector, e.from.Shared, model.Limits{}),
		subscriptionEntries(e.to.Address, e.to.Selector, e.to.Shared, model.Limits{}))
}

func (e subscriptionEdit) rebinds() bool {
	return e.to.Address != e.from.Address || e.to.Selector != e.from.Selector
}

func (e subscriptionEdit) warnings(policy *model.Policy, access *auth.State) (warnings []string) {
	if e.to.Shared && !e.from.Shared {
		warnings = append(warnings, fmt.Sprintf("sharing %s cannot be undone, and its messages then keep their order only within a group-id, "+
			"or with max-active-consumers 1", e.from.Name))
	}
	if removed := uncovered(e.from.Address, e.to.Address); removed != "" {
		warnings = append(warnings, fmt.Sprintf("the messages that %s has stored from %.200q stay readable for its consumers, "+
			"who need the permission and their router's grant for that address until those messages are gone", e.from.Name, removed))
	}
	if e.to.Selector != e.from.Selector && e.to.Selector != "" && e.to.Owner == "" {
		warnings = append(warnings, fmt.Sprintf("consumers of %s must spell this selector, or an earlier one, exactly; with any other "+
			"they are refused, or replace the subscription and lose its backlog if JMS has created it", e.from.Name))
	}
	if warning := selector.Warning(e.to.Selector); warning != "" && e.to.Selector != e.from.Selector {
		warnings = append(warnings, warning)
	}
	isRetained := model.AnyElement(e.from.Address, func(address string) bool { return policy.For(address).Retains() })
	if isRetained && e.rebinds() {
		warnings = append(warnings, fmt.Sprintf("%s cannot seek back to before this change", e.from.Name))
	}
	for _, router := range slices.Sorted(maps.Keys(access.Routers)) {
		grant := access.Routers[router]
		mayHaveConsumers := grant.AllowsUser(e.from.Owner) && grant.AllowsAddress(e.from.Address)
		if mayHaveConsumers && !grant.AllowsAddress(e.to.Address) {
			warnings = append(warnings, fmt.Sprintf("consumers of %s at router %s are detached and refused until its grant covers %.200q",
				e.from.Name, router, e.to.Address))
		}
	}
	return warnings
}

// check returns an error unless the subscription can be edited in this way. See meta.CheckEdit.
func (e subscriptionEdit) check(policy *model.Policy, operator model.Limits) error {
	s := e.from
	feeds := slices.IndexFunc(policy.BrokerRules, func(r model.BrokerRule) bool { return r.IsFedBy(s.Owner, s.Name) })
	switch {
	case feeds >= 0:
		return admin.Errorf(admin.ErrConflict, "%q feeds the broker rule %q, and cannot be edited; add a rule with another name, "+
			"or remove this one with `posthouse delete broker-rule` first", s.Name, policy.BrokerRules[feeds].Name)
	case s.Stats.GetForwarded():
		return admin.Errorf(admin.ErrConflict, "%q belongs to a forwarding rule, and cannot be edited; add a rule with another name", s.Name)
	case s.ShardUnreachable:
		// The shard has not supplied s.Stats, so the previous case could not tell whether the subscription belongs to a
		// forwarding rule. Refuse the edit, in case it does.
		return admin.Errorf(admin.ErrUnavailable, "shard %d is unavailable: %s", s.Shard, s.StatsError)
	case e.to.Address != s.Address && model.CheckListSize(s.Stats.GetStoredAddresses()) != nil:
		// The shard remembers earlier addresses while their messages are stored, to check the consumers' permissions. That list
		// is already too long, and another change of address could extend it.
		return admin.Errorf(admin.ErrConflict, "address: %q has messages of too many earlier addresses; consume or purge them first", s.Name)
	}
	return meta.CheckEdit(policy, s, operator, e.to)
}

// authorize returns an error if the edit would reveal messages to a user who lacks the receive permission (G13).
func (e subscriptionEdit) authorize(caller *auth.Permissions, mayReceive func(user, address string) error) error {
	if e.to.Owner != "" {
		// The backlog may still have messages from the addresses that the subscription had before an edit.
		if err := mayReceive(e.to.Owner, cmp.Or(e.from.Stats.GetStoredAddresses(), e.from.Address)); err != nil {
			return admin.Errorf(admin.ErrConflict, "owner: the new owner of %q could not attach: %v", e.from.Name, err)
		}
		return nil
	}
	if added := uncovered(e.to.Address, e.from.Address); added != "" {
		if err := mayReceive(e.from.Owner, added); err != nil {
			return admin.Errorf(admin.ErrConflict, "address: the owner of %q could no longer attach: %v", e.from.Name, err)
		}
	}
	// When the edit removes an address, the messages from that address stay in the backlog. So the caller must be allowed to
	// receive from the removed address, and so must the owner if the subscription still has any messages.
	if removed := uncovered(e.from.Address, e.to.Address); removed != "" {
		if err := caller.Check(auth.Receive, removed); err != nil {
			return admin.Errorf(admin.ErrForbidden, "address: removing one requires the permission to read its backlog: %v", err)
		}
		hasMessages := e.from.Stats.GetMessages() > 0 || e.from.Stats.GetRecoverable().GetMessages() > 0
		if err := mayReceive(e.from.Owner, removed); err != nil && hasMessages {
			return admin.Errorf(admin.ErrConflict, "address: the owner of %q could not attach while it has stored messages: %v; "+
				"grant the permission until they are consumed, or replace the subscription", e.from.Name, err)
		}
	}
	// If the edit changes the address or selector, and the result has a selector, the caller needs the receive permission, as in
	// checkCreation. Otherwise the caller could learn what messages contain by trying selectors and watching the backlog's size.
	if err := caller.Check(auth.Receive, e.to.Address); err != nil && e.rebinds() && e.to.Selector != "" {
		return admin.Errorf(admin.ErrForbidden, "selector: %v", err)
	}
	return nil
}
