package model

import (
	"fmt"
	"slices"
	"strings"
)

// UserVariable stands for a user's name in the patterns of a role, and at the end of a dead-letter address.
const UserVariable = "${user}"

// ownerEscaper replaces the characters that would turn an owner's name into a list, a wildcard or the name for a queue.
// Of these, a user's name can have only the comma. Dots stay, so that UserVariable in a role matches the result.
var ownerEscaper = strings.NewReplacer(listSeparator, escapedComma, "*", "$2A", "#", "$23", ":", "$3A", "$", "$24")

// DeadLetterQueue fills in UserVariable in the dead-letter address to, for a subscription of owner on address. Each user
// and each queue gets a different result: "failed.${user}" becomes "failed.bob" or "failed.queue:jobs".
func DeadLetterQueue(to, owner, address string) string {
	prefix, perOwner := strings.CutSuffix(to, UserVariable)
	switch {
	case !perOwner:
		return to
	case owner == QueueOwner:
		// The user who pays for a queue must not get its dead letters: it may be permitted only to send.
		return prefix + "queue:" + address
	}
	return prefix + ownerEscaper.Replace(owner)
}

// deadLetterPattern returns a pattern that matches every result of DeadLetterQueue for to.
func deadLetterPattern(to string) string { return strings.Replace(to, UserVariable, "#", 1) }

// DeadLetterAddressOfQueue returns the dead-letter address, as a rule spells it, that leads to the queue at address, or "".
// The policy must be prepared.
func (p *Policy) DeadLetterAddressOfQueue(address string) string {
	if p.deadLetterQueues == nil {
		return ""
	}
	to, _ := p.deadLetterQueues.First(address)
	if !strings.HasPrefix(address, strings.TrimSuffix(to, UserVariable)) {
		return "" // "failed.#" also matches "failed", which is no owner's queue
	}
	return to
}

// IsDeadLetterAddress reports whether any rule may send dead letters to address.
func (p *Policy) IsDeadLetterAddress(address string) bool {
	return p.DeadLetterAddressOfQueue(address) != ""
}

// DeadLetterAddresses returns all dead-letter addresses as the rules spell them, sorted.
func (p *Policy) DeadLetterAddresses() (list []string) {
	for _, r := range append([]Rule{p.Default}, p.Rules...) {
		if to := r.deadLetterAddress(false); to != "" {
			list = append(list, to)
		}
	}
	slices.Sort(list)
	return slices.Compact(list)
}

// SharedDeadLetterAddresses returns the dead-letter queues in which one user can displace another's dead letters, sorted.
// One that serves a single queue is not among them, because the consumers of that queue share its messages anyway.
func (p *Policy) SharedDeadLetterAddresses() []string {
	shared := map[string]bool{p.Default.DeadLetterAddress: true}
	for _, r := range p.Rules {
		_, hasOtherSource := shared[r.DeadLetterAddress]
		isSingleQueue := r.IsQueue() && !IsPattern(r.Pattern)
		shared[r.DeadLetterAddress] = hasOtherSource || !isSingleQueue
	}
	return slices.DeleteFunc(p.DeadLetterAddresses(), func(to string) bool {
		return !shared[to] || strings.HasSuffix(to, UserVariable)
	})
}

// checkDeadLetterVariable allows UserVariable only as the last of several segments. A name can have dots, so in any other
// place no rule could declare the queues of all users.
func checkDeadLetterVariable(to string) error {
	prefix, perOwner := strings.CutSuffix(to, UserVariable)
	isWholeSegment := strings.TrimRight(prefix, separators) != prefix
	if strings.Contains(prefix, "${") || (perOwner && !isWholeSegment) {
		return fmt.Errorf("%q: the only variable is %s, as the last of several segments; write for example failed.%[2]s", to, UserVariable)
	}
	return nil
}

// checkDeadLetterAddresses requires every dead-letter address to be a queue.
func (p *Policy) checkDeadLetterAddresses() error {
	prepared := *p
	prepared.Prepare()
	for _, r := range append([]Rule{p.Default}, p.Rules...) {
		if err := prepared.checkDeadLetterRule(&r); err != nil {
			return fmt.Errorf("%s: %w", r.name(), err)
		}
	}
	return nil
}

func (p *Policy) checkDeadLetterRule(r *Rule) error {
	to := r.deadLetterAddress(false)
	reserved := p.DeadLetterAddressOfQueue(r.Pattern)
	if strings.HasSuffix(reserved, UserVariable) && !r.IsQueue() {
		return fmt.Errorf("its addresses are the dead-letter queues of %q; set type: queue, or choose another prefix for them", reserved)
	}
	if to == "" {
		return nil
	}
	if err := checkDeadLetterVariable(to); err != nil {
		return fmt.Errorf("dead-letter-address: %w", err)
	}
	if IsPattern(to) {
		return fmt.Errorf("dead-letter-address: %q has a wildcard; name one queue", to)
	}
	pattern := deadLetterPattern(to)
	if !p.For(pattern).IsQueue() {
		return fmt.Errorf("dead-letter-address: %q is not a queue; add a rule with pattern: %q and type: queue", to, pattern)
	}
	// Under "failed.${user}", the user eu.bob would get the queue that "failed.eu.${user}" gives to bob.
	for end := range to {
		outer := to[:end] + UserVariable
		if outer != to && p.DeadLetterAddressOfQueue(outer) == outer {
			return fmt.Errorf("dead-letter-address: %q could be a user's queue under %q; choose another prefix for one of them", to, outer)
		}
	}
	return nil
}

// CheckDeadLetterChains refuses a rule that gives a dead-letter queue a dead-letter address of its own. Such an address
// would be ignored. One that the queue only inherits, from a wider pattern or from the default rule, is allowed,
// unless two rules send dead letters to each other's addresses. That is RabbitMQ's retry loop, which would drop the messages.
//
// This is not part of Check, because a cluster that has stored such a rule must still start and work.
func (p *Policy) CheckDeadLetterChains() error {
	prepared := *p
	prepared.Prepare()
	for _, r := range p.Rules {
		to := r.deadLetterAddress(false)
		if to != "" && prepared.formsLoop(&r) {
			return fmt.Errorf("%s: dead-letter-address: %q is not allowed, because its dead letters would lead back to %q, and "+
				"dead-letter queues do not chain; to retry failed messages after a delay, set default-redelivery-delay instead",
				r.name(), to, r.Pattern)
		}
		if to != "" && prepared.IsDeadLetterAddress(r.Pattern) {
			return fmt.Errorf("%s: dead-letter-address: %q is not allowed, because the policy also sends dead letters to %q, and "+
				"dead-letter queues do not chain; remove the field, or give the dead-letter queue another prefix or name; "+
				"to retry failed messages after a delay, set default-redelivery-delay for the address that they come from",
				r.name(), to, r.Pattern)
		}
	}
	return nil
}

// formsLoop reports whether the dead-letter addresses lead from a rule through other rules back to the same rule. A rule that
// covers its own dead-letter queue, such as "orders.#" with "orders.failed", forms no loop. The policy must be prepared.
func (p *Policy) formsLoop(start *Rule) bool {
	r := start
	for hops := range len(p.Rules) {
		to := r.deadLetterAddress(false)
		// For fills in a rule with the default rule's address, which is no part of a loop that the operator has written.
		if to == "" || to == p.Default.DeadLetterAddress {
			return false
		}
		if r = p.For(deadLetterPattern(to)); r.Pattern == start.Pattern {
			return hops > 0
		}
	}
	return false
}
