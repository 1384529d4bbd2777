// Package rpc is the transport between waypoints. It provides ordered sessions from a node's store client to the leaders of the
// shards and of meta, and calls with one request and one response.
//
// The package does not interpret the messages, which are defined in package pb and in messages.go. Packets (pb.Packet) travel
// over a Network, which the router implements on router connections and package rpctest implements in memory. Each group has a
// separate link between two nodes, so a busy or blocked shard delays neither other shards nor lease renewals.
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
// The cluster's feature level covers only the members, and other routers may be one release older. So packets stay at the base
// level, and a leader sends a new kind of message only to a client that has asked for that kind on the session.
package rpc
