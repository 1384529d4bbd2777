// Package edge implements the uplink of an edge router: its single connection to an interior router.
//
// [Uplink] implements [store.Store], so the rest of the edge treats the network as its store. It passes publishes
// (publish.go) and subscriptions (subscription.go) to the interior router on links of their own. When the connection is
// lost, it fails over to another interior router (failover.go), resends unacknowledged publishes and reattaches
// subscriptions, so that clients keep their links. admission.go decides what happens to publishes in the meantime.
//
// Package edgeserver is the other end, and package wire defines the protocol.
package edge
