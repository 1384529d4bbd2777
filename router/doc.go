// Package router implements an AMQP 1.0 message router. It forwards each published message to the non-durable
// subscribers of its address, at this router and at the others, and passes it to a [store.Store] if a queue or a durable
// subscription needs it.
//
// This package only runs the listeners, and wires up these components:
//
//   - internal/clients: the connections of clients, with their logins, limits and links.
//   - internal/forward: the path of a message, from a publisher through the address table to its receivers.
//   - internal/anycast: addresses that give each message to one consumer.
//   - internal/peering: connections and routing between interior routers.
//   - internal/edge: an edge router's uplink to an interior router.
//   - internal/edgeserver: the interior router's end of those uplinks.
//   - internal/wire: the protocol between routers.
//   - internal/syncutil: the set, signal and retry loop that they share.
//
// A component calls the ones above it only through interfaces that it declares itself. The AMQP encoding and the protocol
// state machines are in router/amqp and router/endpoint.
package router
