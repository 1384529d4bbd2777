package system

import (
	"context"
	"math/rand/v2"
	"net"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// The nodes of a System besides the members, whose names are single letters.
const (
	Router = "router" // an interior router without a store
	Edge   = "edge"
	Site   = "site" // a cluster of its own, with one node

	// FirstMember is never removed, so the router, the edge and the site can always connect to it.
	FirstMember = "a"
)

// Settings is the YAML that every node's configuration file includes.
const Settings = "limits: {undelete: 10m}\n"

// System is a running cluster of three members, with a router, an edge and a site. All nodes require a login.
// Its methods may be called concurrently, but not for the same node's faults.
type System interface {
	// Dial connects to a node's port for AMQP clients.
	Dial(ctx context.Context, node string) (net.Conn, error)
	// Admin returns an administrator's client for a member or the site.
	Admin(node string) *admin.Client
	// Metrics returns a node's metrics in Prometheus's text format.
	Metrics(ctx context.Context, node string) (string, error)
	// HubURL returns the AMQP URL at which the site reaches a member.
	HubURL(member string) string

	// Members returns the nodes that are members, or are joining or leaving.
	Members() []string
	// StartMember starts an empty node with a new name, which can join the cluster.
	StartMember() admin.Peer
	// RetireMember forgets a member that the cluster has removed.
	RetireMember(name string)

	// Supports reports whether Inject can cause a kind of fault at a node, which may have been retired.
	Supports(kind FaultKind, node string) bool
	// Inject causes a fault, until repair is called. rng chooses the details, which are described for the log.
	Inject(kind FaultKind, node string, rng *rand.Rand) (details string, repair func())
	// Exits describes each time that a node has ended without a fault that explains it.
	Exits() []string
}

// FaultKind is something that can happen to one node.
type FaultKind string

// The kinds of fault. A repair starts the node again, if the fault has ended it.
const (
	Kill            FaultKind = "kill"
	Stop            FaultKind = "stop"       // as by SIGTERM
	PowerLoss       FaultKind = "power-loss" // unsynced writes may be lost, and peers get no reset
	Freeze          FaultKind = "freeze"
	Partition       FaultKind = "partition"         // from all other nodes, but not from clients
	OneWayPartition FaultKind = "one-way-partition" // to or from one other node
	// BrokenLink separates a member from one other member: completely, in one direction, or on one port.
	BrokenLink FaultKind = "broken-link"
	Latency    FaultKind = "latency" // of its connections, below a second
	// SlowLink lets a member receive Raft's entries only slowly, so that it falls behind. It is only held for audits.
	SlowLink   FaultKind = "slow-link"
	WrongClock FaultKind = "wrong-clock"
	ShortDisk  FaultKind = "short-disk"
	SlowDisk   FaultKind = "slow-disk"
	// Damage stops the node and changes one of its files. If the node refuses to run then, it gets an empty disk.
	Damage FaultKind = "damage"
)

var faultKinds = []FaultKind{Kill, Stop, PowerLoss, Freeze, Partition, OneWayPartition, BrokenLink, Latency, WrongClock, ShortDisk, SlowDisk, Damage}
