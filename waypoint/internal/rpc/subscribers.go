package rpc

import "github.com/cespare/xxhash/v2"

// Subscribers tells a router whether a stored address has no durable subscription, exactly one, or several. Histories (messages
// retained only for replay) and removed subscriptions do not count.
//
// A sole subscription is identified by a hash of its name. Forwarding between clusters needs this: a router refuses a forwarding
// rule's messages until some subscription would store them (store.Store.WatchPattern). If two clusters forward to each other, the
// subscription that only forwards messages back must not count, and the router recognizes that subscription by the hash.
type Subscribers uint32

// Special values of Subscribers. Any other value is a result of SoleSubscriber.
const (
	SeveralSubscribers Subscribers = 0
	NoSubscribers      Subscribers = 1 << 30
)

// SoleSubscriber returns the value for an address whose only subscription has this name.
func SoleSubscriber(name string) Subscribers { return Subscribers(xxhash.Sum64String(name)) | 1<<31 }
