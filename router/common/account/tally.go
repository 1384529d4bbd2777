package account

// Tally counts how much each user holds of a single resource that has no per-user cap. Unlike a Ledger, a Tally is not safe for
// concurrent use. The zero value is empty and ready for use.
type Tally struct {
	held  map[string]int64 // by user; an entry that drops to zero is deleted
	total int64
}

// Add charges amount to a user. A negative amount releases an earlier charge.
func (t *Tally) Add(user string, amount int64) {
	if t.held == nil {
		t.held = map[string]int64{}
	}
	t.total += amount
	t.held[user] += amount
	if amount <= 0 && t.held[user] == 0 {
		delete(t.held, user)
	}
}

// Held returns the amount that a user holds.
func (t *Tally) Held(user string) int64 { return t.held[user] }

// Total returns the amount that all users hold together.
func (t *Tally) Total() int64 { return t.total }

// Allows reports whether a user may take this additional amount. bound is the limit for all users together. The last 10% of bound
// is denied to a user who would hold more than half of bound; see Claim.Verdict.
func (t *Tally) Allows(user string, amount, bound int64) bool {
	claim := Claim{User: user, Amount: uint64(amount), Held: uint64(t.held[user]), Total: uint64(t.total), Bound: uint64(bound)}
	return claim.Verdict() == Granted
}

// Excess returns which user must give back how much, for a resource that is reclaimed later instead of being refused up front.
// The amount is 0 unless the total exceeds 90% of bound, and some user holds more than half of bound. That user must give back
// until one of these two conditions no longer holds.
//
// For example, if bound is 1,000, the total is 950, and one user holds 800, that user must give back 50.
func (t *Tally) Excess(bound int64) (user string, amount int64) {
	inReserve := t.total - (bound - bound/10)
	if inReserve <= 0 {
		return "", 0
	}
	for name, held := range t.held {
		if IsUser(name) && held-bound/2 > amount {
			user = name
			amount = held - bound/2
		}
	}
	return user, min(amount, inReserve)
}
