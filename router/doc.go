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
//
// # Terms
//
//   - store: the router's interface to storage ([store.Store]). At an edge, the uplink acts as the store.
//   - copy: the instance of a direct message that goes to one receiver, or to another router.
//   - window: the bounds on the copies that may wait for one receiver ([Window]). This is not the glossary's max-in-flight.
//   - peer: in [Config.Peers], another member of the cluster. Package peering uses the word for any other interior router.
//   - parent: the interior router to which an edge is connected ([Router.Parent]).
//   - packet: a message between the waypoints of two nodes, which routers carry without interpreting it ([Network]).
//   - advertise: to tell all nodes that this node serves an address, as the leader of a Raft group does ([Network.Advertise]).
//     If several nodes advertise an address, the highest Raft term wins.
//   - bridge: the component that runs one direction of a broker rule or a forwarding rule (internal/bridge).
//   - drain: to let clients finish their work, and then disconnect them gradually so that they move to other nodes
//     ([Config.Drain]). To drain the store is to wait for its outstanding work. Neither is AMQP's drain of link credit.
package router
