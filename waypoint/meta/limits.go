package meta

import (
	"fmt"
	"time"

	"github.com/posthouse/posthouse/waypoint/model"
)

// What is in force where a policy says nothing. No subscription is without bounds unless the operator says so
// (peer.Unlimited in a policy). But nothing is given up for its failed deliveries, taken back from a slow subscriber or removed for want of a link unless
// somebody says so: a backlog's limits bound what that may cost, and a message that failed ten times because a database was away is not a bad message.
var (
	builtinDefaults = model.Limits{
		MaxMessages: 100_000, MaxBytes: 1 << 30, MaxAgeMS: days(7), MaxInFlight: 1000, Overflow: model.OverflowDropOldest,
		MaxDeliveries: model.Unlimited, AckTimeoutMS: model.Unlimited, ExpiresAfterMS: model.Unlimited,
	}
	builtinCaps = model.Limits{
		MaxMessages: 10_000_000, MaxBytes: 100 << 30, MaxAgeMS: days(90), MaxInFlight: 10_000,
		MaxDeliveries: model.Unlimited, AckTimeoutMS: model.Unlimited, ExpiresAfterMS: model.Unlimited,
	}
)

// Builtin is what holds for an address of which neither a rule nor the default says anything.
func Builtin() model.Rule {
	return model.Rule{
		Isolated: model.IsolatedDirect, Unrouted: model.UnroutedAccept, Distribution: model.Multicast, Priority: model.PriorityOwn, Defaults: builtinDefaults, Caps: builtinCaps,
		Settlement:       model.SettlementOnEnqueue,
		AutoCreateQueues: "true", Deduplicate: model.DeduplicateProducer, DedupWindowMS: model.DefaultDedupWindow.Millis, DedupMessages: model.DefaultDedupWindow.Messages,
	}
}

// OwnLimits leaves of the general limits what is not built in anyway: so a policy says what somebody has decided, and no more.
func OwnLimits(general model.Rule) model.Rule {
	builtin := Builtin()
	for _, f := range model.LimitFields() {
		for _, x := range [][2]*model.Limits{{&general.Defaults, &builtin.Defaults}, {&general.Caps, &builtin.Caps}} {
			if *f.At(x[0]) == *f.At(x[1]) {
				*f.At(x[0]) = 0
			}
		}
	}
	if general.Defaults.Overflow == builtin.Defaults.Overflow {
		general.Defaults.Overflow = model.OverflowUnset
	}
	return general
}

// mostInFlight bounds max-in-flight whatever the policy says: a cursor has up to twice as many ranges, each of them
// a record.
const mostInFlight = 1_000_000

func days(n uint64) uint64 { return n * uint64(24*time.Hour/time.Millisecond) }

// Adjustment says that a limit is not in force as it was asked for.
type Adjustment struct {
	Limit string // max-messages, ...
	Asked string
	Given string
	Cap   string // what forbids it, in the policy's words
}

func (a Adjustment) String() string {
	return fmt.Sprintf("%s %s is not allowed: %s", a.Limit, a.Asked, a.Cap)
}

// Resolve turns what was asked for into limits that are in force for an address: what was not asked for is the policy's
// default, what is above the policy's caps becomes the cap and is listed. It depends on nothing but its arguments.
func Resolve(policy *model.Policy, address string, asked model.Limits) (model.Limits, []Adjustment) {
	p := policy.For(address)
	def := overlay(overlay(builtinDefaults, policy.Default.Defaults), p.Defaults)
	caps := overlay(overlay(builtinCaps, policy.Default.Caps), p.Caps)
	caps.MaxInFlight = min(caps.MaxInFlight, mostInFlight)
	c := clamper{pattern: p.Pattern}
	var l model.Limits
	l.MaxMessages = c.number("max-messages", asked.MaxMessages, def.MaxMessages, caps.MaxMessages, model.Count)
	l.MaxBytes = c.number("max-bytes", asked.MaxBytes, def.MaxBytes, caps.MaxBytes, model.Bytes)
	l.MaxAgeMS = c.number("max-age", asked.MaxAgeMS, def.MaxAgeMS, caps.MaxAgeMS, model.Millis)
	// Half of max-messages, so that a limit always finds something to give up that is not in flight.
	inFlight := min(def.MaxInFlight, max(1, l.MaxMessages/2))
	l.MaxInFlight = c.number("max-in-flight", asked.MaxInFlight, inFlight, caps.MaxInFlight, model.Count)
	l.Overflow = c.overflow(asked.Overflow, def.Overflow, p.AllowReject)
	l.MaxDeliveries = c.number("max-deliveries", asked.MaxDeliveries, def.MaxDeliveries, caps.MaxDeliveries, model.Count)
	l.AckTimeoutMS = c.number("ack-timeout", asked.AckTimeoutMS, def.AckTimeoutMS, caps.AckTimeoutMS, model.Millis)
	l.ExpiresAfterMS = c.number("expires-after", asked.ExpiresAfterMS, def.ExpiresAfterMS, caps.ExpiresAfterMS, model.Millis)
	return l, c.list
}

// overlay is below, except where above says something.
func overlay(below, above model.Limits) model.Limits {
	set := func(to *uint64, v uint64) {
		if v != 0 {
			*to = v
		}
	}
	set(&below.MaxMessages, above.MaxMessages)
	set(&below.MaxBytes, above.MaxBytes)
	set(&below.MaxAgeMS, above.MaxAgeMS)
	set(&below.MaxInFlight, above.MaxInFlight)
	set(&below.MaxDeliveries, above.MaxDeliveries)
	set(&below.AckTimeoutMS, above.AckTimeoutMS)
	set(&below.ExpiresAfterMS, above.ExpiresAfterMS)
	if above.Overflow != model.OverflowUnset {
		below.Overflow = above.Overflow
	}
	return below
}

// clamper holds limits against caps and remembers what it had to change.
type clamper struct {
	pattern string
	list    []Adjustment
}

func (c *clamper) number(name string, asked, def, most uint64, kind model.Unit) uint64 {
	if asked == 0 {
		return min(def, most)
	}
	if asked > most {
		c.list = append(c.list, Adjustment{Limit: name, Asked: kind.FormatLimit(asked), Given: kind.FormatLimit(most), Cap: c.where() + " caps it at " + kind.FormatLimit(most)})
		return most
	}
	return asked
}

func (c *clamper) overflow(asked, def model.Overflow, allowReject bool) model.Overflow {
	if asked == model.OverflowReject && !allowReject && def != model.OverflowReject {
		c.list = append(c.list, Adjustment{Limit: "overflow", Asked: asked.String(), Given: def.String(), Cap: c.where() + " does not allow reject"})
		return def
	}
	if asked == model.OverflowUnset {
		return def
	}
	return asked
}

func (c *clamper) where() string {
	if c.pattern == "" {
		return "the default policy"
	}
	return fmt.Sprintf("the policy of %q", c.pattern)
}
