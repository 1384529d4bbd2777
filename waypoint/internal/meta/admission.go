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

// The resources that a subscription or queue takes.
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

// admission decides whether a user may have one more subscription or queue (G15). Every creation that a client or an
// operator requests passes through admit.
//
// The policy's caps apply to live subscriptions. The cluster's bounds also count ended ones, which take as much memory
// and work until their records are gone. If those are in the way, the request waits while they are purged.
type admission struct {
	*env
	quotas    *quotaLedger
	lifecycle *lifecycle
	expirer   *expirer
}

// admit reports whether c may be proposed now, and reduces its max-bytes to the user's free quota. If strict, it refuses
// instead of reducing. If admit returns false, it has failed the request or will call retry later.
func (ad *admission) admit(q *request, c *pb.MetaCreate, strict bool, retry func()) bool {
	if refusal := ad.checkShard(c.Address); refusal != nil {
		// The record would take quota, and could be neither activated nor removed.
		q.fail(refusal)
		return false
	}
	if ad.quotas.creating[nameKeyOf(c.Identity)] != nil {
		// The request will find that subscription, and need no room of its own.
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
		// The ledger may count a pending operation twice, so the refusal may be wrong. Decide between two commands.
		ad.fairQueue.afterCommand(q, retry)
	case !ad.evictEnded(q, s, refusal, retry):
		// No ended subscription can give way. If one can, makeRoom retries the request once that one is gone.
		q.fail(errRefused(refusal))
	}
	return false
}

// admitToCaps is the part of admit that applies the policy's caps. It returns the max-bytes that s may have.
func (ad *admission) admitToCaps(q *request, s *Subscription, strict bool, retry func()) (granted uint64, ok bool) {
	policy, _ := ad.machine.Policy()
	// The payer is the owner, or for a queue the user whose client caused it, if one is recorded.
	user := s.payer()
	caps := policy.CapsFor(user)
	if s.Identity.Queue && policy.IsDeadLetterAddress(s.Address) {
		// A user at its caps still needs a dead-letter queue for each of its queues.
		for _, limit := range []*uint64{&caps.MaxQueues, &caps.MaxSubscriptions, &caps.MaxBytes} {
			*limit += min(*limit, model.Unlimited-*limit) // doubles it without overflow
		}
	}
	held := ad.quotas.held(user)
	var inherited uint64
	if old := ad.machine.sub(s.Replaces); old != nil && !old.State.ended() {
		// A replacement takes over the share of the old subscription, so a user at its cap can still replace one.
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
		// The ledger may count a pending operation twice. Refuse or reduce only when it is exact.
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

// isTooSmall reports whether a new subscription must be refused, because its user's caps grant too little of the
// max-bytes that it wants.
func isTooSmall(granted, wanted uint64, strict bool) bool {
	return granted < wanted && (strict || granted < minGrantBytes)
}

// refusalByCaps returns nil if the caps of a user who holds held allow one more subscription or queue, s.
func refusalByCaps(s *Subscription, held usage, caps model.UserCaps) *account.Refusal {
	return firstRefusal(s.payer(),
		account.Claim{Resource: resourceQueues, Amount: s.addedQueues(), Held: held.queues, Cap: caps.MaxQueues},
		account.Claim{Resource: resourceSubscriptions, Amount: 1, Held: held.subs, Cap: caps.MaxSubscriptions},
	)
}

// addedQueues returns how many queues the creation of s adds. A bound queue takes the place of another.
func (s *Subscription) addedQueues() uint64 {
	if s.Identity.Queue {
		return 1
	}
	return 0
}

// checkBounds returns nil if the cluster has room for the new subscription s, and its user may take that room.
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

// maxQueues bounds the queues, which are created on first use, so that random addresses leave room for subscriptions.
func (c Config) maxQueues() uint64 { return max(c.maxRecords()/2, 1) }

// firstRefusal decides a user's claims, except those for nothing. It returns nil if all are granted.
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

// evictEnded purges one ended subscription that holds what s was refused, and calls retry when its record is gone. It
// returns false if there is none.
func (ad *admission) evictEnded(q *request, s *Subscription, refusal *account.Refusal, retry func()) bool {
	candidates := slices.DeleteFunc(ad.machine.endedSubs(), func(ended *Subscription) bool {
		return !isEvictable(ended, s, refusal) || ad.checkShard(ended.Address) != nil // a stopped shard cannot end a cursor
	})
	if len(candidates) == 0 {
		return false
	}
	// The user pays first. One that is leaving anyway is preferred to another user's, which could still be restored.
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
		// A victim that is Removing needs no purge, because its record is already on the way out.
		ad.expirer.purge(victim, "undelete window closed early: too many subscriptions", nil)
	}
	ad.lifecycle.whenRemoved(q, victim.ID, func() { ad.fairQueue.add(q, retry) })
	return true
}

// isEvictable reports whether an ended subscription may be purged to make room for s.
func isEvictable(ended, s *Subscription, refusal *account.Refusal) bool {
	claim := refusal.Claim
	// IsUser exempts anonymous clients and the system, which need not leave a share for others.
	holdsMajority := claim.Held+claim.Amount > claim.Bound/2
	if ended.payer() != s.payer() && holdsMajority && account.IsUser(s.payer()) {
		return false // the user that has filled the cluster must not end the undelete windows of others
	}
	switch claim.Resource {
	case resourceQueues:
		return false // ended queues are not counted
	case resourceViews, resourceWeight:
		// These bounds apply per address, and count only subscriptions with a selector or a pattern.
		overlaps := model.Overlap(ended.Address, s.Address)
		return overlaps && ended.view().filtered()
	case resourceShapes:
		// Each user has this bound to itself, and only patterns count against it.
		return ended.payer() == s.payer() && model.AnyElement(ended.Address, model.IsPattern)
	}
	// The bounds on subscriptions and on memory remain. Every ended subscription counts against both.
	return true
}

// getAccount responds with what a user holds.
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
