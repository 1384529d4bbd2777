package meta

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"fmt"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// policyVersion names a policy by what it says, so that whoever changes it can tell what he has seen.
func policyVersion(raw []byte) string {
	sum := sha256.Sum256(raw)
	return hex.EncodeToString(sum[:6])
}

// tellPolicy tells the policy in force.
func (as *adminService) getPolicy(q *request) {
	policy, raw := as.machine.Policy()
	q.respond(PolicyResponse{Version: policyVersion(raw), Policy: *policy})
}

// CheckPolicy says what is wrong with a policy that is to be put in force. The error is a *peer.Error.
func CheckPolicy(p *model.Policy) error {
	if n := len(p.Encode()); n > maxPolicyBytes {
		return refusal(amqp.ErrCondInvalidField, "the policy has %d bytes; %d are allowed", n, maxPolicyBytes)
	}
	if err := p.Check(); err != nil {
		return refusal(amqp.ErrCondInvalidField, "%v", err)
	}
	return nil
}

// PolicyConflict is the refusal of a policy that was made from another one than is in force.
func PolicyConflict(inForce, base string) *rpc.Error {
	return refusal(amqp.ErrCondPreconditionFailed, "the policy was changed by somebody else: version %s is in force, not %s; look at the difference, and apply again without a version, or with this one", inForce, base)
}

// stranded refuses a policy that hands the messages to one consumer each on an address that is subscribed to durably: the subscription would
// get nothing from then on, and nobody would say so. What a policy keeps by itself is no subscriber's, and ends by keep.go's rules.
func (as *adminService) checkStranded(policy *model.Policy) error {
	now, _ := as.machine.Policy()
	policy.Prepare()
	var first *Subscription
	n := 0
	for _, id := range as.machine.ids() {
		s := as.machine.sub(id)
		if s == nil || s.State == Removing || s.Identity.Queue || checkStorable(policy, s.Address) == nil || checkStorable(now, s.Address) != nil {
			continue
		}
		if n++; first == nil {
			first = s
		}
	}
	if n == 0 {
		return nil
	}
	return refusal(amqp.ErrCondNotAllowed, "durable subscriptions that would get nothing any more: %d, e.g. %q on %q, where each message would go to one consumer (distribution: %s); remove them first",
		n, first.Name(), first.Address, policy.For(first.Address).Distribution)
}

// changePolicy is answered when every router that has a lease treats publishes by the new policy. The limits of subscriptions follow then.
func (as *adminService) setPolicy(q *request, in *PolicyRequest) {
	if err := CheckPolicy(&in.Policy); err != nil {
		q.fail(err)
		return
	}
	if err := as.checkStranded(&in.Policy); err != nil {
		q.fail(err)
		return
	}
	raw := in.Policy.Encode()
	_, now := as.machine.Policy()
	if version := policyVersion(now); in.Base != "" && in.Base != version && !bytes.Equal(now, raw) {
		q.fail(PolicyConflict(version, in.Base)) // before anything ends for its sake
		return
	}
	if in.DryRun {
		as.getPolicy(q)
		return
	}
	in.Policy.Prepare()
	as.lifecycle.retireUndeclaredQueues(&in.Policy)
	as.proposer.add(&pb.MetaSetPolicy{Policy: raw, BaseVersion: in.Base}, func(out outcome) {
		_, now := as.machine.Policy()
		if out.code == codeStale && !bytes.Equal(now, raw) { // else it is this one's own doing: its answer was lost
			q.fail(PolicyConflict(policyVersion(now), in.Base))
			return
		}
		version := policyVersion(raw)
		as.log.Info("the policy of addresses has changed", "version", version, "rules", len(in.Policy.Rules))
		as.sweep.restart()
		as.lifecycle.retireUndeclaredQueues(&in.Policy) // what was made or taken back meanwhile
		as.leases.whenConfirmed(as.machine.Epoch(), func() { q.respond(PolicyResponse{Version: version, Policy: in.Policy}) })
	})
}

// maxPolicyBytes bounds a policy as JSON: it goes to every router in one message (peer.MaxBody), and into an entry. Ten thousand rules have room.
const maxPolicyBytes = 2 << 20

// maxDifferences bounds what is said of two policies that have little in common.
const maxDifferences = 20

// policyDifferences names the fields in which a node's own policy differs from the cluster's, by pattern.
func policyDifferences(own, cluster *model.Policy) []string {
	var list []string
	a, b := *cluster, *own
	a.Default, b.Default = a.Default.WithoutBuiltinLimits(), b.Default.WithoutBuiltinLimits()
	b.UserPolicy = a.UserPolicy // a node's file says nothing of them
	for _, d := range model.Diff(&a, &b) {
		where := "default"
		if d.Pattern != "" {
			where = fmt.Sprintf("%q", d.Pattern)
		}
		switch {
		case len(list) == maxDifferences:
			return append(list, "and more")
		case d.Added:
			list = append(list, where+" is only here")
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
