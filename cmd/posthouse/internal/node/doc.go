// Package node assembles a node from its configuration: listeners, storage, Raft, the waypoint, the router and the admin API.
// Open starts these components in dependency order, and Node.Close closes them in reverse order.
//
// The package also divides the process's resources among the components: memory (memory.go, gc.go) and file descriptors
// (descriptors.go, sockets.go).
//
// # Terms
//
// The node and its cluster:
//
//   - node without replicas: an edge, or an interior router that is not a member. Such a node has no store and no Raft groups.
//   - Roster: the cluster's member list (raft.Roster). A member applies each Roster to its components (membership). A node
//     without replicas saves the list that it receives from the cluster (learnedMembers).
//   - leaving: a member is leaving while its removal is in progress.
//   - excluded: a member is excluded when it learns that it may no longer take part in the cluster, for example because it has
//     been removed. [Node.Run] then returns the reason.
//   - drain: in membership.go, a member is drained as in the glossary. During shutdown, to drain means to disconnect the clients
//     gradually (amqp.drain), and to wait for their outcomes to commit (Node.drain).
//   - guard: the node's auth.Guard, which authenticates and authorizes clients and routers.
//   - memory bound: the setting memory, which is the most memory that the process should use.
//   - shard export: a file with the undamaged groups of a stopped member ([ShardFile]), which a [Recovery] on another member
//     imports.
//
// Connections (sockets.go gives the life cycle of a socket):
//
//   - socket: an accepted TCP connection. The peer is whoever has opened the connection: a client, a router or a member.
//   - source: the peer's IP address, as the network prefix by which auth.Source tells peers apart.
//   - handshake: everything until the peer is admitted as a client, router or member, including TLS and the login. The stage
//     (socketStage) says how far the handshake has come.
//   - pool: a bounded set of sockets (socketPool). A socket starts in a handshake pool, and then moves to the pool for its kind
//     of peer.
//   - descriptor budget: the division of the open file limit among the store, the pools and other uses (descriptorBudget).
//   - lender: the pool whose unused capacity a handshake pool may borrow.
//   - socket group: the sockets of a pool that have the same source, stage and user (socketGroup). It is not a Raft group.
//   - evict: to close a socket in order to make room for a new socket. The evicted socket is the victim.
//   - accept queue: where the sockets of clients wait before their handshakes begin (acceptQueue). The "kernel's backlog" is the
//     TCP listen queue in front of the accept queue, and not a backlog of messages.
//   - busy: a socket is busy while its handshake waits for a CPU. An accept queue with many busy sockets begins handshakes more
//     slowly.
//   - turn: the permission to decode and verify a long TLS certificate chain. Only a few handshakes hold a turn at once
//     (pendingChain).
package node
