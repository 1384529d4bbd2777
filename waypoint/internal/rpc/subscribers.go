package rpc

import "github.com/cespare/xxhash/v2"

// Subscribers tells a router whether a stored address has no durable subscription, exactly one, or several. Histories and removed
// subscriptions do not count.
//
// If there is exactly one subscription, the value is a hash of its name, so that the router can ignore a particular subscription.
// A forwarding rule needs that when it checks for subscribers, because it must not count the subscription of the rule that
// forwards in the opposite direction; see store.Store.WatchPattern.
type Subscribers uint32

// Special values of Subscribers. Any other value is a result of SoleSubscriber.
const (
	SeveralSubscribers Subscribers = 0
	NoSubscribers      Subscribers = 1 << 30
)

// SoleSubscriber returns the value for an address whose only subscription has this name.
func SoleSubscriber(name string) Subscribers { return Subscribers(xxhash.Sum64String(name)) | 1<<31 }
