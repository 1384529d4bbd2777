// Package wire defines the protocol that routers speak on top of AMQP: link names, properties, annotations, delivery tags, the
// edge control messages and the framing of waypoint packets. Whatever the two ends of a connection must agree on belongs here.
//
// # Terms
//
//   - copy: a direct message (one that is routed without being stored) as it travels to one neighboring router.
//   - label: the prefix of a copy, which tells the next router what to do with the copy ([Label]).
//   - class: one of the three priorities of copies. Between interior routers, each class has a separate link ([DirectLinks]).
//   - bundle: several small, presettled messages that travel as one copy (bundle.go).
//   - flush marker: a copy without an address, whose settlement shows that the earlier copies have arrived or are lost.
//   - taken: a subscriber has got the message, as opposed to the message only waiting in a buffer ([StateBuffered]). Until then,
//     the router may withhold the publisher's credit for the message; see "paced" in package forward/delivery.
//   - streamed message: a large message that is forwarded while its bytes still arrive.
//   - opaque message: a message in a format other than [FormatAMQP], which a router cannot edit.
//   - wrapper: a standard message whose body is an opaque message ([AppendWrapper]).
//   - reserved annotation: an annotation whose key begins with amqp.ReservedPrefix. A client may not set such an annotation.
//   - control message: a JSON message about the state of routers, such as [FromEdge] and [ToEdge].
//   - chunk: as many entries of a map as fit into one field of a control message ([Chunk]).
//   - packet: bytes that routers carry to or from a waypoint (the store on a node), such as Raft messages ([PacketQueue]).
//   - bridge: the component that runs a forwarding rule (which moves messages between clusters) or a broker rule (which moves
//     them to or from an external broker).
//   - forwarding receiver, forwarding sender: the links on which a bridge reads from the source cluster, and publishes to the
//     target cluster.
//   - stamp: the metadata with which the target cluster stores a forwarded message once and in order (model.Stamp).
//   - notice: a stamp without a message, which reports the state of the rule's subscription, such as drops.
package wire
