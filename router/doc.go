// Package router implements an AMQP 1.0 message router. A router forwards each published message to the non-durable subscribers
// of the message's address, both locally and at other routers. If a queue or a durable subscription needs the message, the router
// also passes it to a [store.Store].
//
// This package only runs the listeners, and wires up these components:
//
//   - internal/clients: client connections, with their logins, limits and links.
//   - internal/forward: the path of a message, from a publisher through the address table to the receivers.
//   - internal/anycast: addresses that give each message to one consumer.
//   - internal/peering: connections and routing between interior routers.
//   - internal/edge: an edge router's uplink to an interior router.
//   - internal/edgeserver: the interior router's end of an uplink.
//   - internal/wire: the protocol between routers.
//   - internal/syncutil: the set, signal and retry loop that the components share.
//
// DESIGN.md shows how the components are layered. A component calls a higher layer only through interfaces that the calling
// component declares. The AMQP encoding is in router/amqp, and the protocol state machines are in router/endpoint.
package router
