package storeclient

import (
	"cmp"
	"fmt"
	"maps"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Link properties with which a subscriber configures its subscription in an attach request. In addition, each limit in
// model.LimitFields has a property; see limitProperty.
const (
	propertyPrefix       = "posthouse:"
	PropertySubscription = amqp.Symbol("posthouse:subscription") // names the subscription, for clients with random container-ids
	PropertyShared       = amqp.Symbol("posthouse:shared")       // true to share that subscription with other links
	PropertyOverflow     = amqp.Symbol("posthouse:overflow")     // the name of a model.Overflow
	PropertyOnClose      = amqp.Symbol("posthouse:on-close")     // "keep" or "remove"
	PropertyStart        = amqp.Symbol("posthouse:start")        // where a new subscription starts; see startOf
	PropertyForward      = amqp.Symbol("posthouse:forward")      // marks the link of a forwarding rule
	PropertyLowerLimits  = amqp.Symbol("posthouse:lower-limits") // "allow" or "refuse" an attach that lowers the subscription's limits
	// PropertyStartIgnored replaces PropertyStart in the attach response if the requested start was ignored. The value is the
	// reason.
	PropertyStartIgnored = amqp.Symbol("posthouse:start-ignored")
	// PropertyStartAdjusted explains in the attach response why PropertyStart differs from the requested start.
	PropertyStartAdjusted = amqp.Symbol("posthouse:start-adjusted")

	// A forwarding rule reads a subscription in order to send its messages to another cluster. The attach response tells the rule
	// the subscription's ID (propertyForwardBacklog), and whether this attach has created the subscription.
	propertyForwardBacklog = amqp.Symbol("posthouse:forward-backlog")
	propertyForwardCreated = amqp.Symbol("posthouse:forward-created")
	// propertyForwardNotice reports the subscription's state to a forwarding rule, as an encoded model.Stamp.
	propertyForwardNotice = amqp.Symbol("posthouse:forward-notice")
)

// limitProperty returns the link property that requests a limit and, in the attach response, reports its effective value.
func limitProperty(f *model.LimitField) amqp.Symbol { return amqp.Symbol(propertyPrefix + f.Name) }

// Properties that report a subscription's state, in flow frames and in the attach response. A gap is a report that tells the
// subscriber how many messages it has missed; subscriptionState describes the counts.
const (
	PropertyBacklogMessages = amqp.Symbol("posthouse:backlog-messages")
	PropertyBacklogBytes    = amqp.Symbol("posthouse:backlog-bytes")
	PropertyBacklogAge      = amqp.Symbol("posthouse:backlog-age") // of the oldest message, in milliseconds
	PropertyGapMessages     = amqp.Symbol("posthouse:gap-messages")
	PropertyGapTotal        = amqp.Symbol("posthouse:gap-total")
	// PropertyGapPartitioned is the part of gap-total that was lost in network partitions, because a partitioned router did not
	// know of the subscription. The count is an upper bound. PropertyGapPartitionedUnknown is the number of nodes that have not
	// yet reported their count.
	PropertyGapPartitioned        = amqp.Symbol("posthouse:gap-partitioned")
	PropertyGapPartitionedUnknown = amqp.Symbol("posthouse:gap-partitioned-unknown")
	// The cause of an unacknowledged gap of unknown size. The property is absent if there is no such gap.
	PropertyGapUnknownCause = amqp.Symbol("posthouse:gap-unknown-cause")
	// Whether an operator has paused delivery.
	PropertyPaused = amqp.Symbol("posthouse:paused")
	// False while the link is a standby because of max-active-consumers.
	PropertyActive = amqp.Symbol("posthouse:active")
)

// linkOptions is what a subscriber requests through link properties.
type linkOptions struct {
	name   string
	start  string // the requested start position as the text of a model.Start, or empty
	limits model.Limits

	forwarder         uint64 // the value of PropertyForward (see wire.PropForward); 0 unless a forwarding rule's link
	refuseLowerLimits bool   // PropertyLowerLimits is "refuse"
}

// parseProperties parses the link properties with the prefix "posthouse:". An error is an *amqp.Error that names the
// property.
func parseProperties(props map[amqp.Symbol]any) (linkOptions, error) {
	var a linkOptions
	for key, value := range props {
		if !strings.HasPrefix(string(key), propertyPrefix) {
			continue
		}
		var err error
		switch key {
		case PropertySubscription:
			a.name, err = textOf(value)
			if err == nil && a.name == "" {
				err = fmt.Errorf("is empty")
			}
		case PropertyShared:
			// This only validates the value. The router has already set SubscribeRequest.Shared from it.
			if text, _ := textOf(value); value != true && value != false && text != "true" && text != "false" {
				err = fmt.Errorf("must be true or false")
			} else if props[PropertySubscription] == nil {
				err = fmt.Errorf("requires %s, which names the subscription to share", PropertySubscription)
			}
		case PropertyForward:
			a.forwarder, _ = value.(uint64)
			if a.forwarder == 0 || props[PropertySubscription] == nil || props[PropertyShared] != nil {
				err = fmt.Errorf("must be a ulong other than 0, and requires %s without %s", PropertySubscription, PropertyShared)
			}
		case PropertyOverflow:
			var s string
			if s, err = textOf(value); err == nil {
				a.limits.Overflow, err = model.ParseOverflow(s)
			}
		case PropertyLowerLimits:
			var s string
			if s, err = textOf(value); err == nil && s != "allow" && s != "refuse" {
				err = fmt.Errorf("%q: must be allow or refuse", s)
			}
			a.refuseLowerLimits = s == "refuse"
		case PropertyStart:
			a.start, err = startOf(value)
		case PropertyOnClose:
			var s string
			if s, err = textOf(value); err == nil && s != "keep" && s != "remove" {
				err = fmt.Errorf("%q: must be keep or remove", s)
			}
		default:
			// Any other key with the prefix must name a limit. parseLimit refuses an unknown name.
			err = parseLimit(&a.limits, key, value)
		}
		if err != nil {
			return linkOptions{}, propertyError(amqp.ErrCondInvalidField, key, err.Error())
		}
	}
	return a, nil
}

// parseLimit parses a link property that requests a limit, and sets that limit in limits. The value is an integer in the limit's
// unit, a string with digits or with a unit suffix ("64MiB", "36h"), or a keyword ("off", "none"). For a limit that is only
// switched on or off, the value is a boolean, "on" or "off".
func parseLimit(limits *model.Limits, key amqp.Symbol, value any) (err error) {
	var names []string
	for _, f := range model.LimitFields() {
		if names = append(names, f.Name); limitProperty(&f) != key {
			continue
		}
		to := f.At(limits)
		switch text, _ := textOf(value); {
		case f.Unit == model.Switch:
			err = f.Set(limits, fmt.Sprint(value))
		case text == "off", text == "none" && to != &limits.MaxInFlight: // max-in-flight cannot be "none"
			err = f.Set(limits, text)
		case f.Unit == model.Bytes:
			*to, err = bytesOf(value)
		case f.Unit == model.Millis:
			*to, err = millisOf(value)
		default:
			*to, err = countOf(value)
		}
		return err
	}
	return fmt.Errorf("is not known; use subscription, shared, %s, overflow, lower-limits, start or on-close", strings.Join(names, ", "))
}

func propertyError(condition amqp.Symbol, key amqp.Symbol, text string) *amqp.Error {
	e := amqp.Errorf(condition, "link property %s: %s", key, text)
	e.Info = map[amqp.Symbol]any{"property": string(key)}
	return e
}

// onClose returns what the properties ask a closing detach to do with the subscription: "keep", "remove" or "".
func onClose(props map[amqp.Symbol]any) string {
	s, _ := textOf(props[PropertyOnClose])
	return s
}

func textOf(v any) (string, error) {
	switch v := v.(type) {
	case string:
		return v, nil
	case amqp.Symbol:
		return string(v), nil
	}
	return "", fmt.Errorf("must be a string")
}

// startOf parses a model.Start, given as text, as an integer (a sequence number) or as a timestamp.
func startOf(v any) (string, error) {
	text, err := textOf(v)
	if t, ok := v.(time.Time); ok {
		text = t.Format(time.RFC3339Nano)
	} else if err != nil {
		text = fmt.Sprint(v)
	}
	start, err := model.ParseStart(text)
	return start.String(), err
}

// openProperties returns the properties of the attach response that come from r, the answer of meta (the Raft group that finds or
// creates the subscription). The result may be nil.
func openProperties(options *linkOptions, r *pb.OpenResponse) map[amqp.Symbol]any {
	start := startProperties(options.start, r)
	if options.forwarder == 0 {
		return start
	}
	p := map[amqp.Symbol]any{propertyForwardBacklog: r.Sub, propertyForwardCreated: r.Created}
	maps.Copy(p, start)
	return p
}

// startProperties returns the properties with which the attach response answers PropertyStart.
func startProperties(requested string, r *pb.OpenResponse) map[amqp.Symbol]any {
	switch {
	case requested == "":
		return nil
	case r.Created, r.Gen == 1 && r.Start == requested:
		// The subscription starts where the link asked. r.Created is false after a retry, if the attempt that timed out had
		// already created the subscription. So also accept the subscription's first link (generation 1) if the starts match.
		return map[amqp.Symbol]any{PropertyStart: requested}
	}
	return map[amqp.Symbol]any{PropertyStartIgnored: "the subscription exists, having started at " + cmp.Or(r.Start, "latest") +
		", and continues with its backlog; move it with posthouse subscription seek"}
}

// adjustStart corrects the properties of an attach response if not every message since the requested start position is retained.
func adjustStart(p map[amqp.Symbol]any, s subscriptionState) {
	if requested, ok := p[PropertyStart]; ok && s.StartAdjusted {
		p[PropertyStart] = "earliest"
		p[PropertyStartAdjusted] = fmt.Sprintf("not every message since %v is retained, so the subscription starts "+
			"at the earliest one that is", requested)
	}
}

// countOf parses a positive integer, given as any AMQP integer type or as a string of digits.
func countOf(v any) (uint64, error) {
	var n int64
	switch v := v.(type) {
	case uint8:
		n = int64(v)
	case uint16:
		n = int64(v)
	case uint32:
		n = int64(v)
	case uint64:
		if v >= model.Unlimited>>1 {
			return 0, fmt.Errorf("%d is too large", v)
		}
		n = int64(v)
	case int8:
		n = int64(v)
	case int16:
		n = int64(v)
	case int32:
		n = int64(v)
	case int64:
		n = v
	default:
		s, err := textOf(v)
		if err != nil {
			return 0, fmt.Errorf("must be an integer")
		}
		count, err := model.ParseCount(s)
		if err != nil {
			return 0, fmt.Errorf("%q is not an integer of at least 1", s)
		}
		n = int64(count)
	}
	if n < 1 {
		return 0, fmt.Errorf("%d: must be at least 1", n)
	}
	return uint64(n), nil
}

// bytesOf parses a positive size, given as a count of bytes or as a string with a unit.
func bytesOf(v any) (uint64, error) {
	s, err := textOf(v)
	if err != nil {
		return countOf(v)
	}
	n, err := model.ParseSize(s)
	if err != nil {
		return 0, err
	}
	return countOf(n)
}

// millisOf parses a duration of at least 1ms, given as a count of milliseconds or as a string with a unit.
func millisOf(v any) (uint64, error) {
	s, err := textOf(v)
	if err != nil {
		return countOf(v)
	}
	if _, err := model.ParseCount(s); err == nil {
		return countOf(s)
	}
	d, err := model.ParseDuration(s)
	if err != nil {
		return 0, err
	}
	if d < time.Millisecond {
		return 0, fmt.Errorf("%q: must be at least 1ms", s)
	}
	return uint64(d.Milliseconds()), nil
}

// subscriptionState is the state of a subscription as reported to its subscriber.
type subscriptionState struct {
	Messages, Bytes uint64        // the size of the backlog
	OldestAge       time.Duration // age of the oldest message in the backlog
	GapMessages     uint64        // dropped messages whose gap the subscriber has not acknowledged yet
	// GapTotal counts the dropped messages.
	// currentState adds the partition loss to GapTotal and GapMessages.
	GapTotal        uint64
	GapAcknowledged uint64      // the dropped messages whose gaps the subscriber has acknowledged
	PartitionLoss   uint64      // the part of GapTotal that bypassed the subscription during partitions; an upper bound
	PendingNodes    uint64      // partitioned nodes that have not reported their count yet
	UnknownGap      model.Cause // the cause of an unacknowledged gap of unknown size, or 0
	Limits          model.Limits
	Paused          bool
	Standby         bool
	StartAdjusted   bool
	Shared          bool
	// Address is the subscription's current address if an operator has edited the address or the selector, and otherwise empty.
	Address string
	// StoredAddresses lists the current and earlier addresses while messages from before an edit may still be delivered, and is
	// otherwise empty. The link needs the receive permission for these addresses too.
	StoredAddresses string
	Notice          *model.Stamp // the state to report to a forwarding rule; nil for any other link
}

func stateOf(s *pb.SubscriptionStatus) subscriptionState {
	s = cmp.Or(s, new(pb.SubscriptionStatus))
	// Limits that cannot be decoded count as unset. That is safe, because the shard enforces the limits from its own copy.
	limits, _ := model.DecodeLimits(s.Limits)
	var notice *model.Stamp
	if stamp, err := model.ParseStamp(s.Notice); err == nil { // s.Notice is empty unless the link belongs to a forwarding rule.
		notice = &stamp
	}
	return subscriptionState{
		Messages: s.Messages, Bytes: s.Bytes, OldestAge: time.Duration(s.OldestAgeMs) * time.Millisecond,
		GapMessages: s.Unreported, GapTotal: s.Dropped, Limits: limits, Paused: s.PausedUntil != 0, Standby: s.Standby,
		UnknownGap: model.Cause(s.UnknownGap), GapAcknowledged: s.GapAcknowledged, StartAdjusted: s.StartAdjusted, Notice: notice,
		Shared: s.Shared, Address: s.Address, StoredAddresses: s.StoredAddresses,
	}
}

// attachProperties returns the properties of the attach response. Limits without a bound, and switches that are off, are omitted.
func attachProperties(name string, s subscriptionState) map[amqp.Symbol]any {
	p := s.flowProperties()
	p[PropertySubscription] = name
	if s.Limits.Overflow != model.OverflowUnset {
		p[PropertyOverflow] = s.Limits.Overflow.String()
	}
	for _, f := range model.LimitFields() {
		switch n := model.Bound(*f.At(&s.Limits)); {
		case f.Unit == model.Switch && n == model.On:
			p[limitProperty(&f)] = true
		case f.Unit != model.Switch && n != 0:
			p[limitProperty(&f)] = n
		}
	}
	return p
}

// flowProperties returns the state as link properties, because some client libraries offer no other way to read the state.
func (s subscriptionState) flowProperties() map[amqp.Symbol]any {
	p := map[amqp.Symbol]any{
		PropertyBacklogMessages: s.Messages, PropertyBacklogBytes: s.Bytes, PropertyBacklogAge: uint64(s.OldestAge.Milliseconds()),
		PropertyGapMessages: s.GapMessages, PropertyGapTotal: s.GapTotal,
		PropertyGapPartitioned: s.PartitionLoss, PropertyGapPartitionedUnknown: s.PendingNodes,
		PropertyPaused: s.Paused, PropertyActive: !s.Standby,
	}
	if s.Shared {
		p[PropertyShared] = true
	}
	if s.Notice != nil {
		p[propertyForwardNotice] = s.Notice.Append(nil)
	}
	if s.UnknownGap != 0 {
		p[PropertyGapUnknownCause] = s.UnknownGap.String()
	}
	return p
}
