package rpc

import (
	"strconv"

	"github.com/cespare/xxhash/v2"
)

// Network carries packets between the waypoints of nodes, and locates leaders. The router implements Network on router
// connections, and package rpctest has an in-memory implementation.
type Network interface {
	// Node returns the name of this node.
	Node() string
	// Send sends a copy of packet to node, which may be the local node, and reports whether there is a route. Send never blocks
	// and never calls back. Each group, including NodeGroup, has a separate link to the node, so a backlog in one group does not
	// delay another. Packets on one link arrive in order and at most once, but may be lost when the route breaks.
	Send(node string, group uint32, packet []byte) bool
	// Direct reports whether there is a route to another node that passes through no third node. It never blocks.
	Direct(node string) bool
	// Receive sets the callback for incoming packets, and is called once, before any Send. The callback owns packet and must not
	// block. The callback is called in order for each link, and possibly concurrently for different senders.
	Receive(func(from string, packet []byte))
	// Advertise announces to all nodes that this node leads the group with the given address (see Address) in the given Raft
	// term. Withdraw retracts the announcement. Neither blocks. Both may call the OnChange callback.
	Advertise(address string, term uint64)
	Withdraw(address string)
	// Resolve returns the node that advertised address with the highest term.
	Resolve(address string) (node string, ok bool)
	// OnChange sets a callback for possible changes of routes or of the results of Resolve. OnChange is called once, before any
	// Send. The callback must not block, and runs under no lock that Send or Resolve needs.
	OnChange(func())
}

// MetaGroup is the ID of meta's Raft group. The shards are numbered from 1.
const MetaGroup uint32 = 0

// NodeGroup is a pseudo-group for requests to a particular node rather than to a group's leader.
const NodeGroup uint32 = 1<<32 - 1

// GroupName returns the name of a group in messages for operators: "meta", or for example "shard 2".
func GroupName(group uint32) string {
	if group == MetaGroup {
		return "meta"
	}
	return "shard " + strconv.FormatUint(uint64(group), 10)
}

// Address returns the address that the leader of a group advertises.
func Address(group uint32) string {
	if group == MetaGroup {
		return "$waypoint/meta"
	}
	return "$waypoint/" + strconv.FormatUint(uint64(group), 10)
}

// Slots is the number of slots that namespaces hash to. Meta assigns each slot to a shard.
const Slots = 256

// Slot returns the slot that a namespace hashes to. model.Policy.Namespace gives the namespace of an address.
func Slot(namespace string) int { return int(xxhash.Sum64String(namespace) % Slots) }
