package client

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"strconv"
	"time"

	goamqp "github.com/Azure/go-amqp"
)

// Subscription says which messages a consumer receives. There are three kinds:
//
//	Subscription{Address: "orders", Durable: "billing"} // every message, also those published while it is away
//	Subscription{Address: "jobs", Queue: true}          // a share of a queue's messages
//	Subscription{Address: "orders"}                     // the messages published while it is connected
type Subscription struct {
	// Address is a topic, a queue, or a pattern in which * matches one word and a final # any number, such as "orders.*".
	// With Durable it can also be a comma-separated list of up to 64 topics and patterns of one namespace, in any order, such as
	// "orders.paid,orders.refund.#". A message that matches several arrives once.
	Address string
	// Durable names a durable subscription, which is created if it does not exist. Each user has its own names. If the name
	// exists with another address or selector, subscribing fails and the subscription is unchanged.
	Durable string
	// Shared lets several consumers use the durable subscription at once, and gives each message to one of them. Without it, a
	// second consumer takes over, and the first fails with a permanent error.
	Shared bool
	// Queue says that Address is a queue, and creates it if it does not exist. Until then the address is a topic, which does not
	// keep messages. So declare the queue in the policy, or also set [PublisherOptions.Queue].
	Queue bool

	// Selector passes only the messages whose properties match, such as "region = 'eu' AND total > 100". If it is empty, an
	// existing durable subscription keeps its selector.
	Selector string
	// Limits bounds a durable subscription. The operator's settings take precedence, and the policy can lower the limits;
	// the client logs that, and [Consumer.Limits] has the effective ones. A queue's limits are set only by the operator and the policy.
	// Subscribing fails if the policy forbids the overflow mode.
	Limits Limits
	// RefuseLowerLimits makes subscribing fail if Limits would lower a limit of an existing subscription, which can drop its
	// backlog. The subscription is then unchanged, and "lowers" in [Error.Info] describes the limits.
	RefuseLowerLimits bool
	// Start is where a new subscription begins. A position in the past needs a policy that retains the address's messages.
	Start Position

	// Concurrency is the most handlers that [Client.Consume] runs at once. The default is 1. With more, messages are handled
	// in any order, except that those with the same [Message.Group] run one at a time, in the order of their arrival.
	// Stored messages that wait for their group count toward [Limits.MaxInFlight], and not toward Prefetch. Behind a
	// handler that never returns, they too exceed the ack-timeout and fail in turn, so give handlers a deadline.
	Concurrency int
	// Prefetch is the most messages that are fetched ahead. With 1, a consumer fetches only what it can start on. Use that
	// for slow jobs and, without Concurrency, if a retried message must not be overtaken.
	//
	// The default is 100, or 10 for a queue or a shared subscription. There, Consume works up from 1 to 10, and starts over
	// whenever a handler takes a second or more.
	Prefetch int
	// StopAfter, if positive, is the number of deliveries after which the consumer stops. It fetches no more than that.
	StopAfter int
}

const (
	defaultPrefetch = 100
	// defaultSharedPrefetch is lower, because messages that wait at a busy consumer are withheld from idle ones.
	defaultSharedPrefetch = 10
)

// Link properties and capabilities of a receiver.
const (
	propPrefix        = "posthouse:"
	propSubscription  = propPrefix + "subscription"
	propShared        = propPrefix + "shared"
	propOnClose       = propPrefix + "on-close"
	propOverflow      = propPrefix + "overflow"
	propLowerLimits   = propPrefix + "lower-limits"
	propStart         = propPrefix + "start"
	propStartIgnored  = propPrefix + "start-ignored"
	propStartAdjusted = propPrefix + "start-adjusted"

	capabilityQueue = "queue"
)

func (s *Subscription) validate() error {
	switch {
	case s.Address == "":
		return errors.New("Subscription.Address is empty; name a topic, a queue or a pattern")
	case s.Shared && s.Durable == "":
		return errors.New("Subscription.Shared needs a name in Subscription.Durable; the consumers of a queue always share it")
	case s.Queue && s.Durable != "":
		return errors.New("Subscription.Queue and Subscription.Durable are both set; a queue is durable without a name")
	case s.Queue && s.Limits != Limits{}:
		return errors.New("a consumer cannot set the limits of a queue; use `posthouse subscription set` or the policy")
	case s.Limits != Limits{} && s.Durable == "" && !s.isReplay():
		return errors.New("Subscription.Limits needs a name in Subscription.Durable; without one, nothing is stored")
	case s.Prefetch < 0 || s.Prefetch > math.MaxInt32:
		return fmt.Errorf("Subscription.Prefetch is %d; use 1 to %d, or 0 for the default", s.Prefetch, math.MaxInt32)
	case s.Concurrency < 0 || s.Concurrency > math.MaxInt32:
		return fmt.Errorf("Subscription.Concurrency is %d; use 1 to %d, or 0 for the default", s.Concurrency, math.MaxInt32)
	case s.Start.ago < 0:
		return fmt.Errorf("Subscription.Start is Ago(%v), which is in the future; use a positive duration", s.Start.ago)
	case s.StopAfter < 0:
		return fmt.Errorf("Subscription.StopAfter is %d; use a positive number, or 0 to continue", s.StopAfter)
	case len(s.Selector) > maxSelectorBytes:
		return fmt.Errorf("Subscription.Selector has %d bytes; shorten it to %d", len(s.Selector), maxSelectorBytes)
	}
	return cmp.Or(
		checkText("Subscription.Address", s.Address),
		checkText("Subscription.Durable", s.Durable),
		checkUTF8("Subscription.Selector", s.Selector),
		checkText("Limits.Overflow", string(s.Limits.Overflow)),
		s.Limits.validate(),
	)
}

// isReplay reports whether s reads retained messages without a durable subscription.
func (s *Subscription) isReplay() bool { return s.Durable == "" && s.Start != Position{} }

// hasOtherConsumers reports whether consumers can take turns at s's messages.
func (s *Subscription) hasOtherConsumers() bool { return s.Queue || s.Shared }

func (s *Subscription) prefetch() int {
	if s.hasOtherConsumers() {
		return cmp.Or(s.Prefetch, defaultSharedPrefetch)
	}
	return cmp.Or(s.Prefetch, defaultPrefetch)
}

// receiverOptions returns the options of a link that grants no credit by itself, and whose closing keeps the subscription.
func (s *Subscription) receiverOptions() goamqp.ReceiverOptions {
	o := goamqp.ReceiverOptions{Credit: -1, Properties: s.Limits.linkProperties()}
	if s.Durable != "" {
		o.SourceDurability = goamqp.DurabilityUnsettledState
		o.SourceExpiryPolicy = goamqp.ExpiryPolicyNever
		o.Properties[propSubscription] = s.Durable
		o.Properties[propOnClose] = "keep"
	}
	if s.Durable != "" && s.RefuseLowerLimits {
		o.Properties[propLowerLimits] = "refuse"
	}
	if s.Shared {
		o.Properties[propShared] = true
	}
	if s.Queue {
		o.SourceCapabilities = []string{capabilityQueue}
	}
	if s.Selector != "" {
		o.Filters = []goamqp.LinkFilter{goamqp.NewSelectorFilter(s.Selector)}
	}
	if s.Start != (Position{}) {
		o.Properties[propStart] = s.Start.text
	}
	return o
}

// Position is a place in the history of an address. The zero value is the next message to be published.
type Position struct {
	text string // as in the link property

	// If isRelative is set, the position is ago before the time at which the link attaches.
	isRelative bool
	ago        time.Duration
}

// Earliest returns the position of the oldest retained message.
func Earliest() Position { return Position{text: "earliest"} }

// Latest returns the position of the next message to be published. Unlike with the zero value, a consumer without a durable
// subscription then reads retained messages, so it can have limits and resumes after a failover.
func Latest() Position { return Position{text: "latest", isRelative: true} }

// AtTime returns the position of the first message that was stored at or after t.
func AtTime(t time.Time) Position { return Position{text: t.UTC().Format(time.RFC3339Nano)} }

// Ago returns the position of the first message that was stored within the last d, by the cluster's clock.
func Ago(d time.Duration) Position {
	return Position{text: fmt.Sprintf("-%dms", d.Milliseconds()), isRelative: true, ago: d}
}

// AtSequence returns the position of the first message whose [Delivery.Sequence] is at least sequence.
func AtSequence(sequence uint64) Position { return Position{text: strconv.FormatUint(sequence, 10)} }

// String returns the position in the form of the link property posthouse:start.
func (p Position) String() string { return cmp.Or(p.text, "latest") }

// Unlimited turns off a limit, if the policy allows that. It fits every numeric field of [Limits] except
// KeepDropped and KeepDroppedBytes, with which subscribing fails.
const Unlimited = -1

// KeepNothing is the value of Limits.KeepDropped with which no dropped message can be recovered.
const KeepNothing = time.Millisecond

// Limits bounds a durable subscription. A zero field leaves the limit to the policy, whose built-in default is given below.
// Durations have a resolution of one millisecond.
type Limits struct {
	// MaxMessages and MaxBytes bound the backlog: 100,000 messages and 1 GiB. Unless Overflow is Reject, MaxMessages
	// counts only the messages that wait, and not those that a consumer has or is about to get.
	MaxMessages int64
	MaxBytes    int64
	// Overflow says what happens at MaxMessages or MaxBytes: DropOldest.
	Overflow Overflow
	// MaxAge is the age at which a message is dropped: 7 days.
	MaxAge time.Duration

	// MaxDeliveries is the number of failed deliveries after which a message is dropped or becomes a dead letter: unlimited.
	MaxDeliveries int64
	// RedeliveryDelay is the wait after a failed delivery: 10 ms. It doubles with each failure, up to MaxRedeliveryDelay: 5 s.
	// With MaxDeliveries, the defaults are one prompt retry, and then 1 s, doubling to a minute.
	RedeliveryDelay    time.Duration
	MaxRedeliveryDelay time.Duration
	// AckTimeout is the time to settle a delivery, after which it counts as failed: unlimited.
	AckTimeout time.Duration

	// MaxInFlight bounds the unsettled deliveries of one consumer: 1,000.
	MaxInFlight int64
	// MaxActiveConsumers is the number of consumers of a shared subscription that get messages, while the others stand by:
	// unlimited.
	MaxActiveConsumers int64
	// ExpiresAfter is the time without a consumer after which the subscription is deleted: unlimited.
	ExpiresAfter time.Duration

	// KeepDropped and KeepDroppedBytes bound the dropped messages that are kept for redelivery: 24 hours and 128 MiB.
	KeepDropped      time.Duration
	KeepDroppedBytes int64

	// LastValue keeps only the newest message for each key: Off.
	LastValue Switch
	// PriorityDelivery makes a shared subscription deliver messages with a higher priority first: Off.
	PriorityDelivery Switch
}

// Switch turns a feature of a subscription on or off. The zero value leaves that to the policy.
type Switch int64

// The values of a Switch.
const (
	Off Switch = 1
	On  Switch = 2
)

// Overflow is what a full backlog does with a new message. Dropped messages are reported as a [Gap].
type Overflow string

// The overflow modes.
const (
	DropOldest       Overflow = "drop-oldest"
	DropNewest       Overflow = "drop-newest" // until the backlog is down to 90% of the limit
	Suspend          Overflow = "suspend"     // drop new messages until an operator resumes the subscription
	RejectPublishers Overflow = "reject"      // subscribing fails unless the policy allows this
)

// limitField ties a numeric field of Limits to its link property.
type limitField struct {
	field    string
	property string
	value    *int64
	unit     int64 // the value that 1 in the property stands for, or switchUnit
}

// switchUnit is the unit of a Switch, whose property is a boolean.
const switchUnit = 0

// text formats the value of a limit, at the resolution of its link property.
func (f limitField) text() string {
	const day = 24 * time.Hour
	d := time.Duration(*f.value).Truncate(time.Millisecond)
	switch {
	case f.unit == switchUnit:
		return strconv.FormatBool(Switch(*f.value) == On)
	case *f.value == Unlimited:
		return "none"
	case f.unit == 1:
		return strconv.FormatInt(*f.value, 10)
	case d%day == 0:
		return fmt.Sprintf("%dd", d/day)
	}
	return d.String()
}

func (l *Limits) fields() []limitField {
	const ms = int64(time.Millisecond)
	return []limitField{
		{"MaxMessages", "max-messages", &l.MaxMessages, 1},
		{"MaxBytes", "max-bytes", &l.MaxBytes, 1},
		{"MaxAge", "max-age", (*int64)(&l.MaxAge), ms},
		{"MaxDeliveries", "max-deliveries", &l.MaxDeliveries, 1},
		{"RedeliveryDelay", "redelivery-delay", (*int64)(&l.RedeliveryDelay), ms},
		{"MaxRedeliveryDelay", "max-redelivery-delay", (*int64)(&l.MaxRedeliveryDelay), ms},
		{"AckTimeout", "ack-timeout", (*int64)(&l.AckTimeout), ms},
		{"MaxInFlight", "max-in-flight", &l.MaxInFlight, 1},
		{"MaxActiveConsumers", "max-active-consumers", &l.MaxActiveConsumers, 1},
		{"ExpiresAfter", "expires-after", (*int64)(&l.ExpiresAfter), ms},
		{"KeepDropped", "keep-dropped", (*int64)(&l.KeepDropped), ms},
		{"KeepDroppedBytes", "keep-dropped-bytes", &l.KeepDroppedBytes, 1},
		{"LastValue", "last-value", (*int64)(&l.LastValue), switchUnit},
		{"PriorityDelivery", "priority-delivery", (*int64)(&l.PriorityDelivery), switchUnit},
	}
}

func (l *Limits) validate() error {
	for _, f := range l.fields() {
		switch n := *f.value; {
		case f.unit == switchUnit && (n < 0 || Switch(n) > On):
			return fmt.Errorf("the field Limits.%s is %d; use client.On, client.Off, or 0 for the default", f.field, n)
		case n < Unlimited:
			return fmt.Errorf("the field Limits.%s is negative; use a positive value, 0 for the default, or client.Unlimited", f.field)
		case n > 0 && n < f.unit:
			// A plain number such as 3600 compiles, and means nanoseconds.
			return fmt.Errorf("the field Limits.%s is %v, which is under 1ms; write a duration such as 12 * time.Hour", f.field, time.Duration(n))
		}
	}
	return nil
}

// linkProperties returns a link property for each limit that is set.
func (l *Limits) linkProperties() map[string]any {
	properties := map[string]any{}
	for _, f := range l.fields() {
		switch {
		case f.unit == switchUnit && *f.value != 0:
			properties[propPrefix+f.property] = Switch(*f.value) == On
		case *f.value == Unlimited:
			properties[propPrefix+f.property] = "none"
		case *f.value > 0:
			properties[propPrefix+f.property] = *f.value / f.unit
		}
	}
	if l.Overflow != "" {
		properties[propOverflow] = string(l.Overflow)
	}
	return properties
}

// limitsOf returns the limits in the properties of an attach response. They are zero for a link that stores nothing.
func limitsOf(properties map[string]any) Limits {
	var l Limits
	overflow, isStored := properties[propOverflow].(string)
	if !isStored {
		return l
	}
	l.Overflow = Overflow(overflow)
	for _, f := range l.fields() {
		value := properties[propPrefix+f.property]
		switch n := unsigned(value); {
		case f.unit == switchUnit && value == true:
			*f.value = int64(On)
		case f.unit == switchUnit:
			*f.value = int64(Off)
		case n > 0 && n <= uint64(math.MaxInt64/f.unit):
			*f.value = int64(n) * f.unit
		default:
			*f.value = Unlimited
		}
	}
	return l
}

// duration converts an AMQP integer of milliseconds.
func duration(ms any) time.Duration {
	return time.Duration(min(unsigned(ms), uint64(math.MaxInt64/time.Millisecond))) * time.Millisecond
}
