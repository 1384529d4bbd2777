package meta

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// quotaLedger enforces the caps that the policy sets for each user, such as the total max-bytes of the user's subscriptions. It
// tracks how much each user holds, and lowers a subscription's limits to fit into the remainder.
//
// So that concurrent requests cannot exceed a cap together, an operation reserves its cost until the leader has handled the
// operation's outcome. The Machine counts the same cost as soon as it applies the operation, which is a little earlier, so the
// cost is briefly counted twice. The ledger is therefore never too low, but is exact only while no Raft command is in flight. A
// request that does not fit waits until the ledger is exact before being refused or reduced.
//
// For example, a user with a cap of 10 GiB holds 8 GiB, and is creating a subscription with a max-bytes of 1 GiB. The ledger may
// briefly show 10 GiB. A second request for 1 GiB then waits until the ledger shows the exact 9 GiB, and is granted.
type quotaLedger struct {
	*env
	reserved accounts
	creating map[nameKey]*pb.MetaCreate // creations that have not been applied yet
	views    *viewIndex                 // the patterns and selectors of all subscriptions, including pending edits and creations
}

func newQuotaLedger(e *env) *quotaLedger {
	filtered := e.machine.subsWhere(func(s *Subscription) bool { return s.view().filtered() })
	for _, s := range e.machine.subsWhere(func(s *Subscription) bool { return s.Pending != nil }) {
		filtered = append(filtered, s.rebound(s.Pending))
	}
	return &quotaLedger{env: e, creating: map[nameKey]*pb.MetaCreate{}, views: newViewIndex(filtered)}
}

// held returns what a user holds or has reserved.
func (ql *quotaLedger) held(user string) usage {
	return ql.machine.usageOf(user).plus(ql.reserved.byUser[user])
}

// total returns what all users hold or have reserved.
func (ql *quotaLedger) total() usage { return ql.machine.totalUsage().plus(ql.reserved.total) }

// isExact reports whether held and total certainly count no operation twice.
func (ql *quotaLedger) isExact() bool {
	return len(ql.reserved.byUser) == 0 || ql.fairQueue.betweenCommands
}

// reserve charges a user for a pending operation until release is called.
func (ql *quotaLedger) reserve(user string, cost usage) (release func()) {
	ql.reserved.charge(user, cost)
	return func() { ql.reserved.refund(user, cost) }
}

// reserveCreation reserves the name and the cost of a new subscription, and adds its view to ql.views. The caller must call
// release with the outcome of the create operation.
func (ql *quotaLedger) reserveCreation(c *pb.MetaCreate) (release func(outcome)) {
	s := newSubscription(c)
	name := nameKeyOf(c.Identity)
	ql.creating[name] = c
	ql.views.add(s)
	releaseCost := ql.reserve(s.payer(), s.usage())
	return func(out outcome) {
		delete(ql.creating, name)
		releaseCost()
		if out.code != codeOK {
			// The creation failed, so undo views.add. After a successful creation, the view stays in the index until
			// lifecycle.endCursor removes it at the end of the subscription's life.
			ql.views.remove(s)
		}
	}
}

// pendingAddresses returns the addresses of the creations that have not been applied yet.
func (ql *quotaLedger) pendingAddresses() (list []string) {
	for _, c := range ql.creating {
		list = append(list, c.Address)
	}
	return list
}

// admitLimits returns the wanted limits, reduced to the user's quota. If that cannot be decided yet, it returns false and calls
// retry later.
func (ql *quotaLedger) admitLimits(q *request, s *Subscription, wanted model.Limits, retry func()) (model.Limits, bool) {
	limits := ql.capLimits(s, wanted)
	if limits.MaxBytes < wanted.MaxBytes && !ql.isExact() {
		// The ledger may be counting an operation both as reserved and as applied, so the reduction may be unnecessary. Decide
		// again when no command is in flight.
		ql.fairQueue.afterCommand(q, retry)
		return limits, false
	}
	return limits, true
}

// minGrantBytes is the least max-bytes that a new subscription is reduced to. A smaller backlog could not hold one
// large message, so the subscriber would lose messages instead of being refused.
const minGrantBytes = 1 << 20

// readerBytes returns the default max-bytes of a reader: the temporary subscription of a non-durable link that replays retained
// messages (a history) from a start position. The reader needs room for the largest history that it may replay, plus an ordinary
// backlog. So that the owner can still subscribe while reading, the result is capped at half of the owner's free quota. That cap
// is never below minGrantBytes.
func (ql *quotaLedger) readerBytes(owner, address string) uint64 {
	policy, _ := ql.machine.Policy()
	var history uint64
	for pattern, limits := range policy.Retentions() {
		if model.Subscribes(pattern, address) {
			history = max(history, limits.MaxBytes)
		}
	}
	ordinary, _ := policy.WithBuiltinSizes().Resolve(address, model.Limits{})
	wanted := ordinary.MaxBytes + min(history, model.Unlimited-ordinary.MaxBytes) // the sum stops at model.Unlimited
	if quota := policy.CapsFor(owner).MaxBytes; quota != model.Unlimited {
		return min(wanted, max(ql.machine.usageOf(owner).remaining(quota)/2, minGrantBytes))
	}
	return wanted
}

func errUserBytes(owner string, caps model.UserCaps, left uint64) *rpc.Error {
	return rpc.Errorf(amqp.ErrCondResourceLimitExceeded,
		"the backlogs of user %q are limited to %d bytes in total (max-bytes under users in the policy), "+
			"of which %d are left for this one",
		owner, caps.MaxBytes, left)
}

// capLimits takes the limits that s is about to get, and restricts an increase of max-bytes to the unused quota of the user who
// pays for s.
func (ql *quotaLedger) capLimits(s *Subscription, limits model.Limits) model.Limits {
	policy, _ := ql.machine.Policy()
	used := ql.held(s.payer())
	limits.MaxBytes = used.grant(policy.CapsFor(s.payer()), s.Limits.MaxBytes, limits.MaxBytes)
	return limits
}

// overQuota returns the IDs of the deleted subscriptions that must be purged so that every user is within the caps. A deleted
// subscription is kept for an undelete only while it fits into the quota that the user's live subscriptions do not need. Those
// that come first in deleted are purged first.
func (ql *quotaLedger) overQuota(deleted []*Subscription) map[uint64]bool {
	policy, _ := ql.machine.Policy()
	// First add up what each user would hold if all deleted subscriptions were restored.
	total := map[string]usage{}
	for _, s := range deleted {
		u, found := total[s.payer()]
		if !found {
			u = ql.machine.usageOf(s.payer())
		}
		u = u.plus(liveUsage(false, s.Limits.MaxBytes))
		total[s.payer()] = u
	}
	// Then subtract deleted subscriptions, in order, until the user is within the caps.
	excess := map[uint64]bool{}
	for _, s := range deleted {
		if u := total[s.payer()]; u.exceeds(policy.CapsFor(s.payer())) {
			excess[s.ID] = true
			u = u.minus(liveUsage(false, s.Limits.MaxBytes))
			total[s.payer()] = u
		}
	}
	return excess
}

// allowedLimits returns the limits that a subscription should have under the current policy and the caps of the paying user.
func (ql *quotaLedger) allowedLimits(s *Subscription) model.Limits {
	policy, _ := ql.machine.Policy()
	if s.isHistory() {
		return retentionLimits(policy, s)
	}
	return ql.capLimits(s, s.limitsRequest().limits(policy))
}

// LoweredRequests returns the requested limits of s that a cap on the address or on the user has lowered.
func LoweredRequests(s *pb.SubscriptionInfo) []model.LoweredRequest {
	return loweredRequests(&pb.Identity{Volatile: s.Volatile, Shared: s.Shared}, rpc.Limits(s.RequestedLimits), rpc.Limits(s.Limits))
}

func loweredRequests(i *pb.Identity, requested, granted model.Limits) []model.LoweredRequest {
	if isReader(i) {
		// The router requests the highest limits on a reader's behalf. The client may not have asked for these, so report
		// nothing.
		return nil
	}
	if i.Volatile {
		// A volatile subscription never keeps dropped messages (limitsRequest.resolve). No cap is the cause, so clear the request to
		// leave it out of the report.
		requested.KeepDroppedMS = 0
	}
	return model.LoweredRequests(requested, granted)
}
