package model

import (
	"fmt"
	"slices"
	"strings"
)

// UserVariable stands for a user's name in the patterns of a role, and at the end of a dead-letter address.
const UserVariable = "${user}"

// ownerEscaper escapes the name of a subscription's owner for use in a dead-letter address. It escapes the characters that would
// make the name look like a list, a wildcard, or the "queue:" form of DeadLetterQueue. Of these characters, a user name can
// contain only the comma. Dots are not escaped, so that a role's pattern such as "failed.${user}" still matches the user's queue.
var ownerEscaper = strings.NewReplacer(listSeparator, escapedComma, "*", "$2A", "#", "$23", ":", "$3A", "$", "$24")

// DeadLetterQueue expands a rule's dead-letter address into the queue for owner's subscription on address. A final UserVariable
// gives each user and each queue a separate dead-letter queue: "failed.${user}" becomes "failed.bob" for the user bob, and
// "failed.queue:jobs" for the queue jobs.
func DeadLetterQueue(to, owner, address string) string {
	prefix, perOwner := strings.CutSuffix(to, UserVariable)
	switch {
	case !perOwner:
		return to
	case owner == QueueOwner:
		// Name the dead-letter queue after the source queue, and not after the user who created the source queue. That user may
		// only have permission to send, and so must not get the dead letters.
		return prefix + "queue:" + address
	}
	return prefix + ownerEscaper.Replace(owner)
}

// deadLetterPattern returns a pattern that matches every queue that DeadLetterQueue can return for a dead-letter address. For
// example, the pattern for "failed.${user}" is "failed.#".
func deadLetterPattern(to string) string { return strings.Replace(to, UserVariable, "#", 1) }

// DeadLetterAddressOfQueue returns the dead-letter address that expands to the queue at address, or "" if there is none. The
// result is spelled as in the rule: for "failed.bob", it may be "failed.${user}". The policy must be prepared.
func (p *Policy) DeadLetterAddressOfQueue(address string) string {
	if p.deadLetterQueues == nil {
		return ""
	}
	to, _ := p.deadLetterQueues.First(address)
	if !strings.HasPrefix(address, strings.TrimSuffix(to, UserVariable)) {
		// The lookup uses the pattern "failed.#" for "failed.${user}". That pattern also matches plain "failed", which is no
		// owner's queue.
		return ""
	}
	return to
}

// IsDeadLetterAddress reports whether any rule may send dead letters to address.
func (p *Policy) IsDeadLetterAddress(address string) bool {
	return p.DeadLetterAddressOfQueue(address) != ""
}

// DeadLetterAddresses returns the dead-letter addresses of all rules, sorted, and with UserVariable unexpanded.
func (p *Policy) DeadLetterAddresses() (list []string) {
	for _, r := range append([]Rule{p.Default}, p.Rules...) {
		if to := r.deadLetterAddress(false); to != "" {
			list = append(list, to)
		}
	}
	slices.Sort(list)
	return slices.Compact(list)
}

// SharedDeadLetterAddresses returns, sorted, the dead-letter queues that several users share, so that one user's dead letters can
// evict another user's. It omits the addresses that end in UserVariable. It also omits a dead-letter queue that serves a single
// source queue, because the consumers of the source queue share the messages anyway.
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

// checkDeadLetterVariable allows UserVariable only as the last of several segments. The reason is that one rule must declare the
// dead-letter queues of all users, with a pattern such as "failed.#". A user name can contain dots, and so span several segments,
// which only a final '#' can match.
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
	// Two users must not end up with the same queue, so refuse an address that lies under a per-user address. For example,
	// "failed.eu.${user}" for bob would collide with "failed.${user}" for eu.bob.
	for end := range to {
		outer := to[:end] + UserVariable
		if outer != to && p.DeadLetterAddressOfQueue(outer) == outer {
			return fmt.Errorf("dead-letter-address: %q could be a user's queue under %q; choose another prefix for one of them", to, outer)
		}
	}
	return nil
}

// CheckDeadLetterChains returns an error if a rule tries to chain dead-letter queues. A dead letter is never dead-lettered again,
// so two kinds of rules are refused:
//   - A rule for a dead-letter queue that sets a dead-letter address, which would be ignored. The queue may still inherit an
//     address from a wider pattern or from the default rule.
//   - Rules that send dead letters to each other's addresses. Such a loop implements retries in RabbitMQ, but would drop the
//     messages in Posthouse.
//
// Policy.Check does not call CheckDeadLetterChains, because a cluster that has already stored such a rule must still start and
// work.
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

// formsLoop reports whether following dead-letter addresses from rule to rule leads back to the starting rule. A rule whose
// pattern covers its own dead-letter queue, such as "orders.#" with "orders.failed", is not a loop. The policy must be prepared.
func (p *Policy) formsLoop(start *Rule) bool {
	r := start
	for hops := range len(p.Rules) {
		to := r.deadLetterAddress(false)
		// Stop at the default rule's dead-letter address too. r may only have inherited that address, and an inherited address is
		// not part of a loop that the operator has written.
		if to == "" || to == p.Default.DeadLetterAddress {
			return false
		}
		if r = p.For(deadLetterPattern(to)); r.Pattern == start.Pattern {
			return hops > 0
		}
	}
	return false
}
