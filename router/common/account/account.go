// Package account tracks how much of each shared resource a user holds, and decides whether the user may take more (guarantee
// G15).
//
// A cap limits one user, and a bound limits all users together. One rule, [Claim.Check], covers every resource:
//
//  1. A user must stay within the cap that the policy sets for the user.
//  2. All users together must stay within the resource's bound.
//  3. The last tenth of the bound is reserved: it is refused to a user who would hold more than half of the bound.
//
// For example, with a bound of 1,000 connections and no cap, a single user can open 900 connections. The last 100 remain
// available to other users.
//
// Equal shares were rejected, because most clusters have one busy user, who should get nearly everything without configuration.
//
// A [Ledger] counts what users hold at one node. Code that owns replicated state needs no Ledger: it derives the counts from that
// state, and checks a Claim directly.
//
// # Terms
//
//   - cap, bound: as above. In the glossary, a cap is the highest value of a limit, and a bound need not cover all users.
//   - claim: a user's request for more of a resource, with the numbers that decide the request ([Claim]).
//   - share: the amount that rules 2 and 3 allow one user. [OverShare] is the verdict when rule 3 refuses a claim.
//   - ledger, account: a Ledger has one [Account] for each user, which counts what the user "holds" of each [Kind] of resource.
//   - take, charge, release: [Account.Take] adds to what a user holds if the claim is granted, [Account.Charge] adds without a
//     check, and [Account.Release] subtracts.
//   - debt: the time until a [Rate] has earned all the tokens that callers have reserved.
package account

import (
	"cmp"
	"fmt"
	"math"
	"strconv"
	"strings"
)

// Unlimited disables a cap or a bound. The value 0 has the same effect.
const Unlimited = math.MaxUint64

// Resource describes something that users share.
type Resource struct {
	Name    string // shown in refusals, metrics and `user show`, such as "connections"
	Cap     string // the name of the cap in the policy, such as "max-connections"; empty if there is none
	Setting string // the setting that determines the bound; empty if the bound is fixed
	Remedy  string // advice for a client that hits the bound; default: "release some"
	Bytes   bool   // whether amounts are bytes, not counts
}

func (r Resource) format(amount uint64) string {
	switch {
	case !r.Bytes:
		return strconv.FormatUint(amount, 10)
	case amount < 1<<20:
		return fmt.Sprintf("%d bytes", amount)
	}
	return fmt.Sprintf("%.1f MiB", float64(amount)/(1<<20))
}

// Claim is a user's request for more of a resource. All numbers are in the resource's unit.
type Claim struct {
	Resource Resource
	User     string // empty if clients do not log in
	Amount   uint64 // what the user asks for
	Held     uint64 // what the user holds already
	Total    uint64 // what all users hold already, including Held
	Cap      uint64 // the most that this user may hold
	Bound    uint64 // the most that all users may hold
}

// Verdict is the result of a Claim.
type Verdict uint8

const (
	Granted   Verdict = iota
	OverCap           // the user would exceed Claim.Cap
	OverBound         // all users together would exceed Claim.Bound
	OverShare         // the user would hold over half of Claim.Bound, and enter its reserved last tenth
)

// Verdict decides whether the claim is granted. Unlike Check, Verdict never allocates.
func (c Claim) Verdict() Verdict {
	if isLimit(c.Cap) && exceeds(c.Held, c.Amount, c.Cap) {
		return OverCap
	}
	if !isLimit(c.Bound) {
		return Granted
	}
	if exceeds(c.Total, c.Amount, c.Bound) {
		return OverBound
	}
	// Apply rule 3 to what the user would hold after the claim. Otherwise a user who holds nothing yet could take the whole bound
	// with one large claim.
	holdsMajority := exceeds(c.Held, c.Amount, c.Bound/2)
	entersReserve := exceeds(c.Total, c.Amount, c.Bound-c.Bound/10)
	if IsUser(c.User) && holdsMajority && entersReserve {
		return OverShare
	}
	return Granted
}

// Check returns nil if the claim is granted, and a *Refusal otherwise.
func (c Claim) Check() error {
	if verdict := c.Verdict(); verdict != Granted {
		return &Refusal{Claim: c, Reason: verdict}
	}
	return nil
}

// IsUser reports whether name belongs to a logged-in user. Only such users must leave the last tenth of a bound for others. The
// result is false for "" and "anonymous", which all clients without a login share, and for system names, which begin with '$'.
func IsUser(name string) bool {
	return name != "" && name != "anonymous" && !strings.HasPrefix(name, "$")
}

func isLimit(limit uint64) bool { return limit != 0 && limit != Unlimited }

// exceeds reports whether held+amount > limit, without overflow.
func exceeds(held, amount, limit uint64) bool {
	return held > limit || amount > limit-held
}

// Refusal is the error for a claim that was not granted. The error text names the cap or setting, and is meant for the client.
type Refusal struct {
	Claim  Claim
	Reason Verdict
}

func (r *Refusal) Error() string {
	claim := r.Claim
	resource := claim.Resource
	remedy := cmp.Or(resource.Remedy, "release some")
	if resource.Setting != "" {
		remedy += ", or raise " + resource.Setting
	}
	switch r.Reason {
	case OverCap:
		return fmt.Sprintf("%s: user %q holds %s, and its cap %s is %s; release some, or raise the cap in the policy",
			resource.Name, claim.User, resource.format(claim.Held), resource.Cap, resource.format(claim.Cap))
	case OverShare:
		return fmt.Sprintf("%s: user %q holds %s of %s, and the last tenth is reserved for other users; %s",
			resource.Name, claim.User, resource.format(claim.Held), resource.format(claim.Bound), remedy)
	}
	return fmt.Sprintf("%s: %s of %s are in use; %s",
		resource.Name, resource.format(claim.Total), resource.format(claim.Bound), remedy)
}
