package meta

import (
	"math/bits"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/model"
)

// usage is what one user's subscriptions count against the user's caps. Removing and Deleted subscriptions do not
// count.
type usage struct {
	subs      uint64
	high, low uint64 // the 128-bit sum of their max-bytes, any of which may be model.Unlimited
}

func (u *usage) add(bytes uint64) {
	u.subs++
	u.grow(bytes)
}

func (u *usage) grow(bytes uint64) {
	var carry uint64
	u.low, carry = bits.Add64(u.low, bytes, 0)
	u.high += carry
}

func (u *usage) remove(bytes uint64) {
	u.subs--
	u.shrink(bytes)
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
	return u
}

// remaining returns how many bytes are left under maxBytes.
func (u usage) remaining(maxBytes uint64) uint64 {
	if u.high > 0 || u.low >= maxBytes {
		return 0
	}
	return maxBytes - u.low
}

func (u usage) exceeds(caps model.UserCaps) bool {
	return u.subs > caps.MaxSubscriptions || caps.MaxBytes != model.Unlimited && (u.high > 0 || u.low > caps.MaxBytes)
}

// grant returns the max-bytes for a subscription that has current, which u includes, and requests wanted. It may grow
// by what the cap leaves. A lower cap never shrinks it, because that would drop messages.
func (u usage) grant(caps model.UserCaps, current, wanted uint64) uint64 {
	if wanted <= current || caps.MaxBytes == model.Unlimited {
		return wanted
	}
	return min(wanted, current+u.remaining(caps.MaxBytes))
}

// PreviewLimits returns the limits that each subscription in all would have under policy, if they were adjusted in that
// order.
func PreviewLimits(policy *model.Policy, all []*pb.SubscriptionInfo) []model.Limits {
	used := usageByOwner(all)
	out := make([]model.Limits, len(all))
	for i := range all {
		out[i], _ = resolveFor(policy, all[i].Address, rpc.Limits(all[i].RequestedLimits), all[i].Queue && !all[i].AutoCreated)
		if ended(all[i]) {
			continue
		}
		u, current := used[all[i].Owner], rpc.Limits(all[i].Limits).MaxBytes
		out[i].MaxBytes = u.grant(policy.CapsFor(all[i].Owner), current, out[i].MaxBytes)
		u.shrink(current)
		u.grow(out[i].MaxBytes)
		used[all[i].Owner] = u
	}
	return out
}

func ended(i *pb.SubscriptionInfo) bool {
	return i.State == Removing.String() || i.State == Deleted.String()
}

func usageByOwner(all []*pb.SubscriptionInfo) map[string]usage {
	used := map[string]usage{}
	for _, info := range all {
		if !ended(info) {
			u := used[info.Owner]
			u.add(rpc.Limits(info.Limits).MaxBytes)
			used[info.Owner] = u
		}
	}
	return used
}
