package meta

import (
	"math/bits"

	"github.com/posthouse/posthouse/waypoint/model"
)

// usage is what one user's subscriptions take of its caps: those that have been removed don't count.
type usage struct {
	subs      uint64
	high, low uint64 // the sum of their max-bytes, any of which may be Unlimited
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

// with is both together.
func (u usage) with(v usage) usage {
	u.grow(v.low)
	u.high += v.high
	u.subs += v.subs
	return u
}

// left is how much a cap leaves.
func (u usage) left(most uint64) uint64 {
	if u.high > 0 || u.low >= most {
		return 0
	}
	return most - u.low
}

func (u usage) above(caps model.UserCaps) bool {
	return u.subs > caps.MaxSubscriptions || caps.MaxBytes != model.Unlimited && (u.high > 0 || u.low > caps.MaxBytes)
}

// grant is the max-bytes that a subscription gets which has some, counted in u, and wants others: never more than what is left besides. What it has
// stays its own, also when the cap is lowered, since a backlog would go with it.
func (u usage) grant(caps model.UserCaps, has, wants uint64) uint64 {
	if wants <= has || caps.MaxBytes == model.Unlimited {
		return wants
	}
	return min(wants, has+u.left(caps.MaxBytes))
}

// Follow gives the limits that the subscriptions in all get by a policy, in the same order, and as they would one after the other.
func Follow(policy *model.Policy, all []Info) []model.Limits {
	used := map[string]usage{}
	for i := range all {
		if !ended(&all[i]) {
			u := used[all[i].Owner]
			u.add(all[i].Limits.MaxBytes)
			used[all[i].Owner] = u
		}
	}
	out := make([]model.Limits, len(all))
	for i := range all {
		out[i], _ = resolveFor(policy, all[i].Address, all[i].Asked, all[i].Kept && !all[i].AutoCreated)
		if ended(&all[i]) {
			continue
		}
		u, has := used[all[i].Owner], all[i].Limits.MaxBytes
		out[i].MaxBytes = u.grant(policy.CapsFor(all[i].Owner), has, out[i].MaxBytes)
		u.shrink(has)
		u.grow(out[i].MaxBytes)
		used[all[i].Owner] = u
	}
	return out
}

func ended(i *Info) bool { return i.State == Removing.String() || i.State == Deleted.String() }
