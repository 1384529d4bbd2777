package rpc

import "github.com/cespare/xxhash/v2"

// Subscribers tells a router whether a stored address has no durable subscription, exactly one, or several. Histories and removed
// subscriptions do not count. A sole subscription is identified by a hash of its name, because a forwarding rule must not count
// the backlog of a rule in the opposite direction as a subscriber; see store.Store.WatchPattern.
type Subscribers uint32

// Special values of Subscribers. Any other value is a result of SoleSubscriber.
const (
	SeveralSubscribers Subscribers = 0
	NoSubscribers      Subscribers = 1 << 30
)

// SoleSubscriber returns the value for an address whose only subscription has this name.
func SoleSubscriber(name string) Subscribers { return Subscribers(xxhash.Sum64String(name)) | 1<<31 }
