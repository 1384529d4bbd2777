package admin

import "time"

// MaxTrafficAddresses is how many addresses a node tells the traffic of, those with the most.
const MaxTrafficAddresses = 256

// NetworkTraffic is what has gone through the nodes. What there is in a second is the difference of two looks.
type NetworkTraffic struct {
	ID          string        `json:"id"`
	Node        string        `json:"node"` // that was asked
	Nodes       []NodeTraffic `json:"nodes"`
	Unreachable []Unreachable `json:"unreachable,omitempty"`
}

// NodeTraffic is what has gone through one node.
type NodeTraffic struct {
	Node        string           `json:"node"`
	Started     time.Time        `json:"started"`     // all counts begin with it
	At          time.Time        `json:"at"`          // by the node's clock, which nobody has set since it started
	Connections int              `json:"connections"` // of clients, of which an edge below the node is one
	Links       int              `json:"links"`
	In          Flow             `json:"in"`  // from clients
	Out         Flow             `json:"out"` // to clients
	To          map[string]Flow  `json:"to"`  // neighbours, on the connections that there are now
	Addresses   []AddressTraffic `json:"addresses"`
}

// Flow is what has gone one way.
type Flow struct {
	Messages uint64 `json:"messages"`
	Bytes    uint64 `json:"bytes"` // of everything, not of messages alone
}

// AddressTraffic is what has gone on the links that clients have to an address now.
type AddressTraffic struct {
	Address     string `json:"address"` // empty: of links whose messages name their own
	Publishers  int    `json:"publishers"`
	Subscribers int    `json:"subscribers"`
	In          uint64 `json:"in"`
	Out         uint64 `json:"out"`
}
