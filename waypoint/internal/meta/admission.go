package meta

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// The resources that a subscription or queue uses.
var (
	resourceSubscriptions = account.Resource{Name: "subscriptions", Cap: "max-subscriptions", Setting: "limits.max-subscriptions"}
	resourceQueues        = account.Resource{Name: "queues", Cap: "max-queues", Setting: "limits.max-subscriptions, half of which may be queues"}
	resourceReserved      = account.Resource{Name: "reserved bytes", Cap: "max-bytes", Bytes: true}
	resourceMemory        = account.Resource{Name: "subscription memory", Setting: "memory", Bytes: true}
	resourceViews         = account.Resource{Name: "selectors and patterns on one address", Remedy: ownAddresses}
	resourceWeight        = account.Resource{Name: "selector weight on one address", Remedy: "use simpler selectors, or " + ownAddresses}
	resourceShapes        = account.Resource{Name: "segments in durable patterns that differ in length or in wildcard positions"}
)

const ownAddresses = "publish to an address for each recipient, such as notifications/ID, and subscribe to it without a selector"

// admission decides whether a user may have another subscription or queue (G15). Every creation that a client or an operator
// requests passes through admit, which checks two kinds of limit:
//
//   - Caps are the policy's limits on each user. They count only live subscriptions.
//   - Bounds are the limits on the whole cluster. They also count ended subscriptions (Deleted or Removing), which cost as much
//     memory and work until their records are gone. If ended subscriptions hold the room that a request needs, the request waits
//     while they are evicted, that is, purged early.
//
// The usage comes from the ledger (quotaLedger), which adds the reservations of proposed operations to the applied state. A
// reservation is released only after its operation has been applied, and in between the ledger counts the operation twice. So
// admit refuses a request for lack of room only when the ledger is exact, which it always is between two Raft commands.
type admission struct {
	*env
	quotas    *quotaLedger
	lifecycle *lifecycle
	expirer   *expirer
}

// admit reports whether the creation c may be proposed now. If c asks for a higher max-bytes than is left of the user's cap,
// admit lowers max-bytes in c.Limits to the remainder. It refuses instead if strict is set, or if the remainder is below
// minGrantBytes. If the result is false, admit has either failed the request q or arranged to call retry later.
func (ad *admission) admit(q *request, c *pb.MetaCreate, strict bool, retry func()) bool {
	if refusal := ad.checkShard(c.Address); refusal != nil {
		// The address's shard is stopped (it has no leader). A new subscription would take quota, but could be neither activated
		// nor removed.
		q.fail(refusal)
		return false
	}
	if ad.quotas.creating[nameKeyOf(c.Identity)] != nil {
		// Another request is already creating a subscription with this name. Retry q after the Raft command: q will then find
		// that subscription, and needs no quota of its own.
		ad.fairQueue.afterCommand(q, retry)
		return false
	}
	s := newSubscription(c)
	granted, ok := ad.admitToCaps(q, s, strict, retry)
	if !ok {
		return false
	}
	refusal := ad.checkBounds(s)
	switch {
	case refusal == nil:
		s.Limits.MaxBytes = granted
		c.Limits = s.Limits.Encode()
		return true
	case !ad.quotas.isExact():
		// The refusal may be due to an operation that is counted twice. Retry between two commands, when the ledger is exact.
		ad.fairQueue.afterCommand(q, retry)
	case !ad.evictEnded(q, s, refusal, retry):
		q.fail(errRefused(refusal))
	}
	return false
}

// admitToCaps is the part of admit that applies the policy's caps. It returns the max-bytes that s may have.
func (ad *admission) admitToCaps(q *request, s *Subscription, strict bool, retry func()) (granted uint64, ok bool) {
	policy, _ := ad.machine.Policy()
	user := s.payer()
	caps := policy.CapsFor(user)
	if s.Identity.Queue && policy.IsDeadLetterAddress(s.Address) {
		// s is a dead-letter queue. A user whose ordinary queues have used up the caps may still need a dead-letter queue for
		// each of them, so check s against twice the caps.
		for _, limit := range []*uint64{&caps.MaxQueues, &caps.MaxSubscriptions, &caps.MaxBytes} {
			*limit += min(*limit, model.Unlimited-*limit) // saturates at model.Unlimited
		}
	}
	held := ad.quotas.held(user)
	var inherited uint64
	if old := ad.machine.sub(s.Replaces); old != nil && !old.State.ended() {
		// If s replaces a subscription of the same name, s takes over that subscription's quota, so that the replacement succeeds
		// even if the user has reached a cap.
		held.subs--
		inherited = old.Limits.MaxBytes
	}
	granted = held.grant(caps, inherited, s.Limits.MaxBytes)
	reduced := granted < s.Limits.MaxBytes
	tooSmall := isTooSmall(granted, s.Limits.MaxBytes, strict)
	refusal := refusalByCaps(s, held, caps)
	fits := refusal == nil && !reduced
	switch {
	case !fits && !ad.quotas.isExact():
		// The ledger may be counting a pending operation twice. Refuse or reduce only when the ledger is exact.
		ad.fairQueue.afterCommand(q, retry)
	case refusal != nil:
		q.fail(errRefused(refusal))
	case tooSmall:
		q.fail(errUserBytes(user, caps, granted))
	default:
		return granted, true
	}
	return 0, false
}

// isTooSmall reports whether the granted max-bytes is so low that the new subscription must be refused.
func isTooSmall(granted, wanted uint64, strict bool) bool {
	return granted < wanted && (strict || granted < minGrantBytes)
}

// refusalByCaps returns nil if a user's caps allow the new subscription or queue s in addition to held, the user's current usage.
func refusalByCaps(s *Subscription, held usage, caps model.UserCaps) *account.Refusal {
	return firstRefusal(s.payer(),
		account.Claim{Resource: resourceQueues, Amount: s.addedQueues(), Held: held.queues, Cap: caps.MaxQueues},
		account.Claim{Resource: resourceSubscriptions, Amount: 1, Held: held.subs, Cap: caps.MaxSubscriptions},
	)
}

// addedQueues returns how much the creation of s adds to the number of queues: 1 for a queue, and 0 for a subscription. When a
// client binds an existing queue to an exchange, meta replaces the queue with a subscription (see bound.go), so that creation
// adds 0 too.
func (s *Subscription) addedQueues() uint64 {
	if s.Identity.Queue {
		return 1
	}
	return 0
}

// checkBounds returns nil if the cluster has room for the new subscription s, and the payer of s (the user that s is charged to)
// may take that room.
func (ad *admission) checkBounds(s *Subscription) *account.Refusal {
	cost := s.usage()
	held := ad.quotas.held(s.payer())
	total := ad.quotas.total()
	refusal := firstRefusal(s.payer(),
		account.Claim{Resource: resourceQueues, Amount: s.addedQueues(), Held: held.queues, Total: total.queues, Bound: ad.cfg.maxQueues()},
		account.Claim{Resource: resourceSubscriptions, Amount: 1, Held: held.records, Total: total.records, Bound: ad.cfg.maxRecords()},
		account.Claim{Resource: resourceMemory, Amount: cost.memory, Held: held.memory, Total: total.memory, Bound: ad.cfg.MaxMemory},
	)
	if refusal != nil {
		return refusal
	}
	return firstRefusal(s.payer(), ad.quotas.views.claims(s)...)
}

func (c Config) maxRecords() uint64 { return uint64(c.MaxSubscriptions) }

// maxQueues bounds the number of queues. Queues are created on first use, so without this bound, clients that use random
// addresses could leave no room for subscriptions.
func (c Config) maxQueues() uint64 { return max(c.maxRecords()/2, 1) }

// firstRefusal returns the refusal of the first of a user's claims that is not granted, or nil if all are granted. Claims whose
// Amount is 0 are ignored.
func firstRefusal(user string, claims ...account.Claim) *account.Refusal {
	for _, claim := range claims {
		claim.User = user
		if verdict := claim.Verdict(); claim.Amount > 0 && verdict != account.Granted {
			return &account.Refusal{Claim: claim, Reason: verdict}
		}
	}
	return nil
}

func errRefused(refusal *account.Refusal) *rpc.Error {
	return rpc.Errorf(amqp.ErrCondResourceLimitExceeded, "%v", refusal)
}

// evictEnded makes room for s, which checkBounds has refused. It purges one ended subscription that still holds the resource
// named in the refusal, and calls retry when that subscription's record is gone. It returns false if no subscription can be
// evicted.
func (ad *admission) evictEnded(q *request, s *Subscription, refusal *account.Refusal, retry func()) bool {
	candidates := slices.DeleteFunc(ad.machine.endedSubs(), func(ended *Subscription) bool {
		return !isEvictable(ended, s, refusal) || ad.checkShard(ended.Address) != nil // a stopped shard cannot end a cursor
	})
	if len(candidates) == 0 {
		return false
	}
	// Evict the requesting user's own deleted subscriptions first. Next comes a subscription that is being removed anyway, and
	// last another user's deleted subscription, which could still be restored.
	const (
		ownDeleted = iota
		leaving
		othersDeleted
	)
	rank := func(ended *Subscription) int {
		_, purging := ad.expirer.pending[ended.ID]
		switch {
		case purging || ended.State == Removing:
			return leaving
		case ended.payer() == s.payer():
			return ownDeleted
		}
		return othersDeleted
	}
	victim := slices.MinFunc(candidates, func(a, b *Subscription) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(a.Deletion.At, b.Deletion.At), compareIDs(a, b))
	})
	if victim.State == Deleted {
		// A victim in the state Removing needs no purge, because its removal is already in progress.
		ad.expirer.purge(victim, "undelete window closed early: too many subscriptions", nil)
	}
	ad.lifecycle.whenRemoved(q, victim.ID, func() { ad.fairQueue.add(q, retry) })
	return true
}

// isEvictable reports whether an ended subscription may be purged to make room for s.
func isEvictable(ended, s *Subscription, refusal *account.Refusal) bool {
	claim := refusal.Claim
	// A purged subscription can no longer be restored. So a user who, with s, would hold more than half of the cluster's bound
	// may evict only that user's own subscriptions. This rule does not restrict anonymous clients or the system, for which IsUser
	// is false.
	holdsMajority := claim.Held+claim.Amount > claim.Bound/2
	if ended.payer() != s.payer() && holdsMajority && account.IsUser(s.payer()) {
		return false
	}
	switch claim.Resource {
	case resourceQueues:
		return false // ended queues do not count against this bound, so a purge frees nothing
	case resourceViews, resourceWeight:
		// These bounds apply per address, and count only subscriptions with a selector or a pattern.
		overlaps := model.Overlap(ended.Address, s.Address)
		return overlaps && ended.view().filtered()
	case resourceShapes:
		// This bound applies to each user separately, and counts only patterns.
		return ended.payer() == s.payer() && model.AnyElement(ended.Address, model.IsPattern)
	}
	// The remaining bounds are on subscriptions and on memory. Every ended subscription counts against both.
	return true
}

// getAccount responds with a user's usage of each resource.
func (ad *admission) getAccount(q *request, in *pb.GetAccountRequest) {
	policy, _ := ad.machine.Policy()
	caps := policy.CapsFor(in.User)
	held := ad.machine.usageOf(in.User)
	peak := ad.quotas.views.peakOf(in.User)
	row := func(r account.Resource, held, userCap, bound uint64) *pb.ResourceUsage {
		return &pb.ResourceUsage{Resource: r.Name, Bytes: r.Bytes, CapName: r.Cap, Held: held, Cap: userCap, Bound: bound}
	}
	q.respond(&pb.AccountResponse{Usage: []*pb.ResourceUsage{
		row(resourceSubscriptions, held.subs, caps.MaxSubscriptions, ad.cfg.maxRecords()),
		row(resourceQueues, held.queues, caps.MaxQueues, ad.cfg.maxQueues()),
		row(resourceMemory, held.memory, 0, ad.cfg.MaxMemory),
		row(resourceViews, uint64(peak.views), 0, maxViews),
		row(resourceWeight, uint64(peak.weight), 0, maxWeight),
		row(resourceReserved, held.reservedBytes(), caps.MaxBytes, 0),
	}})
}
