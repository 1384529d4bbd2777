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
	numKinds
)

var resources = [numKinds]Resource{
	Connections: {Name: "connections", Cap: "max-connections", Setting: "amqp.max-connections"},
	Links:       {Name: "links", Cap: "max-links", Setting: "amqp.max-node-links"},
}

// Resource describes the kind.
func (k Kind) Resource() Resource { return resources[k] }

// Amounts has a number for each Kind.
type Amounts [numKinds]uint64

// Ledger counts what each user holds at one node. It is safe for concurrent use.
type Ledger struct {
	bounds Amounts
	caps   func(user string) Amounts
	totals [numKinds]atomic.Int64 // the sums over all accounts, including forgotten ones

	mu       sync.Mutex // guards accounts, and makes Take's check and charge one step
	accounts map[string]*Account
}

// NewLedger returns an empty ledger. It calls caps for every claim, so a new policy applies at once.
func NewLedger(bounds Amounts, caps func(user string) Amounts) *Ledger {
	return &Ledger{bounds: bounds, caps: caps, accounts: map[string]*Account{}}
}

// Account returns the user's account, which it creates on first use.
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

// Forget drops a removed user's account from the ledger. What it holds still counts until it is released.
func (l *Ledger) Forget(user string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.accounts, user)
}

// Usage is what one user holds of one resource. Cap and Bound are as in Claim.
type Usage struct {
	User     string
	Resource Resource
	Held     uint64
	Cap      uint64
	Bound    uint64
	Refusals uint64 // since the account was created
}

// Usage returns a row for each user and kind, in that order.
func (l *Ledger) Usage() []Usage {
	l.mu.Lock()
	accounts := make([]*Account, 0, len(l.accounts))
	for _, account := range l.accounts {
		accounts = append(accounts, account)
	}
	l.mu.Unlock()
	slices.SortFunc(accounts, func(a, b *Account) int { return cmp.Compare(a.user, b.user) })

	var rows []Usage
	for _, account := range accounts {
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
	}
	return rows
}

// Account is one user's part of a Ledger. It is safe for concurrent use.
type Account struct {
	ledger   *Ledger
	user     string
	held     [numKinds]atomic.Int64
	refusals [numKinds]atomic.Uint64
}

// User returns the user's name.
func (a *Account) User() string { return a.user }

// Held returns what the user holds.
func (a *Account) Held(kind Kind) uint64 { return uint64(a.held[kind].Load()) }

// Take charges amount to the user, or returns a *Refusal. The caller must Release what it took.
func (a *Account) Take(kind Kind, amount uint64) error {
	ledger := a.ledger
	caps := ledger.caps(a.user)
	ledger.mu.Lock()
	defer ledger.mu.Unlock()
	claim := Claim{
		Resource: kind.Resource(),
		User:     a.user,
		Amount:   amount,
		Held:     a.Held(kind),
		Total:    uint64(ledger.totals[kind].Load()),
		Cap:      caps[kind],
		Bound:    ledger.bounds[kind],
	}
	if err := claim.Check(); err != nil {
		a.refusals[kind].Add(1)
		return err
	}
	a.add(kind, int64(amount))
	return nil
}

// Release returns an amount that was charged to the user.
func (a *Account) Release(kind Kind, amount uint64) { a.add(kind, -int64(amount)) }

func (a *Account) add(kind Kind, delta int64) {
	a.held[kind].Add(delta)
	a.ledger.totals[kind].Add(delta)
}
