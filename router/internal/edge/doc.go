// Package edge implements the uplink of an edge router, which is the edge's single connection to an interior router.
//
// [Uplink] implements [store.Store], so the rest of the edge treats the network as its store. The Uplink passes publishes
// (publish.go) and subscriptions (subscription.go) to the interior router on separate links. When the connection is lost, the
// Uplink fails over to another interior router (failover.go), resends unacknowledged publishes and reattaches subscriptions, so
// that clients keep their links. admission.go decides what happens to publishes in the meantime.
//
// Package edgeserver is the other end, and package wire defines the protocol.
package edge
