package account

// Tally counts what each user holds of one resource that has no cap. Unlike a Ledger it is not safe for concurrent use.
// The zero value is empty and ready for use.
type Tally struct {
	held  map[string]int64 // has no zero values
	total int64
}

// Add charges amount to a user, or returns it if it is negative.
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

// Held returns what a user holds.
func (t *Tally) Held(user string) int64 { return t.held[user] }

// Total returns what all users hold.
func (t *Tally) Total() int64 { return t.total }

// Allows reports whether a user's Claim for amount would be granted.
func (t *Tally) Allows(user string, amount, bound int64) bool {
	claim := Claim{User: user, Amount: uint64(amount), Held: uint64(t.held[user]), Total: uint64(t.total), Bound: uint64(bound)}
	return claim.Verdict() == Granted
}

// Excess is for a resource that is taken back instead of being refused. It returns the user who is furthest beyond its
// share of bound, and by how much. The amount is 0 if no user is.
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
