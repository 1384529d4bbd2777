package meta

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"math"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// policyVersion returns a hash of an encoded policy, which operators use for compare-and-set.
func policyVersion(encoded []byte) string {
	sum := sha256.Sum256(encoded)
	return hex.EncodeToString(sum[:6])
}

// getPolicy responds with the policy in force.
func (as *adminService) getPolicy(q *request) {
	policy, encoded := as.machine.Policy()
	slots := as.machine.Slots()
	q.respond(&pb.PolicyResponse{
		Version: policyVersion(encoded), Policy: encoded, Slots: slots[:], NoBuiltinSizes: !policy.HasBuiltinSizes(),
	})
}

// CheckPolicy validates a policy that is to be put in force. The error is an *rpc.Error.
func CheckPolicy(p *model.Policy) error {
	if n := len(p.Encode()); n > maxPolicyBytes {
		return rpc.Errorf(amqp.ErrCondInvalidField, "the policy has %d bytes; at most %d are allowed", n, maxPolicyBytes)
	}
	if err := p.Check(); err != nil {
		return rpc.Errorf(amqp.ErrCondInvalidField, "%v", err)
	}
	return nil
}

// PolicyConflict returns the error for a policy change whose base version differs from the version in force.
func PolicyConflict(inForce, base string) *rpc.Error {
	return rpc.Errorf(amqp.ErrCondPreconditionFailed, "the policy has changed: version %s is in force, not %s; review the difference, "+
		"then apply again with the current version or without one", inForce, base)
}

// checkDeadLetterChains refuses address rules that chain dead-letter queues, unless the address rules are unchanged. An earlier
// version of Posthouse may have stored such a chain, which must not block unrelated changes, such as disabling a broker rule.
func (as *adminService) checkDeadLetterChains(policy *model.Policy) error {
	current, _ := as.machine.Policy()
	if policy.Default == current.Default && slices.Equal(policy.Rules, current.Rules) {
		return nil
	}
	if err := policy.CheckDeadLetterChains(); err != nil {
		return rpc.Errorf(amqp.ErrCondInvalidField, "%v", err)
	}
	return nil
}

// checkAnycastConflicts refuses a policy that makes an address anycast (balanced or closest) while the address has durable
// subscriptions, which would silently stop receiving messages. A queue at such an address does not cause a refusal here, because
// retireUndeclaredQueues takes the queues that the new policy does not allow out of service.
func (as *adminService) checkAnycastConflicts(policy *model.Policy) error {
	current, _ := as.machine.Policy()
	policy.Prepare()
	becomesAnycast := func(address string) bool {
		return policy.For(address).Distribution.Anycast() && !current.For(address).Distribution.Anycast()
	}
	conflicting := slices.DeleteFunc(as.machine.listSubscriptions(0, math.MaxInt), func(s *Subscription) bool {
		if s.State == Removing || s.Identity.Queue || s.isHistory() {
			return true
		}
		return !slices.ContainsFunc(s.interestAddresses(), becomesAnycast)
	})
	if len(conflicting) == 0 {
		return nil
	}
	first := conflicting[0]
	addresses := first.interestAddresses()
	address := addresses[slices.IndexFunc(addresses, becomesAnycast)]
	return rpc.Errorf(amqp.ErrCondNotAllowed,
		"durable subscriptions would stop receiving messages: %d, e.g. %q on %q, where each message would go to one consumer "+
			"(distribution: %s); remove them first",
		len(conflicting), first.Name(), address, policy.For(address).Distribution)
}

// setPolicy replaces the policy. It responds only once the policy is in force: every router that holds a lease from meta has the
// new policy, and the histories match the new retention rules. A history is a hidden subscription that retains messages for
// replay. policySweep adjusts the limits of subscriptions afterwards.
func (as *adminService) setPolicy(q *request, in *pb.SetPolicyRequest) {
	policy, err := model.DecodePolicy(in.Policy)
	if err != nil {
		q.fail(rpc.Errorf(amqp.ErrCondInvalidField, "%v", err))
		return
	}
	if err := CheckPolicy(policy); err != nil {
		q.fail(err)
		return
	}
	if current, _ := as.machine.Policy(); current.HasBuiltinSizes() {
		policy = policy.WithBuiltinSizes()
	}
	encoded := policy.Encode()
	if as.machine.hasAppliedEdit(in.EditId) {
		// This is a retry of a request that has already been applied, so skip the checks below. The previous policy is gone, so
		// there is no telling which histories the first attempt changed. Passing nil makes the response wait for all of them.
		as.respondWhenInForce(q, encoded, nil)
		return
	}
	if err := cmp.Or(as.checkDeadLetterChains(policy), as.checkAnycastConflicts(policy), as.checkBoundQueues(policy)); err != nil {
		q.fail(err)
		return
	}
	_, current := as.machine.Policy()
	// in.Base is the version that the operator's change is based on. An outdated base is no conflict if the requested policy is
	// already in force, as when an operator repeats a command.
	if version := policyVersion(current); in.Base != "" && in.Base != version && !bytes.Equal(current, encoded) {
		// Machine.Apply checks the base too, but that alone would be too late: retireUndeclaredQueues, below, would already have
		// taken queues out of service for a policy that is then refused.
		q.fail(PolicyConflict(version, in.Base))
		return
	}
	// Refuse a policy that would assign a subscription's address to another shard, because the subscription's messages are stored
	// in the current shard. Machine.Apply checks this too. Include the subscriptions whose creation is still being committed,
	// because they are applied before the policy.
	if moved := as.machine.movedBy(policy, as.quotas.pendingAddresses()); len(moved) > 0 {
		q.fail(errMoved(moved))
		return
	}
	policy.Prepare()
	for _, s := range as.machine.subsWhere(func(s *Subscription) bool { return s.Pending != nil }) {
		if err := s.checkPendingEdit(policy, s.limitsRequest()); err != nil {
			q.fail(err)
			return
		}
	}
	var unaffected map[uint64]bool
	// A stopped shard (one that has had no leader for a while) cannot update its histories. So checkStopped refuses a policy that
	// changes the retention in such a shard. Otherwise it returns the histories of the stopped shards as unaffected, so that the
	// response does not wait for them. If the requested policy is already the current one, the request is a repeat, and there is
	// no telling which histories the first request changed. unaffected then stays nil, and the response waits for all histories.
	if isRepeated := bytes.Equal(current, encoded); !isRepeated {
		var refusal *rpc.Error
		if unaffected, refusal = as.historyReconciler.checkStopped(policy); refusal != nil {
			q.fail(refusal)
			return
		}
	}
	if in.DryRun {
		as.getPolicy(q)
		return
	}
	as.lifecycle.retireUndeclaredQueues(policy)
	as.proposer.add(&pb.MetaSetPolicy{Policy: encoded, BaseVersion: in.Base, EditId: in.EditId}, func(out outcome) {
		if out.code == codeInUse {
			q.fail(errMoved(out.moved))
			return
		}
		_, current := as.machine.Policy()
		// codeStale means that the base version is outdated. That is no conflict if another request has put the same policy in
		// force.
		if out.code == codeStale && !bytes.Equal(current, encoded) {
			q.fail(PolicyConflict(policyVersion(current), in.Base))
			return
		}
		as.log.Info("policy changed", "version", policyVersion(encoded), "rules", len(policy.Rules))
		as.sweep.restart()
		as.lifecycle.retireUndeclaredQueues(policy) // again, for queues that entered service during the commit
		as.respondWhenInForce(q, encoded, unaffected)
	})
}

// respondWhenInForce responds once the routers and the histories have applied the given committed policy, or a later one. It does
// not wait for the histories whose IDs are in unaffected.
func (as *adminService) respondWhenInForce(q *request, encoded []byte, unaffected map[uint64]bool) {
	response := &pb.PolicyResponse{Version: policyVersion(encoded), Policy: encoded}
	as.historyReconciler.whenInForce(q, unaffected, func() {
		as.leases.whenAcked(as.machine.Epoch(), func() { q.respond(response) })
	})
}

// maxPolicyBytes bounds an encoded policy, which must fit into one packet (rpc.MaxPacketBytes) and one log entry. The bound
// allows for more than ten thousand rules.
const maxPolicyBytes = 2 << 20

// maxDifferences bounds the result of policyDifferences.
const maxDifferences = 20

// policyDifferences lists the fields, by pattern, in which a node's configured policy differs from the cluster's.
func policyDifferences(own, cluster *model.Policy) []string {
	var list []string
	a, b := *cluster, *own
	a.Default, b.Default = a.Default.WithoutBuiltinLimits(), b.Default.WithoutBuiltinLimits()
	b.UserPolicy = a.UserPolicy // ignore the user caps, which a node's configuration cannot set
	for _, d := range model.Diff(&a, &b) {
		where := "default"
		if d.Pattern != "" {
			where = fmt.Sprintf("%q", d.Pattern)
		}
		switch {
		case len(list) == maxDifferences:
			return append(list, "and more")
		case d.Added:
			list = append(list, where+" is only in this node's configuration")
		case d.Removed:
			list = append(list, where+" is only in the cluster")
		default:
			for _, f := range d.Fields {
				list = append(list, where+" "+f.Name)
			}
		}
	}
	return list
}
