package account

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"
)

// Kind identifies a resource that a Ledger counts.
type Kind uint8

const (
	Connections Kind = iota
	Links
	// ConnectionMemory is the memory, in bytes, that connections, sessions, links and transactions hold for their whole lifetime.
	ConnectionMemory
	// Buffers is the memory, in bytes, that a connection borrows temporarily for partly received frames and outgoing data. If
	// none is available, the connection waits, or continues without the extra memory.
	Buffers
	numKinds
)

var resources = [numKinds]Resource{
	Connections: {Name: "connections", Cap: "max-connections", Setting: "amqp.max-connections"},
	Links:       {Name: "links", Cap: "max-links", Setting: "amqp.max-node-links"},

	ConnectionMemory: {Name: "connection memory", Setting: "memory", Bytes: true},
	Buffers:          {Name: "connection buffers", Setting: "memory", Bytes: true},
}

var publishRate = Resource{Name: "messages per second", Cap: "max-publish-rate"}

// Resource returns the description of the resource that k identifies.
func (k Kind) Resource() Resource { return resources[k] }

// Amounts holds an amount for each Kind.
type Amounts [numKinds]uint64

// Ledger counts the connections, links and memory that each user holds at one node, and enforces two kinds of limit. A cap limits
// one user, and a bound limits all users together. A Ledger is safe for concurrent use.
type Ledger struct {
	bounds Amounts
	caps   func(user string) Amounts
	totals [numKinds]atomic.Int64 // the sums over all accounts, including those that Ledger.Forget has removed

	mu       sync.Mutex // guards accounts, and makes Account.Take atomic
	accounts map[string]*Account
}

// NewLedger returns an empty ledger with the given bounds for all users together. The callback looks up one user's caps. It runs
// at every Account.Take of a capped resource, so a new policy applies immediately.
func NewLedger(bounds Amounts, caps func(user string) Amounts) *Ledger {
	return &Ledger{bounds: bounds, caps: caps, accounts: map[string]*Account{}}
}

// Account returns the user's account, creating the account on first use.
func (l *Ledger) Account(user string) *Account {
	l.mu.Lock()
	defer l.mu.Unlock()
	account := l.accounts[user]
	if account == nil {
		account = &Account{ledger: l, user: user}
		l.accounts[user] = account
	}
	return account
}

// Unlisted returns a new account for a holder that is not a user, such as an edge router. The account has no caps, and does not
// appear in Usage.
func (l *Ledger) Unlisted(name string) *Account {
	return &Account{ledger: l, user: name, unlisted: true}
}

// Total returns the amount of a resource that all accounts hold together.
func (l *Ledger) Total(kind Kind) uint64 { return uint64(l.totals[kind].Load()) }

// Bound returns the maximum amount of a resource that all accounts may hold together.
func (l *Ledger) Bound(kind Kind) uint64 { return l.bounds[kind] }

// Forget drops a removed user's account from the ledger. The amounts that the account holds count toward the totals until they
// are released.
func (l *Ledger) Forget(user string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.accounts, user)
}

// Usage reports how much one user holds of one resource.
type Usage struct {
	User     string
	Resource Resource
	Held     uint64
	Cap      uint64
	Bound    uint64
	Refusals uint64 // the requests refused since the account was created
}

// Accounts returns the users' accounts, ordered by name.
func (l *Ledger) Accounts() []*Account {
	l.mu.Lock()
	accounts := make([]*Account, 0, len(l.accounts))
	for _, account := range l.accounts {
		accounts = append(accounts, account)
	}
	l.mu.Unlock()
	slices.SortFunc(accounts, func(a, b *Account) int { return cmp.Compare(a.user, b.user) })
	return accounts
}

// Usage returns a row for each user and Kind, ordered by user and then by Kind. A user with a publish rate cap has an additional
// row for that rate.
func (l *Ledger) Usage() []Usage {
	var rows []Usage
	for _, account := range l.Accounts() {
		caps := l.caps(account.user)
		for kind := range numKinds {
			rows = append(rows, Usage{
				User:     account.user,
				Resource: kind.Resource(),
				Held:     account.Held(kind),
				Cap:      caps[kind],
				Bound:    l.bounds[kind],
				Refusals: account.refusals[kind].Load(),
			})
		}
		// To save time, publishes are counted only for users with a rate cap.
		if limit := account.Publishes.Limit(); limit > 0 {
			tokens, delays := account.Publishes.recent()
			rows = append(rows, Usage{User: account.user, Resource: publishRate, Held: tokens, Cap: limit, Refusals: delays})
		}
	}
	return rows
}

// Account is one user's part of a Ledger. It is safe for concurrent use. On a nil *Account, Take always succeeds.
type Account struct {
	Publishes Rate // limits published messages; see the policy's max-publish-rate
	Overhead  Rate // limits work that moves no message, such as attaching links

	ledger   *Ledger
	user     string
	unlisted bool
	held     [numKinds]atomic.Int64
	refusals [numKinds]atomic.Uint64
}

// User returns the user's name.
func (a *Account) User() string { return a.user }

// Held returns the amount of a resource that the user holds.
func (a *Account) Held(kind Kind) uint64 { return uint64(a.held[kind].Load()) }

// Take adds amount to what the user holds, or returns a *Refusal if Claim.Check refuses the amount. If Take succeeds, the caller
// must Release the amount later.
func (a *Account) Take(kind Kind, amount uint64) error {
	if a == nil {
		return nil
	}
	var caps Amounts
	if !a.unlisted && kind.Resource().Cap != "" {
		caps = a.ledger.caps(a.user)
	}
	a.ledger.mu.Lock()
	defer a.ledger.mu.Unlock()
	claim := Claim{
		Resource: kind.Resource(),
		User:     a.user,
		Amount:   amount,
		Held:     a.Held(kind),
		Total:    a.ledger.Total(kind),
		Cap:      caps[kind],
		Bound:    a.ledger.bounds[kind],
	}
	if err := claim.Check(); err != nil {
		a.refusals[kind].Add(1)
		return err
	}
	a.Charge(kind, amount)
	return nil
}

// Within reports whether the total of all users, plus amount, is at most the given percentage of the bound. It takes no lock.
func (a *Account) Within(kind Kind, amount, percent uint64) bool {
	if a == nil || !isLimit(a.ledger.bounds[kind]) {
		return true
	}
	return !exceeds(a.ledger.Total(kind), amount, a.ledger.bounds[kind]/100*percent)
}

// Charge is like Take, but ignores the cap and the bound, and takes no lock.
func (a *Account) Charge(kind Kind, amount uint64) { a.add(kind, int64(amount)) }

// Release gives back an amount that Take or Charge has charged to the user.
func (a *Account) Release(kind Kind, amount uint64) { a.add(kind, -int64(amount)) }

func (a *Account) add(kind Kind, delta int64) {
	if a == nil || delta == 0 {
		return
	}
	a.held[kind].Add(delta)
	a.ledger.totals[kind].Add(delta)
}
