package admin

import (
	"context"
	"net/http"
	"time"
)

// Network returns the topology of the router network.
func (c *Client) Network(ctx context.Context) (Network, error) {
	return call[Network](ctx, c, http.MethodGet, PathNetwork, nil)
}

// Network is one interior router's view of the router network.
type Network struct {
	ID         string        `json:"id" doc:"Cluster ID."`
	Node       string        `json:"node" doc:"The router that reports this topology."`
	StaleSince *time.Time    `json:"staleSince,omitempty" doc:"Since when the router's policy may have been out of date."`
	Nodes      []NetworkNode `json:"nodes" doc:"All interior routers."`

	DuplicateEdges map[string][]string `json:"duplicateEdges,omitempty" doc:"Edge names connected to several routers at once."`
}

// NetworkNode is an interior router.
type NetworkNode struct {
	Name      string            `json:"name" doc:"Node name."`
	Neighbors map[string]uint32 `json:"neighbors" doc:"The cost of its connection to each neighbor."`
	Path      []string          `json:"path" doc:"The path from the reporting router. Empty if it is unreachable."`
	Cost      uint64            `json:"cost" doc:"The cost of that path."`
	Connected bool              `json:"connected" doc:"The reporting router has a session with it."`
	Edges     []string          `json:"edges,omitempty" doc:"The edge routers connected to it."`
}

// PathsRequest is the request of Client.Paths and Client.TracePaths.
type PathsRequest struct {
	Address string `json:"-" query:"address" required:"true" doc:"The address to publish to, such as orders."`
	From    string `json:"-" query:"from" doc:"The node to publish at. Default: the node that receives the request."`
}

// Paths returns the routes that a message to an address would take.
func (c *Client) Paths(ctx context.Context, req PathsRequest) (NetworkPaths, error) {
	return call[NetworkPaths](ctx, c, http.MethodGet, PathNetworkPaths, req)
}

// NetworkPaths lists the destinations of a message.
type NetworkPaths struct {
	Address      string        `json:"address" doc:"The address."`
	From         string        `json:"from" doc:"The node where the message is published."`
	Distribution string        `json:"distribution" doc:"multicast, closest, balanced, or shared for a queue."`
	Store        *StorePath    `json:"store,omitempty" doc:"The path to the shard leader, if the message is stored."`
	To           []NetworkPath `json:"to" doc:"The paths to the nodes that have receivers on the address."`
}

// NetworkPath is a route to a node.
type NetworkPath struct {
	Node string   `json:"node" doc:"The destination."`
	Path []string `json:"path" doc:"The nodes on the path, including both ends. Empty if there is no route."`
	Cost uint64   `json:"cost" doc:"The cost of the path."`
}

// StorePath is the route to the leader of the shard that stores an address.
type StorePath struct {
	Namespace string `json:"namespace" doc:"The address's namespace, which chooses the shard."`
	Shard     uint32 `json:"shard" doc:"Shard number."`
	NetworkPath
}

// TracePaths is like [Client.Paths], but also measures the round-trip time to each node on the paths.
func (c *Client) TracePaths(ctx context.Context, req PathsRequest) (NetworkTrace, error) {
	return call[NetworkTrace](ctx, c, http.MethodGet, PathNetworkTrace, req)
}

// NetworkTrace lists the destinations of a message, with latencies.
type NetworkTrace struct {
	NetworkPaths
	Hops []NetworkHop `json:"hops" doc:"Every node on the paths, except the origin."`
}

// NetworkHop is the latency of one node on a path.
type NetworkHop struct {
	Node      string `json:"node" doc:"Node name."`
	RTTMicros int64  `json:"rttMicros" doc:"Round-trip time from the origin, in microseconds."`
	Error     string `json:"error,omitempty" doc:"Why the node did not respond."`
}

// Traffic returns the traffic counters of all interior routers. Subtract two results to get rates.
func (c *Client) Traffic(ctx context.Context) (NetworkTraffic, error) {
	return call[NetworkTraffic](ctx, c, http.MethodGet, PathTraffic, nil)
}

// NetworkTraffic holds the traffic counters of all interior routers.
type NetworkTraffic struct {
	ID          string        `json:"id" doc:"Cluster ID."`
	Node        string        `json:"node" doc:"The router that collected the counters."`
	Nodes       []NodeTraffic `json:"nodes" doc:"The routers that responded."`
	Unreachable []Unreachable `json:"unreachable,omitempty" doc:"The routers that did not respond."`
}

// MaxTrafficAddresses is the maximum length of NodeTraffic.Addresses.
const MaxTrafficAddresses = 256

// NodeTraffic holds the traffic counters of one router.
type NodeTraffic struct {
	Node        string           `json:"node" doc:"Node name."`
	Started     time.Time        `json:"started" doc:"Start of the process, when all counters were zero."`
	At          time.Time        `json:"at" doc:"Time of the sample: started plus the monotonic uptime."`
	Connections int              `json:"connections" doc:"Client connections. An edge router counts as one."`
	Links       int              `json:"links" doc:"Client links."`
	In          Flow             `json:"in" doc:"Traffic from clients."`
	Out         Flow             `json:"out" doc:"Traffic to clients."`
	To          map[string]Flow  `json:"to" doc:"Traffic to each neighbor, on the current connections."`
	Addresses   []AddressTraffic `json:"addresses" doc:"The 256 busiest addresses."`
}

// Flow counts the traffic in one direction.
type Flow struct {
	Messages uint64 `json:"messages" doc:"Number of messages."`
	Bytes    uint64 `json:"bytes" doc:"Bytes of all frames, not only of messages."`
}

// AddressTraffic counts the traffic on the client links that are currently attached to an address.
type AddressTraffic struct {
	Address     string `json:"address" doc:"The address. Empty for anonymous links."`
	Publishers  int    `json:"publishers" doc:"Number of publisher links."`
	Subscribers int    `json:"subscribers" doc:"Number of subscriber links."`
	In          uint64 `json:"in" doc:"Messages from these publishers."`
	Out         uint64 `json:"out" doc:"Messages to these subscribers."`
}

// Rates returns the message rates of all interior routers during the last hour.
func (c *Client) Rates(ctx context.Context) (NetworkRates, error) {
	return call[NetworkRates](ctx, c, http.MethodGet, PathRates, nil)
}

// RateInterval is the time between two entries of NodeRates.In and NodeRates.Out.
const RateInterval = 5 * time.Second

// NetworkRates holds the recent rates of all interior routers.
type NetworkRates struct {
	Nodes       []NodeRates   `json:"nodes" doc:"The routers that responded, by name."`
	Unreachable []Unreachable `json:"unreachable,omitempty" doc:"The routers that did not respond."`
	LastKnown   []NodeRates   `json:"lastKnown,omitempty" doc:"Earlier rates of routers that no longer respond, with zeros up to now."`
}

// NodeRates holds the rates of one router, for at most the last hour.
type NodeRates struct {
	Node        string          `json:"node" doc:"Node name."`
	Connections int             `json:"connections" doc:"Client connections. An edge router counts as one."`
	In          []float32       `json:"in" doc:"Messages per second from clients: one entry per 5 seconds, oldest first."`
	Out         []float32       `json:"out" doc:"Messages per second to clients, in the same format as in."`
	To          map[string]Rate `json:"to" doc:"The latest rate to each neighbor: direct messages, and all bytes except Raft traffic."`
}
