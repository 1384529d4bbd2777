package model

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// Policy configures addresses and users for the whole cluster. The meta group stores the policy, and sends it to each router with
// the router's lease. A Policy must not be modified after Prepare.
type Policy struct {
	// Rules configure addresses by pattern. The most specific matching rule wins, regardless of order.
	Rules []Rule
	// Default applies to addresses that match no rule. Default also supplies the fields that a rule leaves unset, unless the
	// field is marked Field.RuleOnly. Default.Pattern is empty.
	Default Rule

	UserPolicy

	// BrokerRules are ordered from the oldest to the newest. In a manifest, they are not part of the policy, but have their own
	// section.
	BrokerRules []BrokerRule

	builtins      builtinLimits // neither encoded nor compared; see builtin.go
	keepsBacklogs bool          // see MarkKeepsBacklogs

	// Prepare sets the fields below.
	tree             *PatternMap[*Rule]
	deadLetterQueues *PatternMap[string] // the dead-letter addresses, keyed by deadLetterPattern
	deadLetterRules  []*Rule             // the rules with a dead-letter address
	brokered         map[string]BrokerMode
	reverseBacklogs  map[string][]string // by rule name; see ReverseBacklogs
}

// Rule configures the addresses that match Pattern. Zero fields are unset. The table in fields.go describes each field.
type Rule struct {
	// Pattern is an address whose segments, separated by '/' or '.', may be wildcards: '*' matches one segment, and a
	// final '#' matches zero or more.
	Pattern      string
	Type         AddressType
	Isolated     Isolated
	Outage       Outage
	Unrouted     Unrouted
	Settlement   Settlement
	Distribution Distribution
	Priority     Priority

	// NamespaceDepth is the number of leading segments that form a namespace. Unlike most fields, NamespaceDepth also applies to
	// addresses that match a more specific rule, so call Policy.Namespace instead of reading the field from the result of
	// Policy.For. The depth 0 is stored as SingleNamespace.
	NamespaceDepth uint64

	Defaults    Limits // apply where a subscription requests no limit
	Caps        Limits // the highest limits that a client may request
	AllowReject bool   // whether a client may request OverflowReject

	Deduplicate   Deduplicate
	DedupWindowMS uint64
	DedupMessages uint64

	// RetainAgeMS and RetainBytes bound the history that is kept for replay. The history covers all addresses that match Pattern,
	// even those that have a more specific rule. See Rule.Retention.
	RetainAgeMS, RetainBytes uint64

	// AutoCreateQueues is "false" if a client's first use of a queue must not create the queue. See MayAutoCreate.
	AutoCreateQueues string
	// DeadLetterAddress is the queue for messages that were rejected or reached max-deliveries. If DeadLetterExpired is set,
	// expired messages go there too. The value NoDeadLetterAddress turns dead-lettering off, even if the default rule has an
	// address. The last segment may be UserVariable, which gives each owner a separate queue; see DeadLetterQueue.
	DeadLetterAddress string
	DeadLetterExpired bool
}

// NoDeadLetterAddress turns dead-lettering off for a rule.
const NoDeadLetterAddress = "none"

// IsQueue reports whether the rule declares its addresses to be queues.
func (r *Rule) IsQueue() bool { return r.Type == Queue }

// AllowsQueue reports whether the rule's addresses can be queues. That is the case if the rule has the type Queue, or sets
// neither a type nor a distribution.
func (r *Rule) AllowsQueue() bool { return r.IsQueue() || (r.Type == "" && r.Distribution == "") }

// MayAutoCreate reports whether a client that expects a queue at one of the rule's addresses may create the queue.
func (r *Rule) MayAutoCreate() bool { return r.AllowsQueue() && r.AutoCreateQueues != "false" }

// DedupWindow returns the rule's deduplication window, with DefaultDedupWindow for unset fields.
func (r *Rule) DedupWindow() DedupWindow {
	return DedupWindow{
		Millis:   cmp.Or(r.DedupWindowMS, DefaultDedupWindow.Millis),
		Messages: cmp.Or(r.DedupMessages, DefaultDedupWindow.Messages),
	}
}

// AddressType says whether an address is a topic or a queue. An address whose type is unset is a topic until a client
// auto-creates a queue there.
type AddressType string

const (
	Topic AddressType = "topic" // every subscriber gets a copy; only durable subscriptions store messages
	Queue AddressType = "queue" // messages are stored, and all receivers share one subscription
)

// Deduplicate selects which publishers have their messages deduplicated by message-id.
type Deduplicate string

const (
	DeduplicateProducer  Deduplicate = "producer"  // only links that name their producer; the default
	DeduplicateContainer Deduplicate = "container" // all links; the container-id stands in for a missing producer name
)

// Isolated selects what a partitioned router does with a publish when the address may have a durable subscription that the router
// does not know about.
type Isolated string

const (
	IsolatedDirect Isolated = "direct" // deliver to non-durable subscribers, and report a gap later; the default
	IsolatedRefuse Isolated = "refuse" // reject the publish
)

// Outage selects what happens to requests for a stored address while there is no quorum, uplink, memory or disk.
type Outage string

const (
	OutageWait   Outage = "wait"   // requests wait, unless the client asks otherwise; the default
	OutageReject Outage = "reject" // requests fail with an error
)

// Unrouted selects the outcome of a publish that has no subscriber. store.PolicyView.Unrouted has the default.
type Unrouted string

const (
	UnroutedAccept  Unrouted = "accept"
	UnroutedRelease Unrouted = "release"
)

// Settlement selects when the router accepts a message that is published to a topic and is not stored.
type Settlement string

const (
	SettlementOnEnqueue Settlement = "on-enqueue" // when the message is queued for the subscribers; the default
	SettlementEndToEnd  Settlement = "end-to-end" // when a subscriber accepts the message
)

// Priority overrides the header priority of messages in transit between nodes. It is "0" to "9", or PriorityOwn.
type Priority string

// PriorityOwn uses the priority in each message's header. It is the default.
const PriorityOwn Priority = "own"

// Number returns the priority that p imposes on all messages. ok is false if each message keeps its own priority.
func (p Priority) Number() (n uint8, ok bool) {
	if len(p) == 1 && p[0] >= '0' && p[0] <= '9' {
		return p[0] - '0', true
	}
	return 0, false
}

// Distribution selects which consumers of a topic get a message.
type Distribution string

const (
	Multicast Distribution = "multicast" // every non-durable subscriber and durable subscription; the default
	Closest   Distribution = "closest"   // one consumer, preferably on the publisher's node
	Balanced  Distribution = "balanced"  // the consumer with the fewest unsettled deliveries
)

// Anycast reports whether each message goes to a single connected consumer and is never stored.
func (d Distribution) Anycast() bool { return d == Closest || d == Balanced }

// Prepare resolves inheritance and builds the indexes that make lookups fast. Call Prepare before sharing the policy.
func (p *Policy) Prepare() {
	rules := slices.Clone(p.Rules)
	p.deadLetterQueues = new(PatternMap[string])
	for _, to := range p.DeadLetterAddresses() {
		p.deadLetterQueues.Set(deadLetterPattern(to), to)
	}
	p.deadLetterRules = nil
	for i := range rules {
		r := &rules[i]
		for j := range fields {
			fields[j].inherit(r, &p.Default)
		}
		if r.IsQueue() {
			r.Distribution = "" // an inherited distribution applies only to topics
		}
		if r.deadLetterAddress(false) != "" {
			p.deadLetterRules = append(p.deadLetterRules, r)
		}
	}
	p.tree = new(PatternMap[*Rule])
	for i := range slices.Backward(rules) { // backward, so that the first of several equal patterns wins
		p.tree.Set(rules[i].Pattern, &rules[i])
	}
	p.applyBrokerRules()
	p.UserPolicy.prepare()
}

// systemRule applies to addresses that begin with '$', because the policy's rules never apply to such addresses.
var systemRule Rule

// For returns the rule for an address, with inherited fields filled in. The caller must not modify the rule. For does not
// allocate once the policy is prepared.
//
// If address is a pattern, the result is the most specific rule that covers the whole pattern. A list has no single rule, so look
// up each of the list's Elements instead.
func (p *Policy) For(address string) *Rule {
	if strings.HasPrefix(address, "$") {
		if strings.HasPrefix(address, waypointPrefix) {
			return &waypointOutputRule
		}
		return &systemRule
	}
	// The first match is the most specific, provided that the policy has no Conflicts.
	if rule, ok := p.patterns().First(address); ok {
		return rule
	}
	return &p.Default
}

// noPatterns is the trie of a policy without rules.
var noPatterns PatternMap[*Rule]

// patterns returns the trie of the rules. If the policy has not been prepared, patterns builds a temporary trie.
func (p *Policy) patterns() *PatternMap[*Rule] {
	switch {
	case p.tree != nil:
		return p.tree
	case len(p.Rules)+len(p.BrokerRules) == 0:
		return &noPatterns
	}
	prepared := *p
	prepared.Prepare()
	return prepared.tree
}

// DeadLetterAddressFor returns the address that receives the dead letters of address, or "" if such messages are dropped. If
// expired is true, the answer is for expired messages. The result is "" for a dead-letter queue, because a dead letter is never
// dead-lettered again. The result may contain UserVariable, which DeadLetterQueue expands.
//
// If address is a pattern, the result only says whether some matching messages may have a dead-letter address. The actual
// destination depends on the address of each message.
func (p *Policy) DeadLetterAddressFor(address string, expired bool) string {
	if first, rest, isList := strings.Cut(address, listSeparator); isList {
		return cmp.Or(p.DeadLetterAddressFor(first, expired), p.DeadLetterAddressFor(rest, expired))
	}
	if p.IsDeadLetterAddress(address) {
		return ""
	}
	to := p.For(address).deadLetterAddress(expired)
	if to == "" && IsPattern(address) {
		for _, rule := range p.deadLetterRules {
			// A rule that covers only part of the pattern may still give some of the messages a dead-letter address. Skip the
			// rules that cover the whole pattern: only the most specific of those applies, and Policy.For has already found that
			// rule.
			coversPart := Overlap(rule.Pattern, address) && !Match(rule.Pattern, address)
			if to == "" && coversPart {
				to = rule.deadLetterAddress(expired)
			}
		}
	}
	return to
}

func (r *Rule) deadLetterAddress(expired bool) string {
	if r.DeadLetterAddress == NoDeadLetterAddress || (expired && !r.DeadLetterExpired) {
		return ""
	}
	return r.DeadLetterAddress
}

// Check returns an error if the policy cannot be applied. It calls Validate, and then checks the rules against each other.
func (p *Policy) Check() error {
	if err := p.Validate(); err != nil {
		return err
	}
	seen := make(map[string]bool, len(p.Rules))
	for i := range p.Rules {
		pattern := p.Rules[i].Pattern
		if seen[pattern] {
			return fmt.Errorf("policy: duplicate pattern %q; put all its fields in one rule", pattern)
		}
		seen[pattern] = true
	}
	if conflicts := p.Conflicts(1); len(conflicts) > 0 {
		return fmt.Errorf("policy: %v", conflicts[0])
	}
	return cmp.Or(p.checkSingleNamespace(), p.checkBrokerRules(), p.checkDeadLetterAddresses(), p.checkRetention())
}

// Validate checks each rule in isolation.
func (p *Policy) Validate() error {
	for i := range p.Rules {
		r := &p.Rules[i]
		if r.Pattern == "" {
			return fmt.Errorf("policy: rule %d has no pattern", i+1)
		}
		if err := r.validate(); err != nil {
			return fmt.Errorf("%s: %w", r.name(), err)
		}
	}
	if err := p.Default.validate(); err != nil {
		return fmt.Errorf("default policy: %w", err)
	}
	return p.UserPolicy.validate()
}

// name identifies the rule in error messages.
func (r *Rule) name() string {
	if r.Pattern == "" {
		return "default policy"
	}
	if IsList(r.Pattern) {
		// Only limitsRule creates a rule for an address list, by combining the rules of the list's elements.
		return fmt.Sprintf("strictest policy of %.200q", r.Pattern)
	}
	return fmt.Sprintf("policy of %q", r.Pattern)
}

func (r *Rule) validate() error {
	for i := range fields {
		if f := &fields[i]; f.Values != nil {
			if text := f.Get(r); text != "" && !slices.Contains(f.Values, text) {
				return fmt.Errorf("%s: %w", f.Name, notOneOf(text, f.Values))
			}
		}
	}
	if r.IsQueue() && r.Distribution.Anycast() {
		return fmt.Errorf("type queue conflicts with distribution %s, which never stores messages", r.Distribution)
	}
	if i := strings.Index(r.Pattern, "#"); i >= 0 && i != len(r.Pattern)-1 {
		return errors.New("'#' may only be the last segment")
	}
	return cmp.Or(CheckNotList(r.Pattern), r.validateNamespaceDepth(), r.checkDefaults())
}
