// Package rpc is the transport between waypoints, the components that implement the replicated store on each node. A node uses
// the transport to reach the leaders of the Raft groups: the shards, which store messages, and meta, which stores the
// subscriptions and the policy. The package provides ordered sessions, and calls with one request and one response.
//
// The package does not interpret the messages, which are defined in package pb and in messages.go. Packets (pb.Packet) travel
// over a Network, which the router implements on router connections and package rpctest implements in memory. Each group has a
// separate link between two nodes, so a busy or blocked shard delays neither other shards nor lease renewals.
//
// # Terms
//
//   - hub: a node's endpoint in this transport (Hub). It is unrelated to the hub cluster that sites forward messages to.
//   - client: a node's store client (Client), not an AMQP client. The exception is PublishItem.Client, which names the publisher.
//   - message, packet: a Message is one unit of this protocol, such as Hello or Deliver, and may carry AMQP messages as payloads.
//     A packet is a batch of messages. A framed message is encoded by hand instead of by protobuf, and is not an AMQP frame.
//   - link: in the transport, the path of one group's packets between two nodes. In a message, a subscriber's AMQP link.
//   - session: an ordered exchange of messages between a client and a leader (Session), not an AMQP session. A session is dialed
//     at the client's end, and served at the leader's end. To reset a session is to end the session and tell the peer.
//   - owner: the Client or Server that gets the callbacks of a session, not the owner of a subscription.
//   - sweep: one round of the hub's goroutine, which checks timeouts, reports ended sessions to their owners, and dials.
//   - advertised leader: the node that has announced on the Network, with the highest Raft term, that it leads a group.
//   - hint: the leader that a NotLeader response names, which may be newer than the advertised leader.
//   - publish stream: the numbered sequence of one router's publishes to one shard. A stream continues across sessions.
//   - head, tail: the start of a large AMQP message, which has everything that the waypoint inspects, and the remaining bytes. An
//     upload sends the tail to the shard before the head is published; see messages.go.
//   - part: a piece of an uploaded tail (UploadPart), or one shard's share of a transaction (pb.TransactionPart).
//   - moved message: a dead letter or a requeued message, which a shard's leader publishes (IsMoved). This is unrelated to moving
//     a replica between nodes.
//   - pressure: a shard's shortage of disk space or memory (Pressure). Depending on the Level, publishers are warned, throttled
//     or refused.
//   - stall: a reason, for operators, why a subscription's messages are not being delivered (pb.Stall).
//   - placed shard: a shard that is stored on only some of the members.
//   - stopped shard: a placed shard that has had no leader for stopTimeout while another group had a leader (ShardWatch).
//
// # Sessions
//
// A client opens a session to the leader of a group with Hello, and the leader responds with Welcome or NotLeader. Messages are
// batched into packets, which each side numbers from 1. A gap in the numbers, an unknown session, a broken route or a timeout
// ends the session, and the client's Dialer opens a new session. For example, if packet 4 arrives after packet 2, the receiver
// ends the session without delivering packet 4.
//
// Each side therefore receives a prefix of the peer's messages, so both sides can use absolute counters for credit and windows.
// For the same reason the leader knows which payloads the client has, and sends a payload once for all subscriptions
// (shared_payloads.go).
//
// # Calls
//
// A call goes to the leader of a group, or with NodeGroup to a particular node. The type of the request selects the operation. To
// add an operation, define the request and the response in pb/meta_rpc.proto or pb/shard_rpc.proto, add a case to the leader's
// Handler, and use Call:
//
//	resp, err := rpc.Call[*pb.PeekResponse](ctx, hub, shard, &pb.PeekRequest{Sub: id, Count: 10})
//
// A node that does not know the request responds with amqp:not-implemented.
//
// # Compatibility
//
// Packets travel on connections between routers, which have negotiated a version; see package protocol. Receivers ignore unknown
// fields within a message. Every packet has a min_version, and a receiver whose pb.FeatureLevel is lower ends the session or
// fails the call. An unknown session message also ends the session.
//
// The cluster's feature level says which features all members support, but routers that are not members may be one release older.
// So packets keep their min_version at the base level, and a leader sends a new kind of message only to a client that has asked
// for that kind on the session.
package rpc
