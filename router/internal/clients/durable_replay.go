package clients

import (
	"crypto/rand"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// This file lets a receiver replay stored messages, by naming a start position in its attach, such as "earliest" or "-2h".

// propStart is the link property with the position at which a new subscription starts.
const propStart amqp.Symbol = "posthouse:start"

// filterStreamOffset is the descriptor of the filter with which RabbitMQ's clients give a start position.
const filterStreamOffset amqp.Symbol = "rabbitmq:stream-offset-spec"

// withStart rewrites the attach of a receiver that has a start position into the form that the store needs, and returns the copy.
// Any other attach is returned unchanged.
//
// Only a subscription can replay messages, so withStart requests one for a non-durable receiver. This subscription, called a
// reader, has a random name and ends with the link. Unless the client sets max-messages and max-age, withStart sets them to
// "none", which yields the highest values that the policy allows. Otherwise the policy's default limits would apply, which are
// meant for an ordinary backlog, and would cut off part of the replay. The store chooses max-bytes.
func (h *clientConn) withStart(a *amqp.Attach) *amqp.Attach {
	if a.Source == nil || h.edge != nil { // an edge has already rewritten its client's attach
		return a
	}
	start, ok := a.Properties[propStart]
	if f, found := streamOffsetFilter(a.Source); found && !ok {
		start, ok = startOfStreamOffset(f.Value), true
	}
	if !ok {
		return a
	}
	changed, source := *a, *a.Source
	changed.Source = &source
	changed.Properties = map[amqp.Symbol]any{}
	maps.Copy(changed.Properties, a.Properties)
	changed.Properties[propStart] = start
	if isDurable(a) || isShared(a) || slices.Contains(source.Capabilities, capabilityQueue) {
		return &changed
	}
	source.Durable = amqp.DurabilityNone
	source.ExpiryPolicy = amqp.ExpireLinkDetach
	source.Timeout = 0
	changed.Properties[wire.PropSubscription] = model.ReaderPrefix + strings.ToLower(rand.Text())
	for _, limit := range []amqp.Symbol{"posthouse:max-messages", "posthouse:max-age"} {
		if _, set := a.Properties[limit]; !set {
			changed.Properties[limit] = "none"
		}
	}
	return &changed
}

// isReader reports whether the link's subscription was added by withStart, at this router or at an edge.
func isReader(a *amqp.Attach) bool {
	name, _ := wire.PropertyText(a.Properties[wire.PropSubscription])
	return model.IsReaderName(name) && a.Source.ExpiryPolicy == amqp.ExpireLinkDetach
}

func streamOffsetFilter(s *amqp.Source) (amqp.Filter, bool) {
	i := slices.IndexFunc(s.Filter, func(f amqp.Filter) bool { return f.Descriptor == filterStreamOffset })
	if i < 0 {
		return amqp.Filter{}, false
	}
	return s.Filter[i], true
}

// startOfStreamOffset converts the value of RabbitMQ's filter to a value of propStart. A value that cannot be converted is
// returned unchanged, for the store to refuse.
func startOfStreamOffset(value any) any {
	text, _ := wire.PropertyText(value)
	units := map[string]string{"D": "d", "h": "h", "m": "m", "s": "s"}
	switch n := len(text) - 1; {
	case text == "first" || value == uint64(0) || value == int64(0):
		return "earliest"
	case text == "next":
		return "latest"
	case n > 0 && units[text[n:]] != "":
		if _, err := strconv.ParseUint(text[:n], 10, 32); err == nil {
			return "-" + text[:n] + units[text[n:]]
		}
	}
	return value
}

// echoStreamOffset adds RabbitMQ's filter to the source of an attach response if the filter determined the link's start position.
func echoStreamOffset(response, requested *amqp.Attach) {
	_, ignored := response.Properties["posthouse:start-ignored"]
	if _, overridden := requested.Properties[propStart]; ignored || overridden || requested.Source == nil {
		return
	}
	if f, ok := streamOffsetFilter(requested.Source); ok {
		response.Source.Filter = append(slices.Clip(response.Source.Filter), f)
	}
}
