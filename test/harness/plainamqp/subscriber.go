package plainamqp

import (
	"cmp"
	"context"
	"fmt"
	"maps"

	goamqp "github.com/Azure/go-amqp"
)

// Subscription holds the options of Subscribe.
type Subscription struct {
	Address  string
	Durable  string         // subscription name; empty for a non-durable receiver
	Selector *string        // JMS message selector; nil for none, or to keep a durable subscription's
	Limits   map[string]any // link properties such as PropMaxMessages; durable subscriptions only
	Start    string         // the value of PropStart; empty for none
	Credit   int32          // default: 100

	Shared bool // share the durable subscription with other receivers
	Remove bool // let Unsubscribe delete the durable subscription
}

// Names of Posthouse's link properties and message annotations.
const (
	PropSubscription  = "posthouse:subscription"
	PropShared        = "posthouse:shared"
	PropMaxMessages   = "posthouse:max-messages"
	PropMaxBytes      = "posthouse:max-bytes"
	PropMaxAge        = "posthouse:max-age" // milliseconds
	PropMaxInFlight   = "posthouse:max-in-flight"
	PropOverflow      = "posthouse:overflow"
	PropOnClose       = "posthouse:on-close"
	PropStart         = "posthouse:start"
	PropStartIgnored  = "posthouse:start-ignored"  // in the attach response, with the reason
	PropStartAdjusted = "posthouse:start-adjusted" // likewise

	AnnotationSequence = "x-opt-posthouse-sequence" // on stored deliveries

	PropMaxDeliveries = "posthouse:max-deliveries"
	PropAckTimeout    = "posthouse:ack-timeout"   // milliseconds
	PropExpiresAfter  = "posthouse:expires-after" // milliseconds

	// Properties of the attach response and of flows: the total of dropped messages; the upper bound on those that
	// bypassed the subscription at partitioned nodes; and the number of such nodes that have not reported yet.
	PropGapTotal              = "posthouse:gap-total"
	PropGapPartitioned        = "posthouse:gap-partitioned"
	PropGapPartitionedUnknown = "posthouse:gap-partitioned-unknown"

	// PropMaxActiveConsumers requests standby consumers. PropActive, in the attach response and in flows, is false for those.
	PropMaxActiveConsumers = "posthouse:max-active-consumers"
	PropActive             = "posthouse:active"
)

// Subscriber is one receiving link on its own session.
type Subscriber struct {
	*goamqp.Receiver
	session *goamqp.Session
}

// Subscribe attaches a receiving link. It names a durable subscription by the property posthouse:subscription, so that
// any client can resume it, with any container-id.
func Subscribe(ctx context.Context, conn *goamqp.Conn, s Subscription) (*Subscriber, error) {
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		return nil, fmt.Errorf("begin session: %w", err)
	}
	o := &goamqp.ReceiverOptions{Credit: cmp.Or(s.Credit, 100)}
	if s.Selector != nil {
		o.Filters = []goamqp.LinkFilter{goamqp.NewSelectorFilter(*s.Selector)}
	}
	if s.Durable != "" {
		o.Name = s.Durable
		o.SourceDurability = goamqp.DurabilityUnsettledState
		o.SourceExpiryPolicy = goamqp.ExpiryPolicyNever
		o.Properties = map[string]any{PropSubscription: s.Durable}
		if s.Shared {
			o.Properties[PropShared] = true
		}
		if s.Remove {
			o.Properties[PropOnClose] = "remove"
		}
		maps.Copy(o.Properties, s.Limits)
	}
	if s.Start != "" {
		if o.Properties == nil {
			o.Properties = map[string]any{}
			maps.Copy(o.Properties, s.Limits)
		}
		o.Properties[PropStart] = s.Start
	}
	receiver, err := session.NewReceiver(ctx, s.Address, o)
	if err != nil {
		session.Close(ctx)
		return nil, fmt.Errorf("attach to %s: %w", s.Address, err)
	}
	return &Subscriber{receiver, session}, nil
}

// Leave ends the link and keeps the subscription. It ends the session, because closing the link would delete a
// subscription that was attached with Subscription.Remove.
func (s *Subscriber) Leave(ctx context.Context) error { return s.session.Close(ctx) }

// Unsubscribe closes the link. That deletes a durable subscription only if it was attached with Subscription.Remove.
func (s *Subscriber) Unsubscribe(ctx context.Context) error {
	return cmp.Or(s.Receiver.Close(ctx), s.session.Close(ctx))
}
