package model

// This file holds the built-in values, which apply where neither a request nor the policy sets a limit. The size and age of a
// backlog normally have none (G19). There are three exceptions, for which callers derive a variant of the policy:
//
//   - A non-durable subscription ends with its link, so it should not grow until it fills the disk (Policy.WithBuiltinSizes).
//   - Below feature level 3, a leader of release 0.1.0 may take over, and would cut every backlog back to the built-in limits of
//     that release (also Policy.WithBuiltinSizes).
//   - A user's quota on bytes is a bound on the sum of max-bytes, so each of the user's backlogs needs one (Policy.ForUser).

// DefaultMaxBytes is the built-in max-bytes where there is one.
const DefaultMaxBytes = 1 << 30

// builtinSizes holds the built-in defaults and caps of Policy.WithBuiltinSizes.
var builtinSizes = builtinLimits{
	defaults: Limits{MaxMessages: 100_000, MaxBytes: DefaultMaxBytes, MaxAgeMS: 7 * dayMS, KeepDroppedMS: dayMS},
	caps:     Limits{MaxMessages: 10_000_000, MaxBytes: 100 << 30},
}

// builtinLimits overrides the built-in defaults and caps of limitFields, where its fields are set.
type builtinLimits struct{ defaults, caps Limits }

// WithBuiltinSizes returns a copy of p under which every backlog and history has built-in limits on its size and age.
func (p *Policy) WithBuiltinSizes() *Policy { return p.withBuiltins(builtinSizes) }

// WithoutBuiltinSizes undoes WithBuiltinSizes.
func (p *Policy) WithoutBuiltinSizes() *Policy { return p.withBuiltins(builtinLimits{}) }

// HasBuiltinSizes reports whether p is a result of WithBuiltinSizes.
func (p *Policy) HasBuiltinSizes() bool { return p.builtins == builtinSizes }

// ForUser returns the policy for the backlogs that are charged to a user.
func (p *Policy) ForUser(name string) *Policy {
	if p.HasBuiltinSizes() || p.CapsFor(name).MaxBytes == Unlimited {
		return p
	}
	return p.withBuiltins(builtinLimits{defaults: Limits{MaxBytes: DefaultMaxBytes}})
}

func (p *Policy) withBuiltins(b builtinLimits) *Policy {
	variant := *p
	variant.builtins = b
	return &variant
}

// builtin holds the built-in values before Policy.builtins overrides any.
var builtin = func() Rule {
	r := Rule{
		Type: Topic, Isolated: IsolatedDirect, Unrouted: UnroutedAccept, Settlement: SettlementOnEnqueue, Distribution: Multicast,
		Priority: PriorityOwn, AutoCreateQueues: "true", Defaults: Limits{Overflow: OverflowDropOldest},
		Deduplicate: DeduplicateProducer, DedupWindowMS: DefaultDedupWindow.Millis, DedupMessages: DefaultDedupWindow.Messages,
		NamespaceDepth: 1, Outage: OutageWait,
	}
	for _, f := range limitFields {
		*f.At(&r.Defaults), *f.At(&r.Caps) = f.Default, f.Cap
	}
	return r
}()

// BuiltinRule returns the values that apply where neither a rule nor the policy's default sets a field.
func (p *Policy) BuiltinRule() Rule {
	r := builtin
	r.Defaults = p.builtins.defaults.Or(r.Defaults)
	r.Caps = p.builtins.caps.Or(r.Caps)
	return r
}

// BuiltinQueueRule is like BuiltinRule for the queue at address. A queue holds work, so by default a queue drops no messages.
func (p *Policy) BuiltinQueueRule(address string) Rule {
	r := p.BuiltinRule()
	r.Defaults.MaxAgeMS = Unlimited
	// A full queue rejects publishers. A dead-letter queue drops its oldest messages instead, so that a dead-letter queue without
	// consumers does not block the subscriptions that send to it.
	if !p.IsDeadLetterAddress(address) {
		r.Defaults.Overflow = OverflowReject
	}
	return r
}

// WithoutBuiltinLimits returns r after unsetting each default and cap that equals the built-in value. Use it to compare two
// policies, so that a spelled-out built-in value equals an unset field.
func (r Rule) WithoutBuiltinLimits() Rule {
	for _, f := range limitFields {
		if v := f.At(&r.Defaults); *v == f.Default {
			*v = 0
		}
		if v := f.At(&r.Caps); *v == f.Cap {
			*v = 0
		}
	}
	return r
}
