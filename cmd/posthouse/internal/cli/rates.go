package cli

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// networkRates is what goes through a network in a second, found by two looks at what its nodes have counted.
type networkRates struct {
	Time        time.Time           `json:"time"`
	ID          string              `json:"id"`
	Node        string              `json:"node"` // that was asked
	Nodes       []nodeRates         `json:"nodes"`
	Between     []betweenRates      `json:"between"`   // neighbours, the busiest first
	Addresses   []addressRates      `json:"addresses"` // likewise
	Unreachable []admin.Unreachable `json:"unreachable,omitempty"`
}

type flowRate struct {
	Messages float64 `json:"messages"`
	Bytes    float64 `json:"bytes"`
}

type nodeRates struct {
	Node        string    `json:"node"`
	Connections int       `json:"connections"`
	Links       int       `json:"links"`
	In          *flowRate `json:"in,omitempty"` // missing: the node was not there before, or has started again
	Out         *flowRate `json:"out,omitempty"`
}

type betweenRates struct {
	From string `json:"from"`
	To   string `json:"to"`
	flowRate
}

type addressRates struct {
	Address     string  `json:"address"`
	Publishers  int     `json:"publishers"`
	Subscribers int     `json:"subscribers"`
	In          float64 `json:"in"`
	Out         float64 `json:"out"`
}

// newRates compares two looks. The time between them is each node's own, so that one that answers late is no slower for it.
func newRates(before, now *admin.NetworkTraffic, at time.Time) *networkRates {
	r := &networkRates{Time: at.UTC(), ID: now.ID, Node: now.Node, Nodes: []nodeRates{}, Between: []betweenRates{}, Addresses: []addressRates{}, Unreachable: now.Unreachable}
	addresses := map[string]*addressRates{}
	for i := range now.Nodes {
		x := &now.Nodes[i]
		n := nodeRates{Node: x.Node, Connections: x.Connections, Links: x.Links}
		if old := earlier(before, x); old != nil {
			seconds := x.At.Sub(old.At).Seconds()
			in, out := flowed(old.In, x.In, seconds), flowed(old.Out, x.Out, seconds)
			n.In, n.Out = &in, &out
			for _, to := range slices.Sorted(maps.Keys(x.To)) {
				if had, there := old.To[to]; there {
					r.Between = append(r.Between, betweenRates{x.Node, to, flowed(had, x.To[to], seconds)})
				}
			}
			addRates(addresses, old, x, seconds)
		}
		r.Nodes = append(r.Nodes, n)
	}
	for _, a := range addresses {
		r.Addresses = append(r.Addresses, *a)
	}
	slices.SortStableFunc(r.Between, func(a, b betweenRates) int { return cmp.Compare(b.Bytes, a.Bytes) })
	slices.SortFunc(r.Addresses, func(a, b addressRates) int {
		return cmp.Or(cmp.Compare(b.In+b.Out, a.In+a.Out), cmp.Compare(a.Address, b.Address))
	})
	return r
}

// earlier is what a node has told before, in the same life; nil: nothing.
func earlier(before *admin.NetworkTraffic, x *admin.NodeTraffic) *admin.NodeTraffic {
	i := slices.IndexFunc(before.Nodes, func(o admin.NodeTraffic) bool { return o.Node == x.Node && o.Started.Equal(x.Started) })
	if i < 0 {
		return nil
	}
	return &before.Nodes[i]
}

func flowed(before, now admin.Flow, seconds float64) flowRate {
	return flowRate{rate(before.Messages, now.Messages, seconds), rate(before.Bytes, now.Bytes, seconds)}
}

func addRates(all map[string]*addressRates, before, now *admin.NodeTraffic, seconds float64) {
	had := make(map[string]*admin.AddressTraffic, len(before.Addresses))
	for i := range before.Addresses {
		had[before.Addresses[i].Address] = &before.Addresses[i]
	}
	for _, x := range now.Addresses {
		old := had[x.Address]
		if old == nil {
			if old = new(admin.AddressTraffic); len(before.Addresses) >= admin.MaxTrafficAddresses {
				*old = x // it may have been there, among those that are not told
			}
		}
		a := all[x.Address]
		if a == nil {
			a = &addressRates{Address: x.Address}
			all[x.Address] = a
		}
		a.Publishers += x.Publishers
		a.Subscribers += x.Subscribers
		a.In += rate(old.In, x.In, seconds)
		a.Out += rate(old.Out, x.Out, seconds)
	}
}
