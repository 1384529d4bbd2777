package model

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
)

// A forwarding rule is a BrokerRule that moves messages between two Posthouse clusters. The cluster on which the rule is
// configured is called the site. The other cluster, the hub, takes the place of the external broker. With the mode out, messages
// go from the site to the hub, and with the mode in, from the hub to the site. Until they are forwarded, messages wait at the
// sending cluster in a durable subscription, which is called the rule's backlog.
//
// The rule's Address may be a pattern, and BrokerAddress is always Prefix followed by Address. For example, with Address
// "orders.#" and Prefix "plant7/", the site's orders.eu is plant7/orders.eu at the hub.

// IsForwardable reports whether a rule can forward to an address or pattern. Addresses that begin with '$' are reserved, and
// cannot be forwarded to.
func IsForwardable(address string) bool { return !strings.HasPrefix(address, "$") }

// DefaultBacklog returns the default name of the rule's backlog at the hub (BrokerSubscription). The name includes the site's
// name, Broker.Site, because each site needs a separate backlog even if several sites share a login and a manifest.
func (r *BrokerRule) DefaultBacklog(broker *Broker) string { return r.Name + "-" + broker.Site }

// SetDefaults fills in the rule's unset fields. r.Address must already have its final value.
func (r *BrokerRule) SetDefaults(broker *Broker) {
	if r.Forward || !IsPattern(r.Address) {
		r.BrokerAddress = cmp.Or(r.BrokerAddress, r.Prefix+r.Address)
	}
	if !r.Forward {
		r.Prefetch = cmp.Or(r.Prefetch, DefaultBrokerPrefetch)
		return
	}
	r.Prefetch = cmp.Or(r.Prefetch, DefaultForwardPrefetch)
	if r.Mode == BrokerIn {
		r.BrokerSubscription = cmp.Or(r.BrokerSubscription, r.DefaultBacklog(broker))
	}
}

// Backlog returns the name of the subscription from which a forwarding rule takes messages.
func (r *BrokerRule) Backlog() string { return cmp.Or(r.Subscription, r.BrokerSubscription) }

// Reverses reports whether two forwarding rules move some address between the same clusters in opposite directions.
func (r *BrokerRule) Reverses(other *BrokerRule) bool {
	if !r.Forward || !other.Forward || r.Broker != other.Broker || r.Mode == other.Mode {
		return false
	}
	return Overlap(r.Address, other.Address) || Overlap(r.BrokerAddress, other.BrokerAddress)
}

// ReverseBacklogs returns the backlogs of the rules that forward in the opposite direction to the named rule; see
// BrokerRule.Reverses. Policy.Prepare must have been called.
func (p *Policy) ReverseBacklogs(rule string) []string { return p.reverseBacklogs[rule] }

func (p *Policy) findReverseBacklogs() {
	p.reverseBacklogs = map[string][]string{}
	for i := range p.BrokerRules {
		r := &p.BrokerRules[i]
		for j := range p.BrokerRules {
			if other := &p.BrokerRules[j]; r.Reverses(other) {
				p.reverseBacklogs[r.Name] = append(p.reverseBacklogs[r.Name], other.Backlog())
			}
		}
	}
}

func (r *BrokerRule) checkForward() error {
	hasLimits := r.Limits != Limits{}
	if !r.Forward {
		if r.Prefix != "" || r.BrokerSubscription != "" || hasLimits {
			return errors.New("prefix, brokerSubscription and limits: only a forwarding rule has them; set forward, or leave them out")
		}
		return nil
	}
	endsSegment := strings.HasSuffix(r.Prefix, ".") || strings.HasSuffix(r.Prefix, "/")
	switch {
	case r.Mode == BrokerWaypoint:
		return errors.New("mode: a forwarding rule cannot be a waypoint; add one rule with out and one with in")
	case r.Prefix != "" && (!endsSegment || strings.ContainsAny(r.Prefix, "*#$:") || r.Prefix[0] == '/'):
		return fmt.Errorf("prefix: %.200q is invalid; use plain words that end with . or /, such as plant7/", r.Prefix)
	case r.BrokerAddress != r.Prefix+r.Address:
		return fmt.Errorf("brokerAddress: %q cannot be used, because forwarded messages keep their addresses; set a prefix", r.BrokerAddress)
	case strings.HasPrefix(r.BrokerAddress, "_temp/"):
		return fmt.Errorf("address and prefix: %q is temporary at the hub, so nothing stores its messages; choose another", r.BrokerAddress)
	case !IsForwardable(r.BrokerAddress):
		return fmt.Errorf("address: %q is reserved at the hub; set a prefix, such as plant7/", r.BrokerAddress)
	case r.Limits.ExpiresAfter() > 0:
		return fmt.Errorf("expires-after: %s would remove the backlog during an outage; use max-age instead",
			FormatDuration(r.Limits.ExpiresAfter()))
	case r.Limits.LastValue == On:
		return errors.New("last-value on: a forwarding rule passes on every message; set it on the subscriptions of the receiving cluster")
	case r.Limits.KeepDroppedMS != 0 || r.Limits.KeepDroppedBytes != 0:
		return errors.New("keep-dropped and keep-dropped-bytes: a forwarding rule keeps no dropped messages; leave them out")
	case r.BrokerCapability != "" || r.DiscardUnmatched:
		return errors.New("brokerCapability and discardUnmatched: a forwarding rule has neither; leave them out")
	case r.Limits.PriorityDelivery == On:
		return errors.New("priority-delivery: a forwarding rule keeps the order of publishing; turn it on at the receiving side instead")
	case r.Shared:
		return fmt.Errorf("subscription: %q is shared, so it cannot keep the order; use one that is not", r.Subscription)
	case r.Mode == BrokerOut && r.BrokerSubscription != "":
		return fmt.Errorf("brokerSubscription: %.200q can feed only a rule with the mode in", r.BrokerSubscription)
	case r.Mode == BrokerOut && hasLimits:
		return fmt.Errorf("limits: the rule does not create the subscription %q; set them on that instead", r.Subscription)
	}
	if _, err := ParsePattern(r.BrokerAddress); err != nil {
		return fmt.Errorf("address: %w", err)
	}
	return nil
}

// forwardConflict returns an error if r and an earlier rule, both forwarding rules, cannot both be in force.
func (r *BrokerRule) forwardConflict(earlier *BrokerRule) error {
	if r.Broker != earlier.Broker || r.Mode != earlier.Mode {
		return nil
	}
	if r.Mode == BrokerIn && r.BrokerSubscription == earlier.BrokerSubscription {
		return fmt.Errorf("brokerSubscription: %q already feeds the rule %q; choose another name", r.BrokerSubscription, earlier.Name)
	}
	if r.Prefix == earlier.Prefix && r.Selector == earlier.Selector && Overlap(r.Address, earlier.Address) {
		return fmt.Errorf("address: %q overlaps %q of the rule %q, so messages would arrive twice; use a narrower pattern",
			r.Address, earlier.Address, earlier.Name)
	}
	return nil
}
