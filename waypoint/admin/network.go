package admin

import "time"

// Network is all nodes that can reach each other, as the one that was asked knows them.
type Network struct {
	ID         string        `json:"id"`
	Node       string        `json:"node"`
	StaleSince *time.Time    `json:"unconfirmed,omitempty"` // as of Node: since when that one goes by policies that may be old
	Nodes      []NetworkNode `json:"nodes"`
	// DuplicateEdges are edges that are below several nodes at once, with these: where that lasts for more than seconds, two edges have one name.
	DuplicateEdges map[string][]string `json:"twins,omitempty"`
}

// NetworkNode is one of them.
type NetworkNode struct {
	Name       string            `json:"name"`
	Neighbours map[string]uint32 `json:"neighbours"`      // by name, with the cost of the way to each
	Path       []string          `json:"path"`            // from the node that was asked; empty: there is none
	Cost       uint64            `json:"cost"`            // of the path
	Connected  bool              `json:"connected"`       // the node that was asked speaks with it
	Edges      []string          `json:"edges,omitempty"` // that are below it
}

// NetworkPaths is where a message goes.
type NetworkPaths struct {
	Address      string        `json:"address"`
	From         string        `json:"from"`
	Distribution string        `json:"goes"` // to whom, of those that receive: multicast, closest, balanced or shared
	Store        *StorePath    `json:"kept,omitempty"`
	To           []NetworkPath `json:"to"` // the nodes whose clients receive from the address
}

// NetworkPath is the way to a node.
type NetworkPath struct {
	Node string   `json:"node"`
	Path []string `json:"path"` // both ends included; empty: there is none
	Cost uint64   `json:"cost"`
}

// NetworkTrace is how long a message takes on its way.
type NetworkTrace struct {
	NetworkPaths
	// Hops are the nodes of all paths, with how long a question to each takes from From until its answer is back. Zero: there was none.
	Hops []NetworkHop `json:"hops"`
}

// NetworkHop is one of them.
type NetworkHop struct {
	Node      string `json:"node"`
	RTTMicros int64  `json:"micros"`          // there and back
	Error     string `json:"error,omitempty"` // why there is no answer
}

// StorePath is where a message is kept for durable subscriptions.
type StorePath struct {
	Shard uint32 `json:"shard"`
	NetworkPath
}
