package rpc

import "github.com/cespare/xxhash/v2"

// Subscribers tells a router whether a stored address has no durable subscription, exactly one, or several. Histories and removed
// subscriptions do not count.
//
// A sole subscription is identified by a hash of its name. This lets a forwarding rule that checks for subscribers ignore the
// subscription of the opposite direction's rule; see store.Store.WatchPattern.
type Subscribers uint32

// Special values of Subscribers. Any other value is a result of SoleSubscriber.
const (
	SeveralSubscribers Subscribers = 0
	NoSubscribers      Subscribers = 1 << 30
)

// SoleSubscriber returns the value for an address whose only subscription has this name.
func SoleSubscriber(name string) Subscribers { return Subscribers(xxhash.Sum64String(name)) | 1<<31 }
