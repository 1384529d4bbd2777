package model

import (
	"cmp"
	"fmt"
	"strings"
)

// maxInFlight caps max-in-flight regardless of the policy. After a failover, a router must report all in-flight deliveries of a
// link to the shard's new leader, so their number must be bounded.
const maxInFlight = 1_000_000

// Adjustment records that the policy did not grant a requested limit.
type Adjustment struct {
	Limit     string // the limit's name
	Requested string
	Granted   string
	Reason    string // names the rule that forbids the request
}

func (a Adjustment) String() string {
	return fmt.Sprintf("%s %s is not allowed: %s", a.Limit, a.Requested, a.Reason)
}

// Resolve returns the effective limits of a subscription on address. For each limit, such as max-bytes, the policy has a default
// and may have a cap, which is the highest value allowed. Unset limits take the defaults, and limits above the caps are lowered
// and listed as adjustments. Every field of the result is set, except that an unbounded backlog may have no overflow mode.
func (p *Policy) Resolve(address string, requested Limits) (effective Limits, adjusted []Adjustment) {
	return p.resolve(address, address, requested, new(p.BuiltinRule()))
}

// ResolveQueue is like Resolve for the queue at address, and takes the built-in values from BuiltinQueueRule.
func (p *Policy) ResolveQueue(address string, requested Limits) (effective Limits, adjusted []Adjustment) {
	return p.resolve(address, address, requested, new(p.BuiltinQueueRule(address)))
}

// ResolveBoundQueue is like ResolveQueue for a queue that is bound to exchanges. bindings is the queue's list of addresses and
// patterns.
//
// Only the overflow mode (what happens when the queue is full) is resolved differently: as for a subscription to those addresses.
// With reject, the default for queues, a full queue would reject all publishes that its bindings select. Any user who may read an
// exchange could then block the exchange for all other users by letting a queue fill up (G15).
func (p *Policy) ResolveBoundQueue(address, bindings string, requested Limits) (effective Limits, adjusted []Adjustment) {
	fallback := p.BuiltinQueueRule(address)
	fallback.Defaults.Overflow = builtin.Defaults.Overflow
	return p.resolve(address, bindings, requested, &fallback)
}

// resolve takes the overflow mode from the rule for modeAddress, and all other limits from the rule for address.
func (p *Policy) resolve(address, modeAddress string, requested Limits, fallback *Rule) (effective Limits, adjusted []Adjustment) {
	rule := p.limitsRule(address)
	chosen := rule.Defaults.Or(p.Default.Defaults)
	caps := p.capsOf(rule, fallback.Caps.RaisedTo(chosen))

	effective = requested.Or(chosen).Or(fallback.Defaults)
	if min(effective.MaxDeliveries, caps.MaxDeliveries) != Unlimited {
		effective.applyDefaultBackoff(requested.Or(chosen), caps)
	}
	for _, f := range limitFields {
		if !f.HasCap() {
			continue
		}
		limit := *f.At(&caps)
		*f.At(&effective) = min(*f.At(&effective), limit)
		if *f.At(&requested) > limit {
			granted := f.Get(&caps)
			reason := fmt.Sprintf("the %s caps it at %s; %s", rule.name(), granted, capRemedy(f.Name, limit))
			adjusted = append(adjusted, Adjustment{f.Name, f.Get(&requested), granted, reason})
		}
	}

	builtinMode := fallback.Defaults.Overflow
	if builtinMode != OverflowReject && !effective.IsBounded() && !fallback.Defaults.IsBounded() {
		// Choosing a size limit includes the mode that drops. Without that choice, nothing may be dropped (G19).
		builtinMode = OverflowUnset
	}
	if modeAddress != address {
		rule = p.limitsRule(modeAddress)
	}
	defaultMode := cmp.Or(rule.Defaults.Overflow, p.Default.Defaults.Overflow, builtinMode)
	effective.Overflow = cmp.Or(requested.Overflow, defaultMode)
	if requested.Overflow == OverflowReject && !rule.AllowReject && defaultMode != OverflowReject {
		effective.Overflow = defaultMode
		reason := fmt.Sprintf("the %s does not allow reject; set allow-reject: true in %s, or choose another mode",
			rule.name(), rulesToChange(modeAddress))
		adjusted = append(adjusted, Adjustment{"overflow", requested.Overflow.String(), defaultMode.Format(), reason})
	}
	return effective, adjusted
}

// rulesToChange tells an operator, in words, which rules need allow-reject. address may also be a pattern, or a comma-separated
// list of addresses and patterns. The advice never names the default rule, which cannot have allow-reject, nor a list, which
// cannot be a rule's pattern.
func rulesToChange(address string) string {
	switch {
	case strings.HasPrefix(address, ExchangePrefix):
		return `a rule with the pattern "` + ExchangePrefix + `NAME/#" for each of its exchanges`
	case IsList(address):
		return "a rule for each of its addresses"
	}
	return fmt.Sprintf("a rule for %.200q", address)
}

// capRemedy returns advice for an operator on how to raise the cap on the named limit. granted is the cap's current value.
func capRemedy(name string, granted uint64) string {
	if name == "max-in-flight" && granted == maxInFlight {
		return "no policy can raise this cap"
	}
	return fmt.Sprintf("to allow more, raise %s in the policy for the address (`posthouse apply`)", name)
}

// LoweredRequest describes a limit that a cap has lowered below the value requested for a subscription.
type LoweredRequest struct {
	Limit     string // the limit's name
	Requested string
	Granted   string
	Remedy    string // names the policy field that raises the cap
}

func (r LoweredRequest) String() string {
	return fmt.Sprintf("a cap lowers %s from the requested %s to %s; %s", r.Limit, r.Requested, r.Granted, r.Remedy)
}

// LoweredRequests compares a subscription's requested limits with the effective limits, and returns the limits that were lowered.
func LoweredRequests(requested, granted Limits) (lowered []LoweredRequest) {
	for _, f := range limitFields {
		if *f.At(&requested) <= *f.At(&granted) {
			continue
		}
		remedy := capRemedy(f.Name, *f.At(&granted))
		if f.Name == "max-bytes" {
			// max-bytes is the only limit that a user's caps can also lower.
			remedy += ", or the user's total max-bytes under users"
		}
		lowered = append(lowered, LoweredRequest{f.Name, f.Get(&requested), f.Get(&granted), remedy})
	}
	return lowered
}

// capsOf returns the caps that apply under a rule. fallback supplies the caps that the operator has not set.
func (p *Policy) capsOf(rule *Rule, fallback Limits) Limits {
	caps := rule.Caps.Or(p.Default.Caps).Or(fallback)
	caps.MaxInFlight = min(caps.MaxInFlight, maxInFlight)
	return caps
}

// RaisedTo returns l, which holds the built-in caps, with each cap raised to at least the operator's default for that limit. A
// built-in cap thus never lowers a value that the operator has set (G18).
func (l Limits) RaisedTo(defaults Limits) Limits {
	for _, f := range limitFields {
		if f.HasCap() {
			*f.At(&l) = max(*f.At(&l), *f.At(&defaults))
		}
	}
	return l
}

// checkDefaults returns an error if one of the rule's defaults exceeds the rule's own cap on that limit.
func (r *Rule) checkDefaults() error {
	for _, f := range limitFields {
		if limit := *f.At(&r.Caps); limit != 0 && *f.At(&r.Defaults) > limit {
			return fmt.Errorf("default-%s: %s exceeds the cap %[1]s: %[3]s; lower the default, or raise the cap",
				f.Name, f.Get(&r.Defaults), f.Get(&r.Caps))
		}
	}
	return nil
}

// LoweredDefaults describes each default that the operator has set and that a cap lowers. checkDefaults refuses a rule that sets
// both values, so this happens only if the rule inherits the default or the cap, or if the cap is the fixed maxInFlight.
func (p *Policy) LoweredDefaults() (lowered []string) {
	for _, rule := range append([]Rule{p.Default}, p.Rules...) {
		chosen := rule.Defaults.Or(p.Default.Defaults)
		caps := p.capsOf(&rule, p.BuiltinRule().Caps.RaisedTo(chosen))
		for _, f := range limitFields {
			// If a rule inherits both the default and the cap, the pair is reported only once, for the default rule.
			hasOwnValue := *f.At(&rule.Defaults) != 0 || *f.At(&rule.Caps) != 0
			if f.HasCap() && hasOwnValue && *f.At(&chosen) > *f.At(&caps) {
				lowered = append(lowered, fmt.Sprintf("%s: default-%s %s is lowered to %s, the cap that applies there",
					cmp.Or(rule.Pattern, "default"), f.Name, f.Get(&chosen), f.Get(&caps)))
			}
		}
	}
	return lowered
}

// limitsRule returns the rule that supplies the limits of a subscription on address.
//
// For a list, limitsRule combines the rules of the elements. The list gets the lowest caps, so that a client cannot evade a cap
// by using a list. The list gets the loosest defaults, so that the default of one address does not drop the messages of another
// address.
func (p *Policy) limitsRule(address string) *Rule {
	if !IsList(address) {
		return p.For(address)
	}
	combined := &Rule{Pattern: address, AllowReject: true}
	modes := map[Overflow]bool{}
	fallback := p.BuiltinRule()
	for element := range Elements(address) {
		rule := p.For(element)
		defaults := rule.Defaults.Or(p.Default.Defaults)
		combined.relaxDefaults(defaults, fallback.Defaults)
		combined.AllowReject = combined.AllowReject && (rule.AllowReject || defaults.Overflow == OverflowReject)
		combined.Defaults.Overflow = defaults.Overflow
		modes[defaults.Overflow] = true
	}
	for element := range Elements(address) {
		combined.lowerCaps(p.capsOf(p.For(element), fallback.Caps.RaisedTo(combined.Defaults)))
	}
	switch {
	case modes[OverflowReject] && combined.AllowReject:
		combined.Defaults.Overflow = OverflowReject // the only mode that drops nothing
	case modes[OverflowUnset]:
		combined.Defaults.Overflow = OverflowUnset // the mode of one address must not drop the messages of another
	case len(modes) > 1:
		combined.Defaults.Overflow = builtin.Defaults.Overflow
	}
	return combined
}

// relaxDefaults merges the defaults of another list element into r.Defaults, and keeps the looser value of each limit.
func (r *Rule) relaxDefaults(defaults, builtinDefaults Limits) {
	for _, f := range limitFields {
		value := *f.At(&defaults)
		// An element that sets no default normally contributes the built-in default. But for a limit that only affects the timing
		// of deliveries, such an element is ignored, because a strict value drops no messages. For example, if one element sets
		// max-active-consumers: 1 and another sets nothing, the list gets 1, not the built-in Unlimited.
		if !f.onlyAffectsTiming {
			value = cmp.Or(value, *f.At(&builtinDefaults))
		}
		combined := f.At(&r.Defaults)
		switch {
		case f.onlyAffectsTiming:
			*combined = max(*combined, value)
		case *combined == 0 || f.IsStricter(*combined, value):
			// Keep the looser value. For a switch such as last-value, Off is looser, so the switch stays on only if every element
			// turns it on.
			*combined = value
		}
	}
}

// lowerCaps merges the caps of another list element into r.Caps, and keeps the lower value of each cap.
func (r *Rule) lowerCaps(caps Limits) {
	for _, f := range limitFields {
		*f.At(&r.Caps) = min(cmp.Or(*f.At(&r.Caps), Unlimited), *f.At(&caps))
	}
}

// applyDefaultBackoff gives l the built-in redelivery delays for a subscription with max-deliveries. A delay that the request or
// the policy has explicitly chosen takes precedence.
func (l *Limits) applyDefaultBackoff(chosen, caps Limits) {
	l.MaxRedeliveryDelayMS = cmp.Or(chosen.MaxRedeliveryDelayMS, maxLimitedDelayMS)
	if chosen.RedeliveryDelayMS == 0 {
		l.RedeliveryDelayMS = min(limitedDelayMS, l.MaxRedeliveryDelayMS, caps.MaxRedeliveryDelayMS)
		l.fastFirstRetry = true
	}
}

// IsSet reports whether l sets the limit with the given name, which may be "overflow".
func (l Limits) IsSet(name string) bool {
	for _, f := range limitFields {
		if f.Name == name {
			return *f.At(&l) != 0
		}
	}
	return name == "overflow" && l.Overflow != OverflowUnset
}
