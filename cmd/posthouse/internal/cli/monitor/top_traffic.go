package monitor

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// networkRates is the network's traffic per second, computed from two samples.
type networkRates struct {
	Time        time.Time           `json:"time"`
	ID          string              `json:"id"`
	Node        string              `json:"node"` // the node that was queried
	Nodes       []nodeRates         `json:"nodes"`
	Between     []betweenRates      `json:"between"`   // pairs of neighbors, busiest first
	Addresses   []addressRates      `json:"addresses"` // busiest first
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
	In          *flowRate `json:"in,omitempty"` // nil if the node is new or has restarted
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

func (t *top) pollTraffic(ctx context.Context) error {
	counters, err := t.Admin.Traffic(ctx)
	if err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.traffic = newRates(&t.counters, &counters, time.Now())
	t.counters = counters
	return missingNodes(counters.Unreachable)
}

// newRates computes the rates between two samples. It uses each node's own timestamps, so that a late response does not distort
// the rates.
func newRates(before, now *admin.NetworkTraffic, at time.Time) *networkRates {
	r := &networkRates{Time: at.UTC(), ID: now.ID, Node: now.Node, Nodes: []nodeRates{}, Between: []betweenRates{},
		Addresses: []addressRates{}, Unreachable: now.Unreachable}
	addresses := map[string]*addressRates{}
	for i := range now.Nodes {
		x := &now.Nodes[i]
		n := nodeRates{Node: x.Node, Connections: x.Connections, Links: x.Links}
		if old := previousSample(before, x); old != nil {
			seconds := x.At.Sub(old.At).Seconds()
			in, out := flowRateOf(old.In, x.In, seconds), flowRateOf(old.Out, x.Out, seconds)
			n.In = &in
			n.Out = &out
			for _, to := range slices.Sorted(maps.Keys(x.To)) {
				if had, there := old.To[to]; there {
					r.Between = append(r.Between, betweenRates{x.Node, to, flowRateOf(had, x.To[to], seconds)})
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

// previousSample returns a node's earlier counters, or nil if the node is new or has restarted since.
func previousSample(before *admin.NetworkTraffic, x *admin.NodeTraffic) *admin.NodeTraffic {
	i := slices.IndexFunc(before.Nodes, func(o admin.NodeTraffic) bool { return o.Node == x.Node && o.Started.Equal(x.Started) })
	if i < 0 {
		return nil
	}
	return &before.Nodes[i]
}

func flowRateOf(before, now admin.Flow, seconds float64) flowRate {
	return flowRate{rate(before.Messages, now.Messages, seconds), rate(before.Bytes, now.Bytes, seconds)}
}

func addRates(all map[string]*addressRates, before, now *admin.NodeTraffic, seconds float64) {
	previous := make(map[string]*admin.AddressTraffic, len(before.Addresses))
	for i := range before.Addresses {
		previous[before.Addresses[i].Address] = &before.Addresses[i]
	}
	for _, x := range now.Addresses {
		old := previous[x.Address]
		if old == nil {
			if old = new(admin.AddressTraffic); len(before.Addresses) >= admin.MaxTrafficAddresses {
				// The previous sample was truncated to MaxTrafficAddresses, so this address's earlier count is unknown. Report a
				// rate of 0, instead of treating the whole count as new traffic.
				*old = x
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
