package rpc

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
)

// Policy says how addresses are treated, cluster-wide: it is meta's state, and travels in Lease as JSON. Fields that a
// reader does not know are skipped.
type Policy struct {
	// Addresses are rules. Of those whose pattern matches an address the most specific one counts, whatever their order: the one that matches
	// nothing that the others don't.
	Addresses []AddressPolicy `json:"addresses,omitempty"`
	// Default is for addresses that no pattern matches, and says what a rule does not say, but for yes and no. Its Pattern is empty.
	Default AddressPolicy `json:"default"`

	Users

	tree  *branch             // Prepare
	tombs map[string]struct{} // likewise: where dead letters go
}

// AddressPolicy is the policy of the addresses that match Pattern.
type AddressPolicy struct {
	// Pattern is an address whose segments, separated by '/' or '.', may be '*' (any one segment), the last one '#' (any number of segments, also none).
	Pattern string `json:"pattern,omitempty"`
	// Isolated says what a router that has lost its lease does with publishes to addresses that it does not know as captured.
	Isolated Isolated `json:"isolated,omitempty"`
	// Unrouted says how a publish is answered that nobody wants: accept or release.
	Unrouted Unrouted `json:"unrouted,omitempty"`
	// Settlement says when a publish that nothing stores is accepted: on enqueue, or when a subscriber accepts it.
	Settlement Settlement `json:"settlement,omitempty"`
	// Distribution says who gets a message: multicast, closest or balanced. Only of multicast addresses anything is kept.
	Distribution Distribution `json:"distribution,omitempty"`
	// Priority says how urgent messages are on their way between nodes.
	Priority Priority `json:"priority,omitempty"`
	// Defaults are the limits of a subscription that does not name its own; Caps are the highest ones it may name. Unlimited: no cap.
	Defaults Limits `json:"defaults,omitzero"`
	Caps     Limits `json:"caps,omitzero"`
	// AllowReject: subscriptions may ask for overflow `reject`.
	AllowReject bool `json:"allow_reject,omitempty"`
	// Deduplicate says whose messages are kept once though they are published again. DeduplicateMS and DeduplicateMessages are their KeyWindow; 0: as
	// in DefaultKeyWindow.
	Deduplicate         Deduplicate `json:"deduplicate,omitempty"`
	DeduplicateMS       uint64      `json:"deduplicate_ms,omitempty"`
	DeduplicateMessages uint64      `json:"deduplicate_messages,omitempty"`
	// Kept: what is published is kept for whoever comes, also if nobody has subscribed durably: all receivers on the address share one subscription,
	// which is made when the address is used first.
	Kept bool `json:"kept,omitempty"`
	// AutoCreateQueues is "false" if clients may not create queues by using them. See MayAutoCreate.
	AutoCreateQueues string `json:"auto_create_queues,omitempty"`
	// DeadLetters is the address where goes what subscriptions have rejected, or failed too often, and with DeadLetterExpired what has expired. It has to be kept.
	// "": nowhere, unless the default says so; NoDeadLetters: nowhere.
	DeadLetters       string `json:"dead_letters,omitempty"`
	DeadLetterExpired bool   `json:"dead_letter_expired,omitempty"`
}

// AllowsQueue reports whether the address can be a queue: the policy makes it one, or does not set its distribution.
func (a *AddressPolicy) AllowsQueue() bool { return a.Kept || a.Distribution == "" }

// MayAutoCreate reports whether a client that expects a queue at the address may create it.
func (a *AddressPolicy) MayAutoCreate() bool { return a.AllowsQueue() && a.AutoCreateQueues != "false" }

// NoDeadLetters says that an address has none, whatever the default says.
const NoDeadLetters = "none"

// Deduplicate says who is a producer, whose messages are known by their message-ids.
type Deduplicate string

const (
	DeduplicateProducer  Deduplicate = "producer"  // a user, with the name that a link gives; links without one have none. The default.
	DeduplicateContainer Deduplicate = "container" // where a link gives no name: a user, with the client's container-id
)

// DefaultKeyWindow is long enough for a client to notice that its connection is lost, to try several nodes, and to begin a file of a
// hundred thousand lines again.
var DefaultKeyWindow = KeyWindow{Millis: 600_000, Messages: 100_000}

// KeyWindow is for how long messages to the address are known.
func (a *AddressPolicy) KeyWindow() KeyWindow {
	w := KeyWindow{Millis: a.DeduplicateMS, Messages: a.DeduplicateMessages}
	if w.Millis == 0 {
		w.Millis = DefaultKeyWindow.Millis
	}
	if w.Messages == 0 {
		w.Messages = DefaultKeyWindow.Messages
	}
	return w
}

// Isolated is what a router without a lease does with publishes that may be captured unbeknown to it.
type Isolated string

const (
	IsolatedDirect Isolated = "direct" // deliver them to live subscribers, count and report them. The default.
	IsolatedRefuse Isolated = "refuse"
)

// Unrouted is how a publish is answered that nobody wants.
type Unrouted string

const (
	UnroutedAccept  Unrouted = "accept" // the default
	UnroutedRelease Unrouted = "release"
)

// Settlement says when a topic publish that nothing stores is accepted.
type Settlement string

const (
	SettlementOnEnqueue Settlement = "on-enqueue" // when it is queued for the subscribers; the default
	SettlementEndToEnd  Settlement = "end-to-end" // when a subscriber accepts it
)

// Priority is that of a message on its way between nodes: 0 to 9, as in its header, whatever that says.
type Priority string

// PriorityOwn: each message's own. The default.
const PriorityOwn Priority = "own"

var priorities = []Priority{PriorityOwn, "0", "1", "2", "3", "4", "5", "6", "7", "8", "9"}

// Number is the priority that all messages have; false: each has its own.
func (p Priority) Number() (n uint8, all bool) {
	if len(p) == 1 && p[0] >= '0' && p[0] <= '9' {
		return p[0] - '0', true
	}
	return 0, false
}

// Distribution says who gets a message.
type Distribution string

const (
	Multicast Distribution = "multicast" // everybody who is there, and every durable subscription. The default.
	Closest   Distribution = "closest"   // one, at the publisher's own node while somebody there takes it
	Balanced  Distribution = "balanced"  // one, who has the fewest that are not settled
)

// Anycast tells whether each message goes to one consumer only, and none is kept.
func (d Distribution) Anycast() bool { return d == Closest || d == Balanced }

// ParsePolicy reads a Policy from JSON, checks it, and prepares it. It may have ties: what is in force is read, whatever it says.
func ParsePolicy(b []byte) (*Policy, error) {
	p := new(Policy)
	if err := json.Unmarshal(b, p); err != nil {
		return nil, fmt.Errorf("policy: %w", err)
	}
	if err := p.Validate(); err != nil {
		return nil, err
	}
	p.Prepare()
	return p, nil
}

// Prepare makes For fast. It is called before the policy is shared; its rules must not change any more.
func (p *Policy) Prepare() {
	rules := slices.Clone(p.Addresses)
	for i := range rules {
		for _, f := range fields {
			if f.inherit != nil {
				f.inherit(&rules[i], &p.Default)
			}
		}
		if rules[i].Kept {
			rules[i].Distribution = "" // what the others say is not meant for it
		}
	}
	p.tree = newTree(rules)
	p.tombs = map[string]struct{}{p.Default.DeadLetters: {}}
	for i := range rules {
		p.tombs[rules[i].DeadLetters] = struct{}{}
	}
	p.Users.prepare()
}

// Check says what is wrong with a Policy that is to be put in force.
func (p *Policy) Check() error {
	if err := p.Validate(); err != nil {
		return err
	}
	seen := make(map[string]bool, len(p.Addresses))
	for i := range p.Addresses {
		pattern := p.Addresses[i].Pattern
		if seen[pattern] {
			return fmt.Errorf("policy: the pattern %q stands twice; put all its fields in one rule", pattern)
		}
		seen[pattern] = true
	}
	if ties := p.Ties(1); len(ties) > 0 {
		return fmt.Errorf("policy: %v", ties[0])
	}
	return p.checkDeadLetters()
}

// checkDeadLetters wants dead letters to be kept where they go.
func (p *Policy) checkDeadLetters() error {
	ready := *p
	ready.Prepare()
	for _, a := range append([]AddressPolicy{p.Default}, p.Addresses...) {
		if to := a.DeadLetters; to != "" && to != NoDeadLetters && !ready.For(to).Kept {
			of := "default policy"
			if a.Pattern != "" {
				of = fmt.Sprintf("policy of %q", a.Pattern)
			}
			return fmt.Errorf("%s: dead-letters: nothing is kept at %q: add a rule with pattern: %q and kept: true", of, to, to)
		}
	}
	return nil
}

// DeadLettersOf is where a message goes that a subscription on an address gives up for its own sake, or because it has expired; "": nowhere. A dead letter
// goes nowhere else.
func (p *Policy) DeadLettersOf(address string, expired bool) string {
	rule := p.For(address)
	if _, dead := p.tombs[address]; dead || rule.DeadLetters == NoDeadLetters || expired && !rule.DeadLetterExpired {
		return ""
	}
	return rule.DeadLetters
}

// HoldsDeadLetters says whether an address is one where dead letters go.
func (p *Policy) HoldsDeadLetters(address string) bool {
	_, dead := p.tombs[address]
	return dead && address != "" && address != NoDeadLetters
}

// DeadLetterAddresses lists where dead letters go, by name.
func (p *Policy) DeadLetterAddresses() (list []string) {
	for address := range p.tombs {
		if p.HoldsDeadLetters(address) {
			list = append(list, address)
		}
	}
	slices.Sort(list)
	return list
}

// Validate says what is wrong with the rules of a Policy, one by one.
func (p *Policy) Validate() error {
	for i := range p.Addresses {
		if err := p.Addresses[i].validate(); err != nil {
			return fmt.Errorf("policy of %q: %w", p.Addresses[i].Pattern, err)
		}
		if p.Addresses[i].Pattern == "" {
			return fmt.Errorf("policy: address %d has no pattern", i+1)
		}
	}
	if err := p.Default.validate(); err != nil {
		return fmt.Errorf("default policy: %w", err)
	}
	return p.Users.validate()
}

func (a *AddressPolicy) validate() error {
	switch a.Isolated {
	case "", IsolatedDirect, IsolatedRefuse:
	default:
		return fmt.Errorf("isolated %q: must be direct or refuse", a.Isolated)
	}
	switch a.Unrouted {
	case "", UnroutedAccept, UnroutedRelease:
	default:
		return fmt.Errorf("unrouted %q: must be accept or release", a.Unrouted)
	}
	switch a.Settlement {
	case "", SettlementOnEnqueue, SettlementEndToEnd:
	default:
		return fmt.Errorf("settlement %q: must be on-enqueue or end-to-end", a.Settlement)
	}
	switch a.Distribution {
	case "", Multicast, Closest, Balanced:
	default:
		return fmt.Errorf("distribution %q: must be multicast, closest or balanced", a.Distribution)
	}
	if a.Priority != "" && !slices.Contains(priorities, a.Priority) {
		return fmt.Errorf("priority %q: must be own, or 0 to 9", a.Priority)
	}
	switch a.Deduplicate {
	case "", DeduplicateProducer, DeduplicateContainer:
	default:
		return fmt.Errorf("deduplicate %q: must be producer or container", a.Deduplicate)
	}
	if v := a.AutoCreateQueues; v != "" && v != "true" && v != "false" {
		return fmt.Errorf("auto-create-queues %q: must be true or false", v)
	}
	if a.Kept && a.Distribution.Anycast() {
		return fmt.Errorf("kept and distribution %s exclude each other: of what goes to one consumer at once nothing is kept", a.Distribution)
	}
	if i := strings.Index(a.Pattern, "#"); i >= 0 && i != len(a.Pattern)-1 {
		return fmt.Errorf("'#' may only be the last segment")
	}
	return nil
}

// ownAddresses is the policy of addresses that belong to the nodes: no pattern is meant for them.
var ownAddresses AddressPolicy

// For finds the policy of an address: its rule, with what the default says where that says nothing. It does not allocate once the policy is
// prepared.
func (p *Policy) For(address string) *AddressPolicy {
	if strings.HasPrefix(address, "$") {
		return &ownAddresses
	}
	if p.tree == nil {
		if len(p.Addresses) == 0 {
			return &p.Default
		}
		unprepared := *p
		unprepared.Prepare()
		return unprepared.For(address)
	}
	if rule := p.tree.find(address); rule != nil {
		return rule
	}
	return &p.Default
}

// Match tells whether an address matches a pattern of AddressPolicy. Segments are separated by '/' or '.', and a pattern's separators
// are the address's.
func Match(pattern, address string) bool {
	for {
		if pattern == "#" {
			return true
		}
		p, psep, prest := cutSegment(pattern)
		a, asep, arest := cutSegment(address)
		if p != a && p != "*" {
			return false
		}
		if psep == 0 || asep == 0 {
			// "a/#" matches "a", too.
			return psep == asep || (psep != 0 && prest == "#")
		}
		if psep != asep {
			return false
		}
		pattern, address = prest, arest
	}
}

// cutSegment splits off the first segment; sep is 0 behind the last.
func cutSegment(s string) (segment string, sep byte, rest string) {
	for i := 0; i < len(s); i++ {
		if s[i] == '/' || s[i] == '.' {
			return s[:i], s[i], s[i+1:]
		}
	}
	return s, 0, ""
}
