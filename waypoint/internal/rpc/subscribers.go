package rpc

import "github.com/cespare/xxhash/v2"

// Subscribers tells a router which durable subscriptions a stored address has, apart from histories and removed ones. A sole
// one is named, because a forwarding rule must not take its own backlog for the way back for a subscriber.
type Subscribers uint32

// Any other value is a result of SoleSubscriber.
const (
	SeveralSubscribers Subscribers = 0
	NoSubscribers      Subscribers = 1 << 30
)

// SoleSubscriber returns the value for an address whose only subscription has this name.
func SoleSubscriber(name string) Subscribers { return Subscribers(xxhash.Sum64String(name)) | 1<<31 }
