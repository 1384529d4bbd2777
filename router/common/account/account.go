// Package account charges users for what they hold, and decides who may take more (guarantee G15).
//
// One rule, [Claim.Check], covers every resource:
//
//  1. A user stays within the cap that the policy gives it.
//  2. All users together stay within the resource's bound.
//  3. The last tenth of the bound is refused to a user who holds more than half of it.
//
// Equal shares were rejected: most clusters have one busy user, who should get nearly everything without configuration.
//
// A [Ledger] counts what is held at one node. Owners of replicated state derive their counts from that state, and
// check a Claim directly.
package account

import (
	"cmp"
	"fmt"
	"math"
	"strconv"
	"strings"
)

// Unlimited turns a cap or a bound off, as does 0.
const Unlimited = math.MaxUint64

// Resource describes something that users share.
type Resource struct {
	Name    string // in refusals, metrics and `user show`, such as "connections"
	Cap     string // the policy's user cap, such as "max-connections"; empty if there is none
	Setting string // the setting that determines the bound; empty if the bound is fixed
	Remedy  string // for a refusal at the bound; default "release some"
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
	User     string // empty without logins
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
	OverCap           // the user would exceed its cap
	OverBound         // the resource is used up
	OverShare         // the remainder is reserved for other users
)

// Verdict decides the claim. Unlike Check, it never allocates.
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
	// The amount counts as held, or one large claim could take everything.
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

// IsUser reports whether name is a user's login. The empty name and "anonymous" stand for all clients without one,
// and names that begin with '$' belong to the system. Neither has to leave a share for others.
func IsUser(name string) bool {
	return name != "" && name != "anonymous" && !strings.HasPrefix(name, "$")
}

func isLimit(limit uint64) bool { return limit != 0 && limit != Unlimited }

// exceeds reports whether held+amount > limit, without overflow.
func exceeds(held, amount, limit uint64) bool {
	return held > limit || amount > limit-held
}

// Refusal is the error for a claim that was not granted. Its text names the cap or setting, and is meant for the client.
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
