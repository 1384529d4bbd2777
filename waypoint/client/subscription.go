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

// Subscription describes which messages a consumer receives. There are three kinds:
//
//	Subscription{Address: "orders", Durable: "billing"} // durable: every message, even if published while disconnected
//	Subscription{Address: "jobs", Queue: true}          // queue: a share of the queue's messages
//	Subscription{Address: "orders"}                     // non-durable: only the messages published while connected
type Subscription struct {
	// Address is a topic, a queue, or a pattern such as "orders.*". In a pattern, * matches one word, and a final # matches any
	// number of words.
	//
	// With Durable, Address can also be a comma-separated list of up to 64 topics and patterns, in any order, such as
	// "orders.paid,orders.refund.#". All entries must be in the same namespace. A message that matches several entries arrives
	// once.
	Address string
	// Durable names a durable subscription, which is created if necessary. Names are scoped to the user. If the subscription
	// exists with another address or selector, subscribing fails and the subscription is unchanged.
	Durable string
	// Shared lets competing consumers use the durable subscription at the same time, and delivers each message to one consumer.
	// Without Shared, a second consumer takes over the subscription, and the first consumer fails with a permanent error.
	Shared bool
	// Queue declares that Address is a queue, and creates the queue if necessary. Until the queue exists, the address is a topic,
	// which does not keep messages. To avoid losing early messages, declare the queue in the policy, or also set
	// [PublisherOptions.Queue].
	Queue bool

	// Selector filters messages by their properties, as in "region = 'eu' AND total > 100". If Selector is empty, an existing
	// durable subscription keeps its selector.
	Selector string
	// Limits requests limits for a durable subscription. The operator's settings take precedence, and the policy can lower the
	// limits. The client logs each limit that was not granted, and [Consumer.Limits] returns the limits in effect. Subscribing
	// fails if the policy forbids the overflow mode. Only the operator and the policy can set the limits of a queue.
	Limits Limits
	// RefuseLowerLimits makes subscribing fail if Limits would lower a limit of an existing subscription, which could drop
	// messages from the backlog. The subscription is then unchanged, and the key "lowers" in [Error.Info] describes the affected
	// limits.
	RefuseLowerLimits bool
	// Start is where a new subscription begins. A position in the past needs a policy that retains the address's messages.
	Start Position

	// Concurrency is the maximum number of handlers that [Client.Consume] runs at once. The default is 1. With a higher value,
	// messages are handled in any order, except that messages with the same [Message.Group] run one at a time, in order of
	// arrival.
	//
	// Stored messages that are waiting for their group count toward [Limits.MaxInFlight], but not toward Prefetch. If a handler
	// never returns, the messages that wait behind it also exceed [Limits.AckTimeout] and fail, one after another. So give
	// handlers a deadline.
	Concurrency int
	// Prefetch is the maximum number of messages that are fetched ahead. With 1, a consumer fetches a message only when it is
	// ready to process the message. Use 1 for slow jobs. Also use 1, without Concurrency, if later messages must not overtake a
	// retried message.
	//
	// The default is 100, or 10 for a queue or a shared subscription. With the default of 10, Consume raises the prefetch
	// gradually from 1 to 10, and starts again at 1 whenever a handler takes a second or more.
	Prefetch int
	// StopAfter, if positive, is the number of deliveries after which the consumer stops with [ErrStopped]. The consumer does not
	// prefetch beyond that number.
	StopAfter int
}

const (
	defaultPrefetch = 100
	// defaultSharedPrefetch is lower, because messages that wait at a busy consumer are withheld from idle consumers.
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
	capabilityTopic = "topic"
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

// hasOtherConsumers reports whether s allows competing consumers.
func (s *Subscription) hasOtherConsumers() bool { return s.Queue || s.Shared }

func (s *Subscription) prefetch() int {
	if s.hasOtherConsumers() {
		return cmp.Or(s.Prefetch, defaultSharedPrefetch)
	}
	return cmp.Or(s.Prefetch, defaultPrefetch)
}

// receiverOptions returns the options of the consumer's link. Credit is granted manually, and closing the link keeps the
// subscription.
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

// Position is a point in the retained history of an address, for [Subscription.Start]. The zero value is the next message to be
// published.
type Position struct {
	text string // the value of the link property posthouse:start

	// A relative position counts back from the time at which the link attaches.
	isRelative bool
	ago        time.Duration
}

// Earliest returns the position of the oldest retained message.
func Earliest() Position { return Position{text: "earliest"} }

// Latest returns the position of the next message to be published. It differs from the zero Position only without a durable
// subscription. Latest then makes the consumer a replay, which reads the retained history, can have Limits, and resumes where it
// stopped after a failover. With the zero Position, the consumer receives messages only while connected.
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

// Unlimited turns off a limit, if the policy allows that. It is valid for every numeric field of [Limits] except KeepDropped and
// KeepDroppedBytes, where Unlimited makes subscribing fail.
const Unlimited = -1

// KeepNothing is the value of [Limits.KeepDropped] that turns off the recovery of dropped messages.
const KeepNothing = time.Millisecond

// Limits has the retention and delivery limits of a durable subscription. If a field is zero, the policy decides the limit. The
// defaults below are the policy's built-in defaults. Durations have a resolution of one millisecond.
type Limits struct {
	// MaxMessages and MaxBytes limit the backlog. The defaults are Unlimited. A backlog without either limit grows until the
	// disks are nearly full, and publishes to its address are then rejected. Unless Overflow is RejectPublishers, MaxMessages
	// counts only the waiting messages, and not the messages that a consumer has received or is about to receive.
	MaxMessages int64
	MaxBytes    int64
	// Overflow decides what happens when the backlog reaches MaxMessages or MaxBytes. The default is DropOldest if
	// the backlog has one of these limits, and is otherwise empty.
	Overflow Overflow
	// MaxAge is the age at which a message is dropped. The default is Unlimited.
	MaxAge time.Duration

	// MaxDeliveries is the number of failed deliveries after which a message is dropped or dead-lettered. The default is
	// Unlimited.
	MaxDeliveries int64
	// RedeliveryDelay is the backoff after a failed delivery. It doubles with each failure, up to MaxRedeliveryDelay. The
	// defaults are 10 ms and 5 s. If MaxDeliveries is set, the default is instead one fast retry, and then a backoff that doubles
	// from 1 s to 1 minute.
	RedeliveryDelay    time.Duration
	MaxRedeliveryDelay time.Duration
	// AckTimeout is how long a consumer may take to settle a delivery before the delivery counts as failed; see
	// [Delivery.Extend]. The default is Unlimited.
	AckTimeout time.Duration

	// MaxInFlight limits the unsettled deliveries of each consumer. The default is 1,000.
	MaxInFlight int64
	// MaxActiveConsumers is the number of consumers of a shared subscription that receive messages. Further consumers are
	// standbys. The default is Unlimited.
	MaxActiveConsumers int64
	// ExpiresAfter is how long the subscription may have no consumer before it is deleted. The default is Unlimited.
	ExpiresAfter time.Duration

	// KeepDropped and KeepDroppedBytes limit how long dropped messages stay recoverable, and their total size. The defaults are
	// 4 days and 128 MiB.
	KeepDropped      time.Duration
	KeepDroppedBytes int64

	// LastValue keeps only the newest message for each key; see [Message.Properties]. The default is Off.
	LastValue Switch
	// PriorityDelivery makes a shared subscription deliver messages with a higher priority first. The default is Off.
	PriorityDelivery Switch
}

// Switch turns a feature of a subscription on or off. With the zero value, the policy decides.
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
	DropNewest       Overflow = "drop-newest" // drop new messages until the backlog has fallen to 90% of the limit
	Suspend          Overflow = "suspend"     // drop new messages until an operator resumes the subscription
	RejectPublishers Overflow = "reject"      // reject new messages; subscribing fails unless the policy allows this mode
)

// limitField ties a numeric field of Limits to its link property.
type limitField struct {
	field    string
	property string
	value    *int64
	// unit is the unit of the link property: 1 for a count, 1 ms for a duration, or switchUnit.
	unit int64
}

// switchUnit in limitField.unit marks a Switch, whose link property is a boolean instead of a number.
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
			// Catch a plain number such as 3600, which compiles but means nanoseconds.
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

// limitsOf returns the limits in the properties of an attach response. The result is zero if the cluster stores no messages for
// the consumer.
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
