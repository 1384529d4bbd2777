// Package forward is the router's data plane: it moves each message from the link on which it arrived to the links and the
// store that need it, and returns one outcome to the sender.
//
//	client -> Publisher -> route -.               .-> SendQueue -> client, edge or next router
//	                              +-> Delivery ---+-> Balancer  -> one SendQueue
//	router -> Inbound ------------'               '-> store.Store
//
// A [Publisher] has one route per address, which asks the store for admission. A [Delivery] tracks the copies of a message
// and holds its content. The [Table] maps each [Address] to its send queues, and to the multicast tree that reaches the other
// routers. A [SendQueue] buffers the copies for which a link has no credit. The [Forwarder] holds the state that they share,
// and reaches peering, edges and anycast through [Hooks].
//
// # Locking
//
// No method blocks, other than on a mutex. Locks are taken in this order:
//
//	SendQueue.mu, Publisher.mu, Table.mu
//
// The lock of a send queue or a delivery may be held while the connection's is taken. The reverse never happens, because
// package endpoint calls its handlers without its lock. Table.pathMu is taken before all three.
package forward
