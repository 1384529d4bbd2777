package meta

import (
	"cmp"
	"math/bits"

	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// usage is the cost of a set of subscriptions, queues and exchanges. Meta sums the usage of each user (accounts), in order to
// enforce the quotas on their number, their max-bytes limits and their memory.
type usage struct {
	// The next four fields omit subscriptions in the states Removing and Deleted, which must not keep a user from creating new
	// ones. A Deleted subscription is kept only for an undelete, and is purged if the user needs the quota; see
	// quotaLedger.overQuota.
	subs      uint64 // including queues
	queues    uint64
	high, low uint64 // the sum of max-bytes, in 128 bits because any term may be model.Unlimited

	// The next two fields also include Removing and Deleted subscriptions, until meta deletes their records.
	records uint64
	memory  uint64 // the estimated bytes on each member: Subscription.memory, plus tombstones and exchanges

	endedMemory uint64 // the part of the field memory that Removing and Deleted subscriptions take

	exchanges uint64
}

// payer returns the user whose account s is charged to.
func (s *Subscription) payer() string { return cmp.Or(s.Creator, s.Identity.Owner) }

// usage returns what s costs in its current state.
func (s *Subscription) usage() (u usage) {
	memory := s.memory()
	if s.State.ended() {
		u.endedMemory = memory
	} else {
		u = liveUsage(hasQueueName(s.Identity), s.Limits.MaxBytes)
	}
	u.records = 1
	u.memory = memory
	return u
}

// liveUsage returns what one live (neither Removing nor Deleted) subscription or queue counts against its payer's caps. It leaves
// records and memory at zero.
func liveUsage(queue bool, maxBytes uint64) usage {
	u := usage{subs: 1, low: maxBytes}
	if queue {
		u.queues = 1
	}
	return u
}

// memory estimates the bytes that s takes on a member that leads both meta and the shard of s. The estimate depends only on the
// record and not on any activity, so it also holds for a node that restarts and loads all subscriptions.
//
// An idle subscription takes less than half of the estimate. The rest is for a full backlog, which also needs a gap (the record
// of dropped messages) and the shard's delivery state. That memory is reserved from the start, because any publisher can fill the
// backlog, and by then it is too late to refuse the subscription.
func (s *Subscription) memory() uint64 {
	const (
		recordBytes    = 7168 // the record, the cursor with its gap, the shard's delivery state, and index entries
		viewBytes      = 1024 // the index entries of a pattern, a selector or an element of a list
		formerBytes    = 32   // an address or selector that an edit has replaced, in the record and the cursor
		nameCopies     = 4    // a name is held by meta, the cursor, the cursor's definition and the shard's leader
		addressCopies  = 8    // those four, plus the shard's feed, the router's table and file, and pattern indexes
		selectorCopies = 4    // a selector is held in the same four places as a name
	)
	id := s.Identity
	names := len(s.payer()) + len(id.Name) + len(id.ContainerId) + len(id.LinkName) + capabilityBytes(s.Terminus)
	bytes := recordBytes + nameCopies*names + addressCopies*len(s.Address) + selectorCopies*len(s.Selector)
	bytes += formerBytes * countFormer(s.Revision)
	if s.view().filtered() {
		bytes += viewBytes*model.CountElements(s.Address) + selector.CostOf(s.Selector).Memory
	}
	if s.Pending != nil {
		// An edit of the address or selector is unfinished, so count s both as it is now and as it will be after the edit.
		return uint64(bytes) + s.rebound(s.Pending).memory()
	}
	return uint64(bytes)
}

func capabilityBytes(t *pb.Terminus) (n int) {
	for _, capability := range t.GetCapabilities() {
		n += len(capability)
	}
	return n
}

// accounts holds the usage of each user. The zero value is empty and ready for use.
type accounts struct {
	byUser map[string]usage // users whose usage is zero have no entry
	total  usage
}

func (a *accounts) charge(user string, u usage) {
	a.total = a.total.plus(u)
	a.set(user, a.byUser[user].plus(u))
}

func (a *accounts) refund(user string, u usage) {
	a.total = a.total.minus(u)
	a.set(user, a.byUser[user].minus(u))
}

func (a *accounts) set(user string, u usage) {
	switch {
	case u == usage{}:
		delete(a.byUser, user)
	case a.byUser == nil:
		a.byUser = map[string]usage{user: u}
	default:
		a.byUser[user] = u
	}
}

func (u *usage) grow(bytes uint64) {
	var carry uint64
	u.low, carry = bits.Add64(u.low, bytes, 0)
	u.high += carry
}

func (u *usage) shrink(bytes uint64) {
	var borrow uint64
	u.low, borrow = bits.Sub64(u.low, bytes, 0)
	u.high -= borrow
}

// plus returns the sum of two usages.
func (u usage) plus(v usage) usage {
	u.grow(v.low)
	u.high += v.high
	u.subs += v.subs
	u.queues += v.queues
	u.records += v.records
	u.memory += v.memory
	u.endedMemory += v.endedMemory
	u.exchanges += v.exchanges
	return u
}

// minus undoes plus.
func (u usage) minus(v usage) usage {
	u.shrink(v.low)
	u.high -= v.high
	u.subs -= v.subs
	u.queues -= v.queues
	u.records -= v.records
	u.memory -= v.memory
	u.endedMemory -= v.endedMemory
	u.exchanges -= v.exchanges
	return u
}

// reservedBytes returns the sum of max-bytes, or model.Unlimited if it overflows.
func (u usage) reservedBytes() uint64 {
	if u.high > 0 {
		return model.Unlimited
	}
	return u.low
}

// remaining returns how much of maxBytes, a user's cap on the sum of max-bytes, u leaves unused.
func (u usage) remaining(maxBytes uint64) uint64 {
	if u.high > 0 || u.low >= maxBytes {
		return 0
	}
	return maxBytes - u.low
}

func (u usage) exceeds(caps model.UserCaps) bool {
	tooManyBytes := caps.MaxBytes != model.Unlimited && (u.high > 0 || u.low > caps.MaxBytes)
	return u.subs > caps.MaxSubscriptions || tooManyBytes
}

// grant returns the max-bytes to give a subscription whose max-bytes is to change from current to wanted. u is the usage of the
// subscription's payer, and must include current. An increase is limited to the unused part of caps.MaxBytes. If the cap was
// lowered and the payer now exceeds it, grant does not reduce max-bytes on that account, because that would drop messages.
func (u usage) grant(caps model.UserCaps, current, wanted uint64) uint64 {
	if wanted <= current || caps.MaxBytes == model.Unlimited {
		return wanted
	}
	return min(wanted, current+u.remaining(caps.MaxBytes))
}

// PreviewLimits returns the limits that each of the given subscriptions would have under policy. The subscriptions draw on their
// users' free quota in the order given.
func PreviewLimits(policy *model.Policy, all []*pb.SubscriptionInfo) []model.Limits {
	used := usageByPayer(all)
	out := make([]model.Limits, len(all))
	for i := range all {
		out[i] = limitsRequestOf(all[i]).limits(policy)
		if ended(all[i]) {
			continue
		}
		u := used[payerOf(all[i])]
		current := rpc.Limits(all[i].Limits).MaxBytes
		out[i].MaxBytes = u.grant(policy.CapsFor(payerOf(all[i])), current, out[i].MaxBytes)
		u.shrink(current)
		u.grow(out[i].MaxBytes)
		used[payerOf(all[i])] = u
	}
	return out
}

// payerOf is like Subscription.payer, for a pb.SubscriptionInfo.
func payerOf(i *pb.SubscriptionInfo) string { return cmp.Or(i.Creator, i.Owner) }

func ended(i *pb.SubscriptionInfo) bool {
	return i.State == Removing.String() || i.State == Deleted.String()
}

func usageByPayer(all []*pb.SubscriptionInfo) map[string]usage {
	used := map[string]usage{}
	for _, info := range all {
		if !ended(info) {
			user := payerOf(info)
			used[user] = used[user].plus(liveUsage(info.HasQueueName(), rpc.Limits(info.Limits).MaxBytes))
		}
	}
	return used
}
