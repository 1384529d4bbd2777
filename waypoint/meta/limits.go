package meta

import (
	"fmt"
	"time"

	"github.com/posthouse/posthouse/waypoint/rpc"
)

// What is in force where a policy says nothing. No subscription is without bounds unless the operator says so
// (peer.Unlimited in a policy). But nothing is given up for its failed deliveries, taken back from a slow subscriber or removed for want of a link unless
// somebody says so: a backlog's limits bound what that may cost, and a message that failed ten times because a database was away is not a bad message.
var (
	builtinDefaults = rpc.Limits{
		MaxMessages: 100_000, MaxBytes: 1 << 30, MaxAgeMS: days(7), MaxInFlight: 1000, Overflow: rpc.OverflowDropOldest,
		MaxDeliveries: rpc.Unlimited, AckTimeoutMS: rpc.Unlimited, ExpiresAfterMS: rpc.Unlimited,
	}
	builtinCaps = rpc.Limits{
		MaxMessages: 10_000_000, MaxBytes: 100 << 30, MaxAgeMS: days(90), MaxInFlight: 10_000,
		MaxDeliveries: rpc.Unlimited, AckTimeoutMS: rpc.Unlimited, ExpiresAfterMS: rpc.Unlimited,
	}
)

// Builtin is what holds for an address of which neither a rule nor the default says anything.
func Builtin() rpc.AddressPolicy {
	return rpc.AddressPolicy{
		Isolated: rpc.IsolatedDirect, Unrouted: rpc.UnroutedAccept, Distribution: rpc.Multicast, Priority: rpc.PriorityOwn, Defaults: builtinDefaults, Caps: builtinCaps,
		Settlement:       rpc.SettlementOnEnqueue,
		AutoCreateQueues: "true", Deduplicate: rpc.DeduplicateProducer, DeduplicateMS: rpc.DefaultKeyWindow.Millis, DeduplicateMessages: rpc.DefaultKeyWindow.Messages,
	}
}

// OwnLimits leaves of the general limits what is not built in anyway: so a policy says what somebody has decided, and no more.
func OwnLimits(general rpc.AddressPolicy) rpc.AddressPolicy {
	builtin := Builtin()
	for _, f := range rpc.LimitFields() {
		for _, x := range [][2]*rpc.Limits{{&general.Defaults, &builtin.Defaults}, {&general.Caps, &builtin.Caps}} {
			if *f.At(x[0]) == *f.At(x[1]) {
				*f.At(x[0]) = 0
			}
		}
	}
	if general.Defaults.Overflow == builtin.Defaults.Overflow {
		general.Defaults.Overflow = rpc.OverflowDefault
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
func Resolve(policy *rpc.Policy, address string, asked rpc.Limits) (rpc.Limits, []Adjustment) {
	p := policy.For(address)
	def := overlay(overlay(builtinDefaults, policy.Default.Defaults), p.Defaults)
	caps := overlay(overlay(builtinCaps, policy.Default.Caps), p.Caps)
	caps.MaxInFlight = min(caps.MaxInFlight, mostInFlight)
	c := clamper{pattern: p.Pattern}
	var l rpc.Limits
	l.MaxMessages = c.number("max-messages", asked.MaxMessages, def.MaxMessages, caps.MaxMessages, rpc.Count)
	l.MaxBytes = c.number("max-bytes", asked.MaxBytes, def.MaxBytes, caps.MaxBytes, rpc.Size)
	l.MaxAgeMS = c.number("max-age", asked.MaxAgeMS, def.MaxAgeMS, caps.MaxAgeMS, rpc.Millis)
	// Half of max-messages, so that a limit always finds something to give up that is not in flight.
	inFlight := min(def.MaxInFlight, max(1, l.MaxMessages/2))
	l.MaxInFlight = c.number("max-in-flight", asked.MaxInFlight, inFlight, caps.MaxInFlight, rpc.Count)
	l.Overflow = c.overflow(asked.Overflow, def.Overflow, p.AllowReject)
	l.MaxDeliveries = c.number("max-deliveries", asked.MaxDeliveries, def.MaxDeliveries, caps.MaxDeliveries, rpc.Count)
	l.AckTimeoutMS = c.number("ack-timeout", asked.AckTimeoutMS, def.AckTimeoutMS, caps.AckTimeoutMS, rpc.Millis)
	l.ExpiresAfterMS = c.number("expires-after", asked.ExpiresAfterMS, def.ExpiresAfterMS, caps.ExpiresAfterMS, rpc.Millis)
	return l, c.list
}

// overlay is below, except where above says something.
func overlay(below, above rpc.Limits) rpc.Limits {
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
	if above.Overflow != rpc.OverflowDefault {
		below.Overflow = above.Overflow
	}
	return below
}

// clamper holds limits against caps and remembers what it had to change.
type clamper struct {
	pattern string
	list    []Adjustment
}

func (c *clamper) number(name string, asked, def, most uint64, kind rpc.Quantity) uint64 {
	if asked == 0 {
		return min(def, most)
	}
	if asked > most {
		c.list = append(c.list, Adjustment{Limit: name, Asked: kind.Text(asked), Given: kind.Text(most), Cap: c.where() + " caps it at " + kind.Text(most)})
		return most
	}
	return asked
}

func (c *clamper) overflow(asked, def rpc.Overflow, allowReject bool) rpc.Overflow {
	if asked == rpc.OverflowReject && !allowReject && def != rpc.OverflowReject {
		c.list = append(c.list, Adjustment{Limit: "overflow", Asked: asked.String(), Given: def.String(), Cap: c.where() + " does not allow reject"})
		return def
	}
	if asked == rpc.OverflowDefault {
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
