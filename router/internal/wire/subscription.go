package wire

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

// PropSubscription is the link property that names a durable subscription.
const PropSubscription amqp.Symbol = "posthouse:subscription"

// PropShared is the link property that requests a shared subscription. In an attach response or a flow frame, PropShared reports
// that the subscription is shared.
const PropShared amqp.Symbol = "posthouse:shared"

// PropertyText returns the text of a link property. ok is false unless v is a string or a symbol.
func PropertyText(v any) (text string, ok bool) {
	if s, ok := v.(amqp.Symbol); ok {
		return string(s), true
	}
	text, ok = v.(string)
	return text, ok
}

// SubscriptionID identifies a durable subscription in the whole network. If the link names the subscription, the ID is a digest
// of the owner and that name. Otherwise it is a digest of the owner, the container-id and the link name.
func SubscriptionID(r *store.SubscribeRequest) Digest {
	if name, _ := PropertyText(r.Properties[PropSubscription]); name != "" {
		return DigestOf(r.Owner, name)
	}
	return DigestOf(r.Owner, r.ContainerID, r.LinkName)
}
